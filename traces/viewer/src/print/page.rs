//! The data of the web page: one JSON document in columns, as [`crate::view`] describes it.

use std::collections::HashMap;
use std::io::{self, Write};

use serde_json::{Value, json};

use super::background::background;
use super::diagrams::{Diagrams, Row};
use super::lanes::{is_of_server, run_name, server_name, shared_label};
use super::timeline::{TimelineEntry, killed, requests, timeline};
use crate::read::{Trace, duration};

/// Stores every string once.
#[derive(Default)]
struct Strings<'a> {
    positions: HashMap<&'a str, usize>,
    texts: Vec<&'a str>,
}

impl<'a> Strings<'a> {
    fn add(&mut self, text: &'a str) -> usize {
        *self.positions.entry(text).or_insert_with(|| {
            self.texts.push(text);
            self.texts.len() - 1
        })
    }

    /// Like `add`, but -1 if there is no text.
    fn optional(&mut self, text: Option<&'a str>) -> i64 {
        text.map_or(-1, |text| self.add(text) as i64)
    }
}

/// Writes the document.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn page(trace: &Trace, title: &str, mut out: impl Write) -> io::Result<()> {
    let (spans, of_spans) = trace.read_spans();
    let mut strings = Strings::default();
    let mut kinds = Strings::default();
    write!(out, "{{\"title\":{},", json!(title))?;
    write!(out, "\"start_unix_ns\":\"{}\",", trace.start_unix_ns)?;
    let lanes = Lanes::of(trace);
    column(&mut out, "processes", lanes.described.iter())?;

    // The index of each event in the document.
    let mut positions = vec![0u32; trace.events.len()];
    for (at, &index) in (0..).zip(&trace.order) {
        positions[index as usize] = at;
    }
    write!(out, "\"events\":{{")?;
    let events = || trace.order.iter().map(|&index| &trace.events[index as usize]);
    let symbols = &trace.symbols;
    column(&mut out, "process", trace.order.iter().map(|&index| lanes.of_event[index as usize]))?;
    let is_background = background(trace);
    let flag = |&index: &u32| u8::from(is_background[index as usize]);
    column(&mut out, "background", trace.order.iter().map(flag))?;
    column(&mut out, "at", events().map(|event| Micros(event.at)))?;
    let kind = |event: &crate::read::Event| kinds.add(symbols.get(event.kind));
    column(&mut out, "kind", events().map(kind))?;
    column(&mut out, "level", events().map(|event| event.level as u8))?;
    let from = |event: &crate::read::Event| {
        positions.get(event.from as usize).map_or(-1, |&index| i64::from(index))
    };
    column(&mut out, "from", events().map(from))?;
    column(&mut out, "text", trace.events().map(|event| strings.add(event.text())))?;
    let key = |event: &crate::read::Event| strings.optional(event.key.map(|key| symbols.get(key)));
    column(&mut out, "key", events().map(key))?;
    let request =
        |event: &crate::read::Event| strings.optional(event.request.map(|name| symbols.get(name)));
    last_column(&mut out, "request", events().map(request))?;

    write!(out, "}},\"spans\":{{")?;
    let lane = spans.iter().map(|span| match lanes.servers.get(&span.process) {
        Some(&server) if span.name == "election" => server,
        _ => span.process,
    });
    column(&mut out, "process", lane)?;
    column(&mut out, "name", spans.iter().map(|span| strings.add(&span.name)))?;
    column(&mut out, "start", spans.iter().map(|span| Micros(span.start_ns)))?;
    column(&mut out, "end", spans.iter().map(|span| Micros(span.end_ns)))?;
    let request = spans.iter().map(|span| strings.optional(span.request.as_deref()));
    column(&mut out, "request", request)?;
    last_column(&mut out, "text", spans.iter().map(|span| strings.add(&span.text)))?;
    write!(out, "}},")?;
    let entries = timeline(trace);
    let timeline = entries.iter().map(|one| {
        let took = one.took_ns.map(|ns| ns as f64 / 1e3);
        let first = positions[one.index as usize];
        match one.request.as_ref().map(|it| it.last) {
            Some(answer) => json!([first, took, one.text, positions[answer as usize]]),
            None => json!([first, took, one.text]),
        }
    });
    column(&mut out, "timeline", timeline)?;
    column(&mut out, "chapters", chapters(trace, &entries, &positions).iter())?;
    let findings = trace.findings.iter().chain(&of_spans).map(|finding| json!(finding.text));
    column(&mut out, "findings", findings)?;
    column(&mut out, "kinds", kinds.texts.iter().map(|text| json!(text)))?;
    last_column(&mut out, "strings", strings.texts.iter().map(|text| json!(text)))?;
    writeln!(out, "}}")
}

/// The processes of the document: those of the trace, then each server that shares its process with a node.
struct Lanes {
    described: Vec<Value>,
    /// The lane of each event, by its index.
    of_event: Vec<usize>,
    /// The lane of each process's server, by process index.
    servers: HashMap<usize, usize>,
}

impl Lanes {
    fn of(trace: &Trace) -> Self {
        let processes = trace.processes.iter().zip(killed(trace));
        let mut described: Vec<_> =
            processes.map(|(one, was_killed)| process(trace, one, was_killed)).collect();
        let mut servers = HashMap::new();
        let mut of_event = Vec::with_capacity(trace.events.len());
        for (index, event) in (0..).zip(&trace.events) {
            let own = event.process as usize;
            if !is_of_server(trace.event(index)) {
                of_event.push(own);
                continue;
            }
            of_event.push(*servers.entry(own).or_insert_with(|| {
                let mut server = described[own].clone();
                server["name"] = server_name(&run_name(&trace.processes[own])).into();
                server["host"] = server_name(&trace.processes[own].label).into();
                server["role"] = "server".into();
                server["node"] = Value::Null;
                server["first"] = 1.into();
                described.push(server);
                described.len() - 1
            }));
        }
        Self { described, of_event, servers }
    }
}

/// Returns the trace's own chapters, then one for each incident of the summary, then one for each of its requests.
/// `positions` maps the index of each event in the trace to its index in the document.
fn chapters(trace: &Trace, entries: &[TimelineEntry], positions: &[u32]) -> Vec<Value> {
    let diagrams = Diagrams::new(trace, positions);
    let rows = |rows: Vec<Row>| -> Value {
        let row = |(index, text, tone): Row| {
            json!([positions[index as usize], text, format!("{tone:?}").to_lowercase()])
        };
        rows.into_iter().map(row).collect()
    };
    let own = trace.chapters.iter().filter_map(|it| {
        let subject = it.subject.index_in(trace)? as u32;
        let request = || requests(trace).into_iter().find(|it| trace.events[it.last as usize].from == subject);
        let diagram = diagrams.incident(subject).or_else(|| Some(diagrams.request(&request()?)))?;
        Some(json!({ "title": it.title, "introduction": it.introduction, "lines": it.lines, "rows": rows(diagram) }))
    });
    let mut entries: Vec<_> = entries.iter().enumerate().collect();
    entries.sort_by_key(|(_, it)| it.request.as_ref().map(|_| std::cmp::Reverse(it.took_ns)));
    let of_summary = entries.into_iter().filter_map(|(number, it)| {
        let (diagram, lines) = match &it.request {
            Some(request) => (diagrams.request(request), request.breakdown(trace)),
            None => (diagrams.incident(it.index)?, Vec::new()),
        };
        let took = it.took_ns.map(|ns| format!(" ({})", duration(ns).replace(' ', "\u{a0}"))).unwrap_or_default();
        let introduction = format!("{} after the start of the trace.", duration(trace.event(it.index).at_ns()));
        Some(json!({ "title": format!("{}{took}", it.text), "introduction": introduction, "lines": lines, "rows": rows(diagram), "entry": number }))
    });
    own.chain(of_summary).collect()
}

fn process(trace: &Trace, process: &crate::read::Process, was_killed: bool) -> Value {
    let micros = |index: usize| trace.events[index].at as f64 / 1e3;
    json!({
        "begin": micros(process.events.start),
        "end": micros(process.events.end - 1),
        "killed": was_killed,
        "name": run_name(process),
        "host": shared_label(process),
        "log": process.host,
        "run": process.run,
        "role": process.role,
        "node": process.node,
        "lostHead": process.lost_head > 0,
        "lostTail": process.lost_tail,
        "note": process.note,
        "first": process.lost_head + 1,
    })
}

fn column<T: std::fmt::Display>(
    out: &mut impl Write,
    name: &str,
    values: impl Iterator<Item = T>,
) -> io::Result<()> {
    last_column(out, name, values)?;
    write!(out, ",")
}

fn last_column<T: std::fmt::Display>(
    out: &mut impl Write,
    name: &str,
    values: impl Iterator<Item = T>,
) -> io::Result<()> {
    write!(out, "\"{name}\":[")?;
    let mut comma = "";
    for value in values {
        write!(out, "{comma}{value}")?;
        comma = ",";
    }
    write!(out, "]")
}

/// Nanoseconds, written as microseconds without rounding.
pub(crate) struct Micros(pub(crate) i64);

impl std::fmt::Display for Micros {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        let ns = self.0.unsigned_abs();
        write!(f, "{sign}{}.{:03}", ns / 1000, ns % 1000)
    }
}

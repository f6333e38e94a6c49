//! One trace of all processes, for Chrome and Perfetto.
//!
//! An overview comes first. Below it, the runs of a restarted process share one group of tracks, and background traffic
//! has a track and a category of its own, so that its arrows can be hidden.
//!
//! Each process has a track `events`, with a short slice for every event in its log. A server that shares its process
//! with a node has a second track, `server`. Arrows lead from the slice of a send to the slice of its receipt, because
//! viewers draw arrows only between slices. Every span has a unique id, so that viewers keep spans apart.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write};

use serde_json::{Map, Value, json};

use super::background::background;
use super::lanes::{is_of_server, run_name};
use super::overview::{Period, overview};
use super::page::Micros;
use crate::read::{EventRef, Finding, NO_EVENT, SpanEvent, Trace};

/// The maximum duration of an event's slice.
const SLICE_NS_MAX: i64 = 20_000;

/// The track of a process's events.
const EVENTS_TRACK: u64 = 1;

/// The track of the events of a server that shares its process with a node.
const SERVER_TRACK: u64 = 2;

/// The track of a process's background traffic.
const BACKGROUND_TRACK: u64 = 3;

/// The track of a process's first thread.
const THREADS_FROM: u64 = 10;

/// A summary of a merged trace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merged {
    /// The number of processes. Each run of a process counts separately.
    pub processes: usize,
    /// The number of events in the logs.
    pub events: usize,
    /// The number of arrows from a send to its receipt.
    pub arrows: usize,
    /// The number of spans.
    pub spans: usize,
    /// The number of spans that were still open when their process ended.
    pub unfinished: usize,
    /// The problems found in the span files.
    pub findings: Vec<Finding>,
}

/// Writes the trace in the format of Chrome's trace events.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn merge(trace: &Trace, out: impl Write) -> io::Result<Merged> {
    let group_of = groups(trace);
    let mut writer =
        MergeWriter { out, first: true, merged: Merged::default(), next_id: 1, group_of };
    write!(writer.out, "{{\"displayTimeUnit\":\"ns\",\"traceEvents\":[")?;
    writer.overview(trace)?;
    writer.events(trace)?;
    writer.spans(trace)?;
    let MergeWriter { mut out, merged, .. } = writer;
    writeln!(out, "\n]}}")?;
    out.flush()?;
    Ok(Merged { processes: trace.processes.len(), ..merged })
}

/// For each process, returns the process whose tracks it is drawn on. A restarted process reuses the tracks of the
/// previous run with the same label, unless the two runs overlap in time.
fn groups(trace: &Trace) -> Vec<usize> {
    let mut group_of: Vec<usize> = Vec::new();
    for (number, process) in trace.processes.iter().enumerate() {
        let start_ns = trace.events[process.events.start].at;
        let previous = number.checked_sub(1).filter(|&previous| {
            let has_ended = trace.last_at(previous) + SLICE_NS_MAX <= start_ns;
            has_ended && trace.processes[previous].label == process.label
        });
        group_of.push(previous.map_or(number, |previous| group_of[previous]));
    }
    group_of
}

struct MergeWriter<W> {
    out: W,
    first: bool,
    merged: Merged,
    /// The id of the next span.
    next_id: u64,
    /// See [`groups`].
    group_of: Vec<usize>,
}

/// An open span: its id in the merged trace, and the fields that its end entry must repeat.
struct Open {
    id: u64,
    name: String,
    category: String,
    at_ns: i64,
}

impl<W: Write> MergeWriter<W> {
    /// Starts an entry with the fields that all entries share. The caller adds the other fields and the closing `}`.
    fn entry(&mut self, phase: char, process: usize, track: u64, at_ns: i64) -> io::Result<()> {
        let comma = if self.first { "" } else { "," };
        self.first = false;
        // The overview is not a real process, and uses the number after the last process.
        let pid = self.group_of.get(process).unwrap_or(&process) + 1;
        let ts = Micros(at_ns);
        write!(self.out, "{comma}\n{{\"ph\":\"{phase}\",\"pid\":{pid},\"tid\":{track},\"ts\":{ts}")
    }

    fn metadata(&mut self, process: usize, track: u64, what: &str, args: &Value) -> io::Result<()> {
        self.entry('M', process, track, 0)?;
        write!(self.out, ",\"name\":\"{what}\",\"args\":{args}}}")
    }

    fn name_process(&mut self, process: usize, name: &str, order: usize) -> io::Result<()> {
        self.metadata(process, 0, "process_name", &json!({ "name": name }))?;
        self.metadata(process, 0, "process_sort_index", &json!({ "sort_index": order }))
    }

    fn name_track(&mut self, process: usize, track: u64, name: &str) -> io::Result<()> {
        self.metadata(process, track, "thread_name", &json!({ "name": name }))?;
        self.metadata(process, track, "thread_sort_index", &json!({ "sort_index": track }))
    }

    fn overview(&mut self, trace: &Trace) -> io::Result<()> {
        let process = trace.processes.len();
        let tracks = overview(trace, &self.group_of);
        if !tracks.is_empty() {
            self.name_process(process, "Overview", 0)?;
        }
        for (track, (name, periods)) in (1..).zip(tracks) {
            self.name_track(process, track, &name)?;
            for Period { name, colour, start_ns, end_ns } in periods {
                self.entry('X', process, track, start_ns)?;
                write!(
                    self.out,
                    ",\"dur\":{},\"cat\":\"overview\",\"cname\":\"{colour}\",\"name\":{}}}",
                    Micros(end_ns - start_ns),
                    json!(name)
                )?;
            }
        }
        Ok(())
    }

    fn events(&mut self, trace: &Trace) -> io::Result<()> {
        for (number, process) in trace.processes.iter().enumerate() {
            if self.group_of[number] == number {
                self.name_process(number, &run_name(process), number + 1)?;
                self.name_track(number, EVENTS_TRACK, "events")?;
            }
        }
        let is_background = background(trace);
        let mut named = BTreeSet::new();
        let mut arrows: Vec<(u32, u32)> = Vec::new();
        for (index, event) in (0..).zip(&trace.events) {
            if event.from != NO_EVENT {
                arrows.push((event.from, index));
            }
        }
        arrows.sort_unstable();
        for event in trace.events() {
            let index = event.index();
            let process = trace.events[index as usize].process as usize;
            let at = event.at_ns();
            let last = trace.processes[process].events.end - 1 == index as usize;
            let next = if last { i64::MAX } else { trace.events[index as usize + 1].at };
            let long = next.saturating_sub(at).min(SLICE_NS_MAX);
            let (track, name) = match (is_background[index as usize], is_of_server(event)) {
                (true, _) => (BACKGROUND_TRACK, "background"),
                (false, true) => (SERVER_TRACK, "server"),
                (false, false) => (EVENTS_TRACK, "events"),
            };
            if track != EVENTS_TRACK && named.insert((self.group_of[process], track)) {
                self.name_track(process, track, name)?;
            }
            self.entry('X', process, track, at)?;
            write!(
                self.out,
                ",\"dur\":{},\"cat\":\"event\",\"name\":{},\"args\":{}}}",
                Micros(long),
                json!(event.kind()),
                args(event)
            )?;
            self.merged.events += 1;
            let from = arrows.partition_point(|&(send, _)| send < index);
            for &(send, receipt) in &arrows[from..] {
                if send != index {
                    break;
                }
                self.arrow('s', (process, track), at, event, receipt)?;
            }
            if let Some(send) = event.from() {
                self.arrow('f', (process, track), at, send, index)?;
                self.merged.arrows += 1;
            }
        }
        Ok(())
    }

    /// Writes one end of an arrow. The arrow takes its name from the send, and its id from the receipt.
    fn arrow(
        &mut self,
        phase: char,
        (process, track): (usize, u64),
        at_ns: i64,
        send: EventRef<'_>,
        receipt: u32,
    ) -> io::Result<()> {
        self.entry(phase, process, track, at_ns)?;
        let name = send.field("rpc").unwrap_or_else(|| send.kind().to_owned());
        let binding = if phase == 'f' { ",\"bp\":\"e\"" } else { "" };
        let category = if track == BACKGROUND_TRACK { "background" } else { "message" };
        write!(
            self.out,
            "{binding},\"id\":{},\"cat\":\"{category}\",\"name\":{}}}",
            receipt + 1,
            json!(name)
        )
    }

    fn spans(&mut self, trace: &Trace) -> io::Result<()> {
        for (process, files) in trace.span_files() {
            let mut open: HashMap<u64, Vec<Open>> = HashMap::new();
            let mut last = trace.last_at(process);
            for file in files {
                let mut written = Ok(());
                let finding = file.read(trace, |event| {
                    last = last.max(event.at_ns);
                    if written.is_ok() {
                        written = self.span_event(process, event, &mut open);
                    }
                });
                written?;
                self.merged.findings.extend(finding);
            }
            self.end_open(process, last, open)?;
        }
        Ok(())
    }

    fn span_event(
        &mut self,
        process: usize,
        event: SpanEvent,
        open: &mut HashMap<u64, Vec<Open>>,
    ) -> io::Result<()> {
        match event.phase {
            b'M' if event.name == "thread_name" => {
                let track = THREADS_FROM.saturating_add(event.thread);
                self.metadata(process, track, "thread_name", &Value::Object(event.args))
            }
            b'b' => {
                let SpanEvent { name, category, at_ns, .. } = event;
                let span = Open { id: self.next_id, name, category, at_ns };
                self.next_id += 1;
                self.merged.spans += 1;
                self.async_event('b', process, at_ns, &span, &event.args)?;
                open.entry(event.id).or_default().push(span);
                Ok(())
            }
            b'e' => {
                // If the file with the start of the span was removed, there is no span to end.
                let Some(span) = open.get_mut(&event.id).and_then(Vec::pop) else { return Ok(()) };
                let at = event.at_ns.max(span.at_ns);
                self.async_event('e', process, at, &span, &Map::new())
            }
            _ => Ok(()),
        }
    }

    /// Writes the start or end of a span. The span's id is marked as local to the process, because Perfetto would
    /// otherwise show the span outside the process. Other viewers ignore that mark, so the id must also be unique in
    /// the whole trace.
    fn async_event(
        &mut self,
        phase: char,
        process: usize,
        at_ns: i64,
        span: &Open,
        args: &Map<String, Value>,
    ) -> io::Result<()> {
        self.entry(phase, process, EVENTS_TRACK, at_ns)?;
        let category = if span.category.is_empty() { "span" } else { &span.category };
        write!(
            self.out,
            ",\"id2\":{{\"local\":\"{:#x}\"}},\"cat\":{},\"name\":{},\"args\":{}}}",
            span.id,
            json!(category),
            json!(span.name),
            json!(args)
        )
    }

    /// Ends all spans that were open when the process ended.
    fn end_open(
        &mut self,
        process: usize,
        at_ns: i64,
        open: HashMap<u64, Vec<Open>>,
    ) -> io::Result<()> {
        let mut open: Vec<_> = open.into_values().flatten().collect();
        open.sort_by_key(|span| span.id);
        for span in open {
            let args = Map::from_iter([("unfinished".to_owned(), Value::Bool(true))]);
            self.async_event('e', process, at_ns, &span, &args)?;
            self.merged.unfinished += 1;
        }
        Ok(())
    }
}

/// Returns the arguments that viewers show for a selected event.
fn args(event: EventRef<'_>) -> Value {
    let mut args = Map::new();
    args.insert("count".to_owned(), json!(event.count()));
    args.insert("level".to_owned(), json!(event.level().as_str()));
    let mut fields = event.fields();
    for (name, value) in fields.by_ref() {
        args.insert(name.to_owned(), json!(value));
    }
    if !fields.words().is_empty() {
        args.insert("words".to_owned(), json!(fields.words()));
    }
    Value::Object(args)
}

//! One trace of all processes, for Chrome and Perfetto.
//!
//! All rows belong to one process of the viewer, because Perfetto collapses several processes, and sorts them by their size.
//!
//! An overview comes first. Below it, the runs of a restarted process share one group of tracks, and background traffic
//! has a track and a category of its own, so that its arrows can be hidden.
//!
//! Each process has a track `events`, with a short slice for every event in its log. A server that shares its process
//! with a node has a second track, `server`. Arrows lead from the slice of a send to the slice of its receipt, because
//! viewers draw arrows only between slices. Every span has a unique id, so that viewers keep spans apart.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Write};

use serde_json::{Map, Value, json};

use super::background::background;
use super::lanes::{is_of_server, shared_label};
use super::overview::{Period, overview};
use super::page::Micros;
use crate::read::{EventRef, Finding, NO_EVENT, SpanEvent, Trace};

/// The maximum duration of an event's slice.
const SLICE_NS_MAX: i64 = 20_000;

/// The rows of a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Track {
    Events,
    /// The events of a server that shares its process with a node.
    Server,
    Background,
}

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
    let mut writer = MergeWriter {
        out,
        merged: Merged::default(),
        next_id: 1,
        group_of,
        row_count: 0,
        rows: BTreeMap::new(),
    };
    write!(writer.out, "{{\"displayTimeUnit\":\"ns\",\"traceEvents\":[")?;
    write!(
        writer.out,
        "\n{}",
        json!({ "ph": "M", "pid": 1, "tid": 0, "ts": 0, "name": "process_name", "args": { "name": "Timeline" } })
    )?;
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
    let start_ns = |number: usize| trace.events[trace.processes[number].events.start].at;
    let label = |number: usize| shared_label(&trace.processes[number]);
    let mut group_of: Vec<usize> = (0..trace.processes.len()).collect();
    let mut by_start = group_of.clone();
    by_start.sort_by_key(|number| start_ns(*number));
    // The latest process of each group.
    let mut latest: Vec<usize> = Vec::new();
    for number in by_start {
        let is_free = |it: &&mut usize| {
            label(**it) == label(number) && trace.last_at(**it) + SLICE_NS_MAX <= start_ns(number)
        };
        match latest.iter_mut().find(is_free) {
            Some(previous) => group_of[number] = group_of[std::mem::replace(previous, number)],
            None => latest.push(number),
        }
    }
    group_of
}

struct MergeWriter<W> {
    out: W,
    row_count: u64,
    /// The row of each track of a group.
    rows: BTreeMap<(usize, Track), u64>,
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
    fn entry(&mut self, phase: char, row: u64, at_ns: i64) -> io::Result<()> {
        write!(self.out, ",\n{{\"ph\":\"{phase}\",\"pid\":1,\"tid\":{row},\"ts\":{}", Micros(at_ns))
    }

    /// Adds a row below all others, and returns its number.
    fn add_row(&mut self, name: &str) -> io::Result<u64> {
        self.row_count += 1;
        let row = self.row_count;
        for (what, args) in [
            ("thread_name", json!({ "name": name })),
            ("thread_sort_index", json!({ "sort_index": row })),
        ] {
            self.entry('M', row, 0)?;
            write!(self.out, ",\"name\":\"{what}\",\"args\":{args}}}")?;
        }
        Ok(row)
    }

    fn row(&self, process: usize, track: Track) -> u64 {
        self.rows[&(self.group_of[process], track)]
    }

    /// Adds the rows of the machines, then those of the clients, then those of background traffic.
    fn add_rows(&mut self, trace: &Trace, tracks: &[Track]) -> io::Result<()> {
        let used = trace
            .events
            .iter()
            .zip(tracks)
            .map(|(it, track)| (self.group_of[it.process as usize], *track));
        let used: BTreeSet<_> =
            used.chain(self.group_of.iter().map(|it| (*it, Track::Events))).collect();
        let mut used = Vec::from_iter(used);
        used.sort_by_key(|&(group, track)| {
            let process = &trace.processes[group];
            let label = shared_label(process);
            (track == Track::Background, process.address.is_none(), label.len(), label)
        });
        for (group, track) in used {
            let what = match track {
                Track::Events => "events",
                Track::Server => "server",
                Track::Background => "background",
            };
            let row =
                self.add_row(&format!("{}: {what}", shared_label(&trace.processes[group])))?;
            self.rows.insert((group, track), row);
        }
        Ok(())
    }

    fn overview(&mut self, trace: &Trace) -> io::Result<()> {
        for (name, periods) in overview(trace, &self.group_of) {
            let row = self.add_row(&name)?;
            for Period { name, colour, start_ns, end_ns } in periods {
                self.entry('X', row, start_ns)?;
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
        let track_of =
            |(is_background, index)| match (is_background, is_of_server(trace.event(index))) {
                (true, _) => Track::Background,
                (false, true) => Track::Server,
                (false, false) => Track::Events,
            };
        let tracks: Vec<_> = background(trace).into_iter().zip(0..).map(track_of).collect();
        self.add_rows(trace, &tracks)?;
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
            let track = tracks[index as usize];
            self.entry('X', self.row(process, track), at)?;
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
        (process, track): (usize, Track),
        at_ns: i64,
        send: EventRef<'_>,
        receipt: u32,
    ) -> io::Result<()> {
        self.entry(phase, self.row(process, track), at_ns)?;
        let name = send.field("rpc").unwrap_or_else(|| send.kind().to_owned());
        let binding = if phase == 'f' { ",\"bp\":\"e\"" } else { "" };
        let category = if track == Track::Background { "background" } else { "message" };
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
            let label = shared_label(&trace.processes[process]);
            let mut last = trace.last_at(process);
            for file in files {
                let mut written = Ok(());
                let finding = file.read(trace, |event| {
                    last = last.max(event.at_ns);
                    if written.is_ok() {
                        written = self.span_event(
                            process,
                            SpanEvent { name: format!("{label}: {}", event.name), ..event },
                            &mut open,
                        );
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
        self.entry(phase, self.row(process, Track::Events), at_ns)?;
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

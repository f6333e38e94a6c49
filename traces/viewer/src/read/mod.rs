//! Reads recorded traces: merges the logs of the processes, aligns their clocks, and sorts all events into causal
//! order.
//!
//! [`Trace::load`] reads directories. It reports torn, edited or missing logs as [`Finding`]s, and uses the remaining
//! data. It fails only if no log has an event. Loading has these steps:
//!
//! 1. `load` reads the files, within [`Limits`];
//! 2. `join` joins the files of each process, and pairs every receipt with its send;
//! 3. `align` aligns the clocks of the machines, as far as their messages determine them;
//! 4. `order` sorts all events, each after its causes.
//!
//! The logs stay in memory, up to [`Limits::log_bytes_max`]. Spans are not kept in memory, so each output format reads
//! the span files again.

mod load;
mod line;
mod interner;
mod join;
mod align;
mod order;
mod spans;
mod finding;
mod chapter;

use std::ops::Range;
use std::path::PathBuf;

pub use align::{Alignment, Clock};
pub use chapter::{Chapter, EventId};
pub use finding::{Finding, FindingKind};
pub use line::FieldIter;

pub(crate) use finding::{duration, plural};
use interner::{Interner, Symbol};
use quorate_traces::level::Level;
pub(crate) use spans::{SpanEvent, SpanFile};

/// The limits on the amount of data that is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum total size of all logs. The oldest logs are omitted.
    pub log_bytes_max: u64,
    /// The maximum number of spans in memory at once, for the web page. The last spans are omitted.
    pub spans_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { log_bytes_max: 1 << 30, spans_max: 1_000_000 }
    }
}

/// The reason why a trace could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// No directory holds a log with an event.
    #[error(
        "there is no trace in {dirs}: no *.govec file contains an event{reasons}; to record a \
        trace, start each process with --trace DIR"
    )]
    Nothing {
        /// The directories.
        dirs: String,
        /// The problems with the files in those directories.
        reasons: String,
    },
}

/// The merged logs of several processes.
pub struct Trace {
    pub(crate) processes: Vec<Process>,
    /// The events, sorted by process and then by that process's clock.
    pub(crate) events: Vec<Event>,
    /// The indexes of all events in causal order, as close to their aligned times as possible.
    pub(crate) order: Vec<u32>,
    /// Hosts, kinds, keys and requests.
    pub(crate) symbols: Interner,
    /// The details of all events, see [`Event::text`].
    pub(crate) texts: String,
    /// The changes of all clocks, see [`Event::changes`].
    pub(crate) changes: Vec<(Symbol, u64)>,
    /// The inferred causes of the receive events whose send event is in no log. The causes are events of other
    /// processes, derived from the vector clocks.
    pub(crate) inferred: std::collections::BTreeMap<u32, Vec<u32>>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) alignment: Alignment,
    /// The time of the first event on the reference clock.
    pub(crate) start_unix_ns: i64,
    /// The span files, sorted by process and then by time.
    pub(crate) spans: Vec<SpanFile>,
    pub(crate) limits: Limits,
    pub(crate) chapters: Vec<Chapter>,
}

/// One process of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// The name of the process in all clocks, such as `node-1.2`. A second process with that name, from another
    /// directory, gets the suffix `~2`.
    pub host: String,
    /// The name without the number of its run: `node-1`.
    pub name: String,
    /// The name to show to people. For a node, this is normally its id as in `quorate status`, such as `n1`.
    pub label: String,
    /// The run number, which counts the starts of processes with this name. For example, the run number of `node-1.2`
    /// is 2.
    pub run: u32,
    /// The role of the process: `node`, `server` or `client`.
    pub role: String,
    /// The address at which other processes reached this one.
    pub address: Option<String>,
    /// The cluster that the process belonged to.
    pub cluster: Option<String>,
    /// The name of the process in the cluster.
    pub node: Option<String>,
    /// The machine that the process ran on.
    pub machine: Option<String>,
    /// The number of events missing from the start of the log.
    pub lost_head: u64,
    /// Whether the end of the log may be missing: it has no `stop` event, or other processes know of later events.
    pub lost_tail: bool,
    /// Whether the recording began while the process was running.
    pub is_excerpt: bool,
    /// A description of the log's problems. Empty if there are none.
    pub note: String,
    pub(crate) events: Range<usize>,
    /// The host name in the logs, without the `~` suffix.
    pub(crate) symbol: Symbol,
    pub(crate) directory: usize,
    pub(crate) boot: Option<String>,
    pub(crate) offset_ns: i64,
}

/// The maximum duration of a trace: fifty days. Times and clock offsets beyond that are treated as errors. Viewers
/// store microseconds as floating-point numbers, which are exact to a nanosecond for a hundred days.
pub(crate) const TRACE_NS_MAX: u64 = 50 * 24 * 3600 * 1_000_000_000;

/// The index that means "no event".
pub(crate) const NO_EVENT: u32 = u32::MAX;

#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) process: u32,
    pub(crate) count: u64,
    pub(crate) unix_ns: u64,
    /// The event's time in nanoseconds since the start of the trace, after clock alignment.
    pub(crate) at: i64,
    pub(crate) level: Level,
    pub(crate) kind: Symbol,
    /// The event's details in [`Trace::texts`].
    pub(crate) text: Range<usize>,
    /// For a receipt, the sender as named in the log, and the count of the send event.
    pub(crate) from_host: Option<Symbol>,
    pub(crate) from_count: u64,
    /// The index of the send event, or [`NO_EVENT`].
    pub(crate) from: u32,
    pub(crate) key: Option<Symbol>,
    pub(crate) request: Option<Symbol>,
    /// Whether the event sent a message.
    pub(crate) sends: bool,
    /// The changes of the event's clock in [`Trace::changes`].
    pub(crate) changes: Range<usize>,
}

impl Trace {
    /// Reads all logs and span files in and below the given directories. `dirs` may also include individual files.
    ///
    /// # Errors
    /// Fails if no log has an event.
    pub fn load(dirs: &[PathBuf], limits: &Limits) -> Result<Self, LoadError> {
        let mut data = load::LogData::default();
        let files = load::find_files(dirs, limits, &mut data.findings);
        let segments = files.logs.iter().flat_map(|log| load::read_log(log, &mut data)).collect();
        let mut trace = join::join(segments, data, limits);
        if trace.events.is_empty() {
            let names: Vec<_> = dirs.iter().map(|dir| dir.display().to_string()).collect();
            let reasons = trace.findings.iter().map(|finding| format!("; {finding}")).collect();
            return Err(LoadError::Nothing { dirs: names.join(", "), reasons });
        }
        align::align(&mut trace);
        order::order(&mut trace);
        trace.spans = spans::open(&files.spans, &mut trace);
        Ok(trace)
    }

    /// Like [`load`](Self::load), but for logs in memory, and without spans. The `warnings` become findings. Returns `None`
    /// if no log has an event.
    pub fn of_logs(logs: impl Iterator<Item = Vec<u8>>, warnings: Vec<String>) -> Option<Self> {
        let mut data = load::LogData::default();
        data.findings.extend(warnings.into_iter().map(|it| Finding::new(FindingKind::LeftOut, it)));
        let segments = logs.flat_map(|log| load::read_bytes(&log, &mut data)).collect();
        let mut trace = Some(join::join(segments, data, &Limits::default()))
            .filter(|it| !it.events.is_empty())?;
        align::align(&mut trace);
        order::order(&mut trace);
        Some(trace)
    }

    /// Adds chapters, in the order of time. The web page then opens on the first chapter.
    #[must_use]
    pub fn with_chapters(self, chapters: Vec<Chapter>) -> Self {
        Self { chapters, ..self }
    }

    /// The processes, sorted by name.
    #[must_use]
    pub fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// Returns the problems found in the trace. The trace was loaded despite them.
    #[must_use]
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// Returns the offsets between the machines' clocks.
    #[must_use]
    pub fn alignment(&self) -> &Alignment {
        &self.alignment
    }

    /// All events in causal order.
    pub fn events(&self) -> impl ExactSizeIterator<Item = EventRef<'_>> + DoubleEndedIterator {
        self.order.iter().map(|&index| EventRef { trace: self, index })
    }

    pub(crate) fn event(&self, index: u32) -> EventRef<'_> {
        EventRef { trace: self, index }
    }

    /// Returns the direct causes of an event: the previous event in its process, and the events of other processes that
    /// it depends on through a message.
    pub(crate) fn causes(&self, index: u32) -> impl Iterator<Item = u32> + '_ {
        let event = &self.events[index as usize];
        let first = self.processes[event.process as usize].events.start == index as usize;
        let own = (!first).then(|| index - 1);
        own.into_iter().chain(self.learned_of(index))
    }

    /// Returns the causes of a receive event in other processes: its send event, or the inferred causes if the send
    /// event is missing.
    pub(crate) fn learned_of(&self, index: u32) -> impl Iterator<Item = u32> + '_ {
        let from = self.events[index as usize].from;
        let inferred = self.inferred.get(&index).into_iter().flatten().copied();
        (from != NO_EVENT).then_some(from).into_iter().chain(inferred)
    }
}

/// One event of a trace.
#[derive(Clone, Copy)]
pub struct EventRef<'a> {
    trace: &'a Trace,
    index: u32,
}

impl<'a> EventRef<'a> {
    fn event(&self) -> &'a Event {
        &self.trace.events[self.index as usize]
    }

    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Returns the process in which the event happened.
    #[must_use]
    pub fn process(&self) -> &'a Process {
        &self.trace.processes[self.event().process as usize]
    }

    /// Returns the event's number within its process, starting at 1.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.event().count
    }

    /// Returns the event's time in nanoseconds since the start of the trace, after clock alignment.
    #[must_use]
    pub fn at_ns(&self) -> i64 {
        self.event().at
    }

    /// Returns the event's severity.
    #[must_use]
    pub fn level(&self) -> Level {
        self.event().level
    }

    /// Returns the event's kind, a single word that says what happened.
    #[must_use]
    pub fn kind(&self) -> &'a str {
        self.trace.symbols.get(self.event().kind)
    }

    /// Returns the event's details: its fields, then free text.
    #[must_use]
    pub fn text(&self) -> &'a str {
        &self.trace.texts[self.event().text.clone()]
    }

    /// Returns the event's fields.
    #[must_use]
    pub fn fields(&self) -> FieldIter<'a> {
        FieldIter::new(self.text())
    }

    /// The value of a field.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<String> {
        self.fields().find(|field| field.0 == name).map(|field| field.1.into_owned())
    }

    /// Returns the send event, if this event is a receipt and the sender's log exists.
    #[must_use]
    pub fn from(&self) -> Option<Self> {
        let from = self.event().from;
        (from != NO_EVENT).then_some(Self { trace: self.trace, index: from })
    }

    /// Returns whether the event received a message. The sender may have no log.
    #[must_use]
    pub fn receives(&self) -> bool {
        self.event().from_host.is_some()
    }

    /// Returns whether the event received a reply.
    pub(crate) fn receives_reply(&self) -> bool {
        self.receives() && self.text().contains("dir=reply")
    }

    /// Returns whether the event sent a message.
    #[must_use]
    pub fn sends(&self) -> bool {
        self.event().sends
    }
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod tests;

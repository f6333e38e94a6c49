//! Reads what processes recorded: merges their logs, aligns their clocks, and sorts all events into
//! causal order.
//!
//! [`Trace::load`] reads directories. It reports torn, edited or missing logs as [`Finding`]s and uses
//! the rest. It fails only if no log has an event. The steps:
//!
//! 1. `load` reads the files, within [`Limits`];
//! 2. `join` joins the files of each process, and pairs every receipt with its send;
//! 3. `align` aligns the clocks of the machines, as far as their messages determine them;
//! 4. `order` sorts all events, each after its causes.
//!
//! The logs stay in memory, at most [`Limits::log_bytes_max`] of them. The spans do not: each printer
//! reads them again.

mod load;
mod line;
mod interner;
mod join;
mod align;
mod order;
mod spans;
mod finding;

use std::ops::Range;
use std::path::PathBuf;

pub use align::{Alignment, Clock};
pub use finding::{Finding, FindingKind};
pub use line::FieldIter;

pub(crate) use finding::{duration, plural};
use interner::{Interner, Symbol};
use quorate_traces::level::Level;
pub(crate) use spans::{SpanEvent, SpanFile};

/// How much is read at most.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The size of all logs together. The oldest are left out.
    pub log_bytes_max: u64,
    /// The number of spans that are in memory at once, for the web page. The last are left out.
    pub spans_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { log_bytes_max: 1 << 30, spans_max: 1_000_000 }
    }
}

/// Why there is no trace.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// No directory holds a log with an event.
    #[error(
        "there is no trace in {dirs}: no file *.govec there holds an event{reasons}; traces are \
        written by processes that are started with --trace DIR"
    )]
    Nothing {
        /// The directories.
        dirs: String,
        /// What is wrong with the files there.
        reasons: String,
    },
}

/// The merged logs of several processes.
pub struct Trace {
    pub(crate) processes: Vec<Process>,
    /// Sorted by process, then by its clock.
    pub(crate) events: Vec<Event>,
    /// The indexes of all events in causal order, as close to their aligned times as possible.
    pub(crate) order: Vec<u32>,
    /// Hosts, kinds, keys and requests.
    pub(crate) symbols: Interner,
    /// The details of all events, see [`Event::text`].
    pub(crate) texts: String,
    /// The changes of all clocks, see [`Event::changes`].
    pub(crate) changes: Vec<(Symbol, u64)>,
    /// For receipts whose send is in no log: their causes in other processes, inferred from the clocks.
    pub(crate) inferred: std::collections::BTreeMap<u32, Vec<u32>>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) alignment: Alignment,
    /// The time of the first event on the reference clock.
    pub(crate) start_unix_ns: i64,
    /// Sorted by process, then by time.
    pub(crate) spans: Vec<SpanFile>,
    pub(crate) limits: Limits,
}

/// One process of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its name in all clocks, `node-1.2`. A second process of that name, from another directory, gets the
    /// suffix `~2`.
    pub host: String,
    /// The name without the number of its run: `node-1`.
    pub name: String,
    /// Counts the starts under this name: 2.
    pub run: u32,
    /// Its role: `node`, `server`, `client`.
    pub role: String,
    /// Where others reached it.
    pub address: Option<String>,
    /// The cluster it belonged to.
    pub cluster: Option<String>,
    /// Its name in the cluster.
    pub node: Option<String>,
    /// The machine it ran on.
    pub machine: Option<String>,
    /// How many of its first events are gone.
    pub lost_head: u64,
    /// The end of its log may be gone: it lacks the event `stop`, or others know of later events.
    pub lost_tail: bool,
    /// What is wrong with its log, in words. Empty if nothing is.
    pub note: String,
    pub(crate) events: Range<usize>,
    /// Its host name in the logs, without the suffix.
    pub(crate) symbol: Symbol,
    pub(crate) directory: usize,
    pub(crate) boot: Option<String>,
    pub(crate) offset_ns: i64,
}

/// The longest trace: fifty days. Times and clock offsets beyond that are treated as errors. Viewers
/// store microseconds as floating-point numbers, which are exact to a nanosecond for a hundred days.
pub(crate) const TRACE_NS_MAX: u64 = 50 * 24 * 3600 * 1_000_000_000;

/// Stands for no event where an index is expected.
pub(crate) const NO_EVENT: u32 = u32::MAX;

#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) process: u32,
    pub(crate) count: u64,
    pub(crate) unix_ns: u64,
    /// Nanoseconds from the start of the trace, aligned.
    pub(crate) at: i64,
    pub(crate) level: Level,
    pub(crate) kind: Symbol,
    /// Its details in [`Trace::texts`].
    pub(crate) text: Range<usize>,
    /// If it received a message: the sender, as named in the log, and the count of the send event.
    pub(crate) from_host: Option<Symbol>,
    pub(crate) from_count: u64,
    /// The index of the send event, or [`NO_EVENT`].
    pub(crate) from: u32,
    pub(crate) key: Option<Symbol>,
    pub(crate) request: Option<Symbol>,
    /// It sent a message.
    pub(crate) sends: bool,
    /// The changes of its clock in [`Trace::changes`].
    pub(crate) changes: Range<usize>,
}

impl Trace {
    /// Reads all logs and span files in and below some directories. Single files may be named, too.
    ///
    /// # Errors
    /// When no log has an event.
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

    /// The processes, sorted by name.
    #[must_use]
    pub fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// The problems of the trace. It was loaded in spite of them.
    #[must_use]
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }

    /// How far the clocks of the machines are apart.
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

    /// The direct causes of an event: the one before it in its process, and those it learned of.
    pub(crate) fn causes(&self, index: u32) -> impl Iterator<Item = u32> + '_ {
        let event = &self.events[index as usize];
        let first = self.processes[event.process as usize].events.start == index as usize;
        let own = (!first).then(|| index - 1);
        own.into_iter().chain(self.learned_of(index))
    }

    /// The direct causes that reached an event through messages.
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

    /// The process that it happened in.
    #[must_use]
    pub fn process(&self) -> &'a Process {
        &self.trace.processes[self.event().process as usize]
    }

    /// Its number among the events of its process, from 1.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.event().count
    }

    /// Nanoseconds from the start of the trace, aligned.
    #[must_use]
    pub fn at_ns(&self) -> i64 {
        self.event().at
    }

    /// Its severity.
    #[must_use]
    pub fn level(&self) -> Level {
        self.event().level
    }

    /// What happened, in one word.
    #[must_use]
    pub fn kind(&self) -> &'a str {
        self.trace.symbols.get(self.event().kind)
    }

    /// Its details: fields, then free text.
    #[must_use]
    pub fn text(&self) -> &'a str {
        &self.trace.texts[self.event().text.clone()]
    }

    /// Its fields.
    #[must_use]
    pub fn fields(&self) -> FieldIter<'a> {
        FieldIter::new(self.text())
    }

    /// The value of a field.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<String> {
        self.fields().find(|field| field.0 == name).map(|field| field.1.into_owned())
    }

    /// The event that sent the message, if this one received one and the sender's log is there.
    #[must_use]
    pub fn from(&self) -> Option<Self> {
        let from = self.event().from;
        (from != NO_EVENT).then_some(Self { trace: self.trace, index: from })
    }

    /// Whether it received a message. The sender may have no log.
    #[must_use]
    pub fn receives(&self) -> bool {
        self.event().from_host.is_some()
    }

    /// Whether it received a reply.
    pub(crate) fn receives_reply(&self) -> bool {
        self.receives() && self.text().contains("dir=reply")
    }

    /// Whether it sent a message.
    #[must_use]
    pub fn sends(&self) -> bool {
        self.event().sends
    }
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod tests;

//! The events of the demo's trace, labeled with the names that the nodes have in the cluster.

use std::collections::BTreeMap;

use quorate_trace_viewer::Trace;
use quorate_trace_viewer::read::{EventId, EventRef};

/// The kind of the event that [`mark`] records.
const MARK: &str = "step";

/// How far before a step's start marker events are kept, so that the step can find the last heartbeat of a killed node.
const BEFORE_MARK_NS: i64 = 2_000_000_000;

/// Records in the trace that a step begins.
pub(super) fn mark(title: &str) {
    tracing::info!(title, "{MARK}");
    flush();
}

/// Writes the buffered events of the demo's own client to the trace.
pub(super) fn flush() {
    if let Some(recorder) = quorate_traces::current::get() {
        recorder.flush();
    }
}

/// The recent events and all registrations, in causal order.
#[derive(Debug)]
pub(super) struct Events(pub(super) Vec<Event>);

#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) id: EventId,
    pub(super) at_ns: i64,
    /// The node on which the event happened, such as `n1`. Empty for other processes.
    pub(super) node: String,
    pub(super) kind: String,
    /// True if the event is the arrival of a message from a traced process.
    pub(super) is_received: bool,
    /// The node that sent the message, if the event is the receipt of one.
    pub(super) sender: Option<String>,
    pub(super) fields: BTreeMap<String, String>,
}

impl Events {
    pub(super) fn of(trace: &Trace) -> Self {
        let mark = trace.events().rfind(|event| event.kind() == MARK);
        let start_ns = mark.map_or(0, |mark| mark.at_ns()) - BEFORE_MARK_NS;
        let needed = trace.events().filter(|event| match event.at_ns() >= start_ns {
            // Most events are polls among the servers. No step needs them.
            true => !event.text().contains("rpc=member."),
            false => event.kind() == "registered",
        });
        Self(needed.map(Event::of).collect())
    }

    /// The events of the current step, beginning with its mark.
    pub(super) fn current(&self) -> &[Event] {
        let start = self.0.iter().rposition(|event| event.kind == MARK);
        &self.0[start.unwrap_or(self.0.len())..]
    }
}

impl Event {
    fn of(event: EventRef<'_>) -> Self {
        let fields = event.fields().map(|(name, value)| (name.to_owned(), value.into_owned()));
        Self {
            id: event.id(),
            at_ns: event.at_ns(),
            is_received: event.from().is_some(),
            node: event.process().node.clone().unwrap_or_default(),
            kind: event.kind().to_owned(),
            sender: event.from().and_then(|send| send.process().node.clone()),
            fields: fields.collect(),
        }
    }

    /// The value of a field; empty if there is none.
    pub(super) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }

    /// Returns whether the event sends or receives one direction of an RPC. `dir` is `request` or `reply`.
    pub(super) fn is_call(&self, rpc: &str, dir: &str) -> bool {
        self.field("rpc") == rpc && self.field("dir") == dir
    }

    /// The index of the log entry in a field such as `version=1.2`.
    pub(super) fn index(&self, field: &str) -> Option<u64> {
        self.field(field).split_once('.')?.1.parse().ok()
    }

    /// The time since an earlier event, in words.
    pub(super) fn since(&self, earlier: &Self) -> String {
        let tenths = (self.at_ns - earlier.at_ns).max(0) / 100_000;
        match tenths {
            ..100 => format!("{}.{} ms", tenths / 10, tenths % 10),
            _ => format!("{} ms", tenths / 10),
        }
    }
}

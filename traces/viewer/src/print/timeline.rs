//! The timeline of a trace, and where the time of its requests went.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Write};

use super::question::{Question, select_events};
use crate::read::{NO_EVENT, Process, Trace, duration};

/// A timeline has at most this many requests, the slowest ones.
const LISTED_MAX: usize = 100;

/// Steps that took less than one twentieth of the request are left out.
const SHOWN_DIVISOR: i64 = 20;

/// One line of a timeline.
pub(super) struct TimelineEntry {
    /// The index of its first event.
    pub(super) index: u32,
    pub(super) took_ns: Option<i64>,
    pub(super) text: String,
}

impl TimelineEntry {
    fn order(&self, trace: &Trace) -> (i64, u32) {
        (trace.events[self.index as usize].at, self.index)
    }
}

/// The slowest requests and all starts, stops and takeovers, sorted by time.
pub(super) fn timeline(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all: Vec<_> = requests(trace)
        .into_iter()
        .take(LISTED_MAX)
        .map(|request| TimelineEntry {
            index: request.first,
            took_ns: Some(request.took_ns),
            text: request.name(trace),
        })
        .collect();
    all.extend(incidents(trace));
    all.sort_by_key(|one| one.order(trace));
    all
}

/// All starts, stops and takeovers, sorted by time.
pub(super) fn incidents(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = lifetimes(trace);
    all.extend(takeovers(trace));
    all.sort_by_key(|one| one.order(trace));
    all
}

/// Writes one line for each of the slowest requests, of one key or of all: where its time went.
/// Returns the number of lines.
///
/// # Errors
/// When `out` cannot be written.
pub fn slowest_requests(
    trace: &Trace,
    key: Option<&str>,
    limit: usize,
    mut out: impl Write,
) -> io::Result<usize> {
    let is_about_key = |request: &Request| {
        let own = trace.events[request.first as usize].key.map(|key| trace.symbols.get(key));
        key.is_none_or(|key| own == Some(key))
    };
    let requests: Vec<_> = requests(trace).into_iter().filter(is_about_key).take(limit).collect();
    for request in &requests {
        let took = request.took_ns;
        let steps = request.steps(trace).into_iter();
        let steps = steps.filter(|(_, ns)| ns * SHOWN_DIVISOR >= took);
        let steps: Vec<_> = steps.map(|(what, ns)| format!("{} {what}", duration(ns))).collect();
        writeln!(out, "{}, {}: {}", request.name(trace), duration(took), steps.join(", "))?;
    }
    Ok(requests.len())
}

/// A client's request about a key, from its first message to the answer.
struct Request {
    first: u32,
    last: u32,
    took_ns: i64,
}

/// The requests that were answered, the slowest first.
fn requests(trace: &Trace) -> Vec<Request> {
    let mut open = HashMap::new();
    let mut all = Vec::new();
    for &index in &trace.order {
        let event = &trace.events[index as usize];
        // Every server and node has an address.
        let is_client = trace.processes[event.process as usize].address.is_none();
        let (Some(key), true) = (event.key, is_client) else { continue };
        let about = (event.process, event.kind, event.request.unwrap_or(key));
        let details = trace.event(index);
        if details.sends() {
            // A retry is part of the same request.
            open.entry(about).or_insert(index);
        } else if details.receives()
            && details.field("refused").is_none()
            && let Some(first) = open.remove(&about)
        {
            let took_ns = event.at - trace.events[first as usize].at;
            all.push(Request { first, last: index, took_ns });
        }
    }
    all.sort_by_key(|request| Reverse(request.took_ns));
    all
}

impl Request {
    /// `write lamp`.
    fn name(&self, trace: &Trace) -> String {
        let event = &trace.events[self.first as usize];
        let key = event.key.map_or("", |key| trace.symbols.get(key));
        format!("{} {key}", trace.symbols.get(event.kind))
    }

    /// The events that the request may have waited for.
    fn events(&self, trace: &Trace) -> BTreeSet<u32> {
        let event = |index: u32| &trace.events[index as usize];
        if let Some(request) = event(self.first).request {
            return select_events(trace, &Question::Request(trace.symbols.get(request).to_owned()));
        }
        // A read has no request name, so take its messages.
        let reply = event(self.last).from;
        let mut events = BTreeSet::from([self.first, self.last]);
        if reply != NO_EVENT {
            let of_replier = trace.processes[event(reply).process as usize].events.clone();
            let is_from_client = |index: &usize| {
                let from = event(*index as u32).from;
                from != NO_EVENT
                    && event(from).process == event(self.first).process
                    && event(from).key == event(self.first).key
            };
            events.extend(
                of_replier
                    .take_while(|index| *index < reply as usize)
                    .filter(is_from_client)
                    .last()
                    .map(|index| index as u32),
            );
            events.insert(reply);
        }
        events
    }

    /// The steps of the critical path, the longest first. The path begins at the answer. Each event leads back
    /// to the latest one that it had to wait for.
    fn steps(&self, trace: &Trace) -> Vec<(String, i64)> {
        let events = self.events(trace);
        let name = |index: u32| {
            trace.processes[trace.events[index as usize].process as usize].name.as_str()
        };
        let mut steps = BTreeMap::new();
        let mut index = self.last;
        while index != self.first {
            let event = trace.event(index);
            let sent = trace.events[index as usize].from;
            let (before, what) = if events.contains(&sent) {
                (sent, format!("from {} to {}", name(sent), name(index)))
            } else {
                let is_sync = event.kind() == "fsync";
                // An fsync does not wait for replies.
                let needed = |before: &u32| !(is_sync && trace.event(*before).receives_reply());
                let first =
                    trace.processes[trace.events[index as usize].process as usize].events.start;
                let Some(before) = events.range(first as u32..index).copied().rfind(needed) else {
                    break;
                };
                let what = match (is_sync, event.sends() && trace.event(before).sends()) {
                    (true, _) => format!("for the disk of {}", name(index)),
                    (_, true) if name(index) == name(self.first) => {
                        "until it was asked again".to_owned()
                    }
                    _ => format!("in {}", name(index)),
                };
                (before, what)
            };
            *steps.entry(what).or_insert(0) += event.at_ns() - trace.event(before).at_ns();
            index = before;
        }
        let mut steps: Vec<_> = steps.into_iter().collect();
        steps.sort_by_key(|(_, ns)| Reverse(*ns));
        steps
    }
}

/// When servers and nodes started and stopped.
fn lifetimes(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = Vec::new();
    for process in trace.processes.iter().filter(|process| process.address.is_some()) {
        let mut add = |index: usize, what: &str| {
            let text = format!("{} {what}", process.name);
            all.push(TimelineEntry { index: index as u32, took_ns: None, text });
        };
        if process.lost_head == 0 {
            add(process.events.start, "started");
        }
        let was_restarted = |other: &Process| other.name == process.name && other.run > process.run;
        let what = match (process.lost_tail, trace.processes.iter().any(was_restarted)) {
            (false, _) => "stopped",
            (true, true) => "was killed",
            (true, false) => "still runs, or was killed",
        };
        add(process.events.end - 1, what);
    }
    all
}

/// When another process became the coordinator, and how long the previous one had been silent.
fn takeovers(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = Vec::new();
    let mut serving: Option<u32> = None;
    for event in trace.events().filter(|event| event.kind() == "serving") {
        let process = trace.events[event.index() as usize].process;
        let before = serving.replace(process).filter(|before| *before != process);
        let Some(before) = before else { continue };
        let before = &trace.processes[before as usize];
        let silent = event.at_ns() - trace.events[before.events.end - 1].at;
        let text = format!("{} took over from {}", event.process().name, before.name);
        let took_ns = (silent > 0).then_some(silent);
        all.push(TimelineEntry { index: event.index(), took_ns, text });
    }
    all
}

//! Sorts all events into causal order, and checks the recorded clocks against it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::finding::{Finding, FindingCount, FindingKind, duration, plural};
use super::interner::Symbol;
use super::{NO_EVENT, Trace};
use quorate_traces::clock::CLOCK_HOSTS_MAX;

/// An event comes at least this long after its causes.
const AFTER_NS: i64 = 1;

/// The threshold for reporting an event that had to be moved behind its causes. Smaller moves are normal, because
/// clocks always drift a little.
const MOVED_NS: i64 = 1_000_000;

/// The maximum number of in-flight messages that are checked at once. Each needs a copy of a clock.
const IN_FLIGHT_MAX: usize = 200_000;

/// Sorts the events by aligned time. An event that would come before one of its causes is moved right
/// after it.
pub(crate) fn order(trace: &mut Trace) {
    let start = trace.events.iter().map(|event| aligned(trace, event)).min().unwrap_or(0);
    trace.start_unix_ns = start;
    let mut sorter = Sorter::new(trace);
    sorter.run();
    let Sorter { order, moved, detached, .. } = sorter;
    trace.order = order;
    let first = trace.order.first().map_or(0, |&index| trace.events[index as usize].at);
    if first != 0 {
        trace.start_unix_ns = trace.start_unix_ns.saturating_add(first);
        for event in &mut trace.events {
            event.at -= first;
        }
    }
    for (process, moved) in moved {
        let host = &trace.processes[process as usize].host;
        let text = format!(
            "{} moved by up to {} so that effects follow their causes",
            plural(moved.events, "event"),
            duration(moved.farthest_ns)
        );
        trace.findings.push(Finding::of(FindingKind::Alignment, host, text));
    }
    for (process, receipts) in detached {
        let host = &trace.processes[process as usize].host;
        let text = format!(
            "{} in a causal cycle (the first is event {}); shown without arrows",
            plural(receipts.total, "receive event"),
            receipts.first
        );
        trace.findings.push(Finding::of(FindingKind::Contradiction, host, text));
    }
    verify(trace);
}

/// The time of an event, corrected by the clock offset of its process.
fn aligned(trace: &Trace, event: &super::Event) -> i64 {
    let offset = trace.processes[event.process as usize].offset_ns;
    i64::try_from(event.unix_ns).unwrap_or(i64::MAX).saturating_add(offset)
}

/// The number of a process's events that were moved, and the largest move.
#[derive(Default)]
struct Moved {
    events: usize,
    farthest_ns: i64,
}

struct Sorter<'a> {
    trace: &'a mut Trace,
    order: Vec<u32>,
    /// The index of each process's next event.
    next: Vec<usize>,
    done: Vec<bool>,
    /// Processes whose next event can be appended, because all its causes are in the order. Sorted by time.
    ready: BinaryHeap<Reverse<(i64, u32)>>,
    /// Processes whose next event has a cause that is not in the order yet, by the index of that cause.
    waiting: BTreeMap<u32, Vec<u32>>,
    /// The moves to report, by process.
    moved: BTreeMap<u32, Moved>,
    /// The receipts of each process that were detached from their sends to break a cycle.
    detached: BTreeMap<u32, FindingCount>,
}

impl<'a> Sorter<'a> {
    fn new(trace: &'a mut Trace) -> Self {
        let next = trace.processes.iter().map(|process| process.events.start).collect();
        let events = trace.events.len();
        Self {
            trace,
            order: Vec::with_capacity(events),
            next,
            done: vec![false; events],
            ready: BinaryHeap::new(),
            waiting: BTreeMap::new(),
            moved: BTreeMap::new(),
            detached: BTreeMap::new(),
        }
    }

    fn run(&mut self) {
        for process in 0..self.next.len() {
            self.schedule(process as u32);
        }
        loop {
            while let Some(Reverse((at, process))) = self.ready.pop() {
                self.append(process, at);
            }
            // The remaining processes wait for each other in a cycle.
            let Some(process) = self.earliest_waiting() else { return };
            self.break_cycle(process);
        }
    }

    /// Appends the next event of a process to the order.
    fn append(&mut self, process: u32, at: i64) {
        let index = self.next[process as usize];
        // After a cycle was broken, this event may be earlier than the events already in the order.
        let latest = self.order.last().map_or(at, |&last| self.trace.events[last as usize].at);
        self.trace.events[index].at = at.max(latest);
        self.done[index] = true;
        self.order.push(index as u32);
        self.next[process as usize] += 1;
        self.schedule(process);
        for process in self.waiting.remove(&(index as u32)).unwrap_or_default() {
            self.schedule(process);
        }
    }

    /// Marks the next event of a process as ready, or lets it wait for a missing cause.
    fn schedule(&mut self, process: u32) {
        let index = self.next[process as usize];
        if index == self.trace.processes[process as usize].events.end {
            return;
        }
        let missing = self.trace.causes(index as u32).find(|&cause| !self.done[cause as usize]);
        if let Some(missing) = missing {
            self.waiting.entry(missing).or_default().push(process);
            return;
        }
        let own =
            aligned(self.trace, &self.trace.events[index]).saturating_sub(self.trace.start_unix_ns);
        let cause_times =
            self.trace.causes(index as u32).map(|cause| self.trace.events[cause as usize].at);
        let at = cause_times.map(|at| at.saturating_add(AFTER_NS)).fold(own, i64::max);
        if at - own > MOVED_NS {
            let moved = self.moved.entry(process).or_default();
            moved.events += 1;
            moved.farthest_ns = moved.farthest_ns.max(at - own);
        }
        self.ready.push(Reverse((at, process)));
    }

    /// The waiting process whose next event is the earliest.
    fn earliest_waiting(&self) -> Option<u32> {
        let waiting = self.waiting.values().flatten();
        let time = |process: u32| self.trace.events[self.next[process as usize]].unix_ns;
        waiting.copied().min_by_key(|&process| (time(process), process))
    }

    /// Detaches the next event of a waiting process from its causes in other processes.
    fn break_cycle(&mut self, process: u32) {
        for processes in self.waiting.values_mut() {
            processes.retain(|&other| other != process);
        }
        self.waiting.retain(|_, processes| !processes.is_empty());
        let index = self.next[process as usize];
        let event = &mut self.trace.events[index];
        event.from = NO_EVENT;
        self.detached.entry(process).or_default().add(event.count);
        self.trace.inferred.remove(&(index as u32));
        self.schedule(process);
    }
}

/// Checks the recorded clocks: none may run backwards, and the clock of a receipt must include that of
/// its send.
fn verify(trace: &mut Trace) {
    let mut clocks: Vec<BTreeMap<Symbol, u64>> = vec![BTreeMap::new(); trace.processes.len()];
    let mut receipts: BTreeMap<u32, u32> = BTreeMap::new();
    for event in trace.events.iter().filter(|event| event.from != NO_EVENT) {
        *receipts.entry(event.from).or_default() += 1;
    }
    // For each send, the number of remaining receipts, and the send's clock.
    let mut in_flight: BTreeMap<u32, (u32, BTreeMap<Symbol, u64>)> = BTreeMap::new();
    let mut backwards: BTreeMap<u32, FindingCount> = BTreeMap::new();
    let mut incomplete: BTreeMap<u32, FindingCount> = BTreeMap::new();
    for &index in &trace.order {
        let event = &trace.events[index as usize];
        let clock = &mut clocks[event.process as usize];
        let mut went_backwards = false;
        for &(host, count) in &trace.changes[event.changes.clone()] {
            let previous = clock.insert(host, count);
            went_backwards |= previous.is_some_and(|previous| previous > count);
        }
        clock.insert(trace.processes[event.process as usize].symbol, event.count);
        if went_backwards {
            backwards.entry(event.process).or_default().add(event.count);
        }
        if let Some((left, sent)) = in_flight.get_mut(&event.from) {
            // A full clock ignores new hosts.
            let full = clock.len() >= CLOCK_HOSTS_MAX;
            let knows =
                |(host, count): (&Symbol, &u64)| clock.get(host).map_or(full, |own| own >= count);
            if !sent.iter().all(knows) {
                incomplete.entry(event.process).or_default().add(event.count);
            }
            *left -= 1;
            if *left == 0 {
                in_flight.remove(&event.from);
            }
        }
        if let Some(&left) = receipts.get(&index)
            && in_flight.len() < IN_FLIGHT_MAX
        {
            in_flight.insert(index, (left, clock.clone()));
        }
    }
    for (found, what) in [
        (backwards, "the vector clock goes backwards at"),
        (incomplete, "the vector clock lacks entries from the sender's clock at"),
    ] {
        for (process, events) in found {
            let text = format!(
                "{what} {} (the first is event {}); was the log edited?",
                plural(events.total, "event"),
                events.first
            );
            let host = &trace.processes[process as usize].host;
            trace.findings.push(Finding::of(FindingKind::Contradiction, host, text));
        }
    }
}

//! Compares what the readers and watchers saw with the reference history (`Truth`).

use super::history::{Event, Fault, History, Read, Revision, Seen, Watch};
use super::truth::Truth;

/// Checks a history, and returns each violation with a description.
pub(super) fn check(history: &History) -> Vec<(Fault, String)> {
    let truth = match Truth::of(history) {
        Ok(truth) => truth,
        Err(why) => return vec![(Fault::Unexplained, why)],
    };
    let mut found = Vec::new();
    for read in &history.reads {
        found.extend(check_read(&truth, read).map(|fault| (fault, format!("{read:?}"))));
    }
    for watch in &history.watches {
        let mut replay = Replay::new(&truth, watch);
        for (at, seen) in watch.seen.iter().enumerate() {
            replay.see(seen);
            for (fault, what) in replay.found.drain(..) {
                let recent = watch.seen[at.saturating_sub(4)..=at].iter().map(outline);
                let recent: Vec<_> = recent.collect();
                let watch = Watch { seen: Vec::new(), keys: watch.keys.clone(), ..*watch };
                found.push((fault, format!("{what}, at the end of {recent:?} of {watch:?}")));
            }
        }
    }
    found
}

fn outline(seen: &Seen) -> String {
    match seen {
        Seen::Events(events) => {
            let (first, last) = (events.first().map(Event::place), events.last().map(Event::place));
            format!("events from {first:?} to {last:?}")
        }
        other => format!("{other:?}"),
    }
}

fn check_read(truth: &Truth, read: &Read) -> Option<Fault> {
    let state = truth.states.get(&read.revision);
    if !state.is_some_and(|state| state.range(read.keys.clone()).eq(&read.found)) {
        Some(Fault::WrongRead)
    } else if read.revision < read.shown_since_start {
        Some(Fault::BackInTime)
    } else {
        (read.revision < read.shown).then_some(Fault::BackAfterRestart)
    }
}

/// Replays one watch against the reference history. Progress notifications do not advance the replay. If a client
/// resumes from a wrong notification, the replay therefore detects a gap or a repeated event.
struct Replay<'a> {
    truth: &'a Truth,
    watch: &'a Watch,
    /// The index in the reference history after the newest event that the watch has seen.
    next: usize,
    /// The indexes of the events before `next` that the watch has not seen.
    skipped: Vec<usize>,
    /// The revision of the newest event seen, or the revision before the watch's start.
    reached: Revision,
    /// The oldest revision that the watch still needs, from the point of view of the machine that serves it.
    needs: Revision,
    /// The revision at which the watch was last created or resumed.
    began: Revision,
    /// The highest revision that any compaction has requested so far.
    compaction: Revision,
    found: Vec<(Fault, String)>,
}

impl<'a> Replay<'a> {
    fn new(truth: &'a Truth, watch: &'a Watch) -> Self {
        Self {
            truth,
            watch,
            next: truth.events.partition_point(|event| event.revision < watch.start),
            skipped: Vec::new(),
            reached: watch.start - 1,
            needs: watch.start,
            began: watch.start,
            compaction: 0,
            found: Vec::new(),
        }
    }

    fn see(&mut self, seen: &Seen) {
        match *seen {
            Seen::Resumed(from) => (self.needs, self.began) = (from, from),
            Seen::Events(ref events) => {
                let before = self.reached;
                for event in events {
                    self.see_event(event, before);
                }
            }
            Seen::Notice(revision) => self.see_notice(revision),
            Seen::Compaction(revision) => self.compaction = revision,
            Seen::Compacted(oldest) => {
                if oldest <= self.needs || oldest > self.compaction {
                    self.found.push((Fault::NotCompacted, format!("it needs {}", self.needs)));
                }
            }
        }
    }

    /// Checks one event. `before` is the revision that earlier responses had reached.
    fn see_event(&mut self, event: &Event, before: Revision) {
        let all = &self.truth.events;
        let at = all.binary_search_by_key(&event.place(), Event::place).ok();
        let at = at.filter(|at| all[*at].record == event.record && self.watch.wants(event));
        let Some(at) = at else { return self.report(Fault::Invented, event) };
        if at < self.next {
            let is_late = self.skipped.contains(&at);
            self.skipped.retain(|skipped| *skipped != at);
            return self.report(if is_late { Fault::OutOfOrder } else { Fault::Twice }, event);
        }
        for skipped in (self.next..at).filter(|at| self.watch.wants(&all[*at])) {
            let missing = &all[skipped];
            let is_compacted = self.needs.min(missing.revision) <= self.compaction;
            self.report(if is_compacted { Fault::CompactedEvent } else { Fault::Missing }, missing);
            self.skipped.push(skipped);
        }
        if event.revision == before {
            self.report(Fault::Split, event);
        }
        if event.previous != all[at].previous.filter(|_| self.watch.wants_previous) {
            let is_compacted = event.previous.is_none() && event.revision <= self.compaction;
            let fault = if is_compacted { Fault::CompactedPrevious } else { Fault::WrongPrevious };
            // As in etcd, a watch that starts at the compacted revision gets no previous values for that revision's
            // events.
            if !is_compacted || event.revision != self.began {
                self.report(fault, event);
            }
        }
        self.next = at + 1;
        self.reached = event.revision;
        self.needs = event.revision + 1;
    }

    fn see_notice(&mut self, revision: Revision) {
        if revision < self.reached {
            self.found.push((Fault::NoticeBehind, format!("it was at {}", self.reached)));
        }
        let unsent = self.truth.events[self.next..].iter();
        let mut covered = unsent.take_while(|event| event.revision <= revision);
        if let Some(event) = covered.find(|event| self.watch.wants(event)) {
            self.report(Fault::NoticeAhead, event);
        } else if !self.truth.states.contains_key(&revision) {
            self.found.push((Fault::NoticeAhead, "there is no such revision".to_owned()));
        }
    }

    fn report(&mut self, fault: Fault, event: &Event) {
        self.found.push((fault, format!("{event:?}")));
    }
}

//! Calls from observers. Observers receive entries from the log, but only entries that the local state has applied
//! (INV-15).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_coordinator::event::Query;
use quorate_protocol::ids::{Index, NodeId};
use quorate_protocol::rpc::kv::{OBSERVERS_MAX, ObserverReport, Refused};
use quorate_protocol::rpc::source::{Follow, Followed, News, Offer, SourceRequest, SourceResponse};
use quorate_protocol::time::{Millis, Moment};

use super::applied::{BATCH_BYTES_MAX, only_applied};
use super::{CallId, Driver, Output, ReadPurpose, Response};

/// A call that waits for entries gets an empty response after this long, so that the observer learns the age of its
/// state.
const WAIT_MAX: Millis = Millis(200);

/// The shortest time between two batches for an observer that keeps up. This bounds the load that one observer causes.
const BATCH_INTERVAL_MIN: Millis = Millis(5);

/// The time for which a silent observer stays in the status.
const REPORT_LASTS: Millis = Millis(600_000);

/// The timeout for a confirmation.
const CONFIRM_TIMEOUT: Millis = Millis(2_000);

/// The maximum number of characters that are kept of each text in a report.
const TEXT_CHARS_MAX: usize = 400;

/// The observers that have checked in here.
#[derive(Debug, Default)]
pub(super) struct Observers {
    known: BTreeMap<NodeId, KnownObserver>,
    /// The confirmation calls that are pending in the coordinator's core.
    pub(super) confirming: BTreeSet<CallId>,
}

#[derive(Debug, Default)]
struct KnownObserver {
    report: ObserverReport,
    heard_at: Moment,
    /// The observer's call that is waiting for entries, and its arrival time.
    waiting: Option<(CallId, Follow, Moment)>,
    /// The observer receives no entries before this time.
    paused_until: Moment,
}

impl Observers {
    pub(super) fn reports(&self, now: Moment) -> Vec<ObserverReport> {
        let aged = |it: &KnownObserver| ObserverReport {
            heard_ago: now.since(it.heard_at),
            ..it.report.clone()
        };
        self.known.values().map(aged).collect()
    }

    fn waiting(&self) -> usize {
        self.known.values().filter(|it| it.waiting.is_some()).count()
    }
}

impl Driver {
    /// Returns the number of observer calls that are waiting for entries.
    #[must_use]
    pub fn waiting_observers(&self) -> usize {
        self.observers.waiting()
    }

    pub(super) fn take_source(&mut self, call: CallId, request: SourceRequest) {
        let response = match request {
            SourceRequest::CheckIn { report } => SourceResponse::CheckIn(self.check_in(report)),
            // The observer then reports that it has lost contact.
            SourceRequest::Follow { .. } if self.displaced().is_some() => {
                return self.out.push(Output::Forget(call));
            }
            SourceRequest::Follow { follow } => return self.follow(call, follow),
            SourceRequest::Open { observer } => SourceResponse::Open(self.open_for(observer)),
            SourceRequest::Page { observer, session, page } => {
                SourceResponse::Page(self.page_for(observer, session, page))
            }
            SourceRequest::Close { observer } => {
                self.close_for(observer);
                SourceResponse::Close(())
            }
            SourceRequest::Confirm {} => match self.displaced().or_else(|| self.redirect()) {
                Some(refused) => SourceResponse::Confirm(Err(refused)),
                None => {
                    self.observers.confirming.insert(call);
                    return self.query(call, Query::Confirm(None), self.now + CONFIRM_TIMEOUT);
                }
            },
            // The shell has already unwrapped the requests that an observer is allowed to forward.
            SourceRequest::Forward { .. } => return self.out.push(Output::Forget(call)),
        };
        self.answer(call, Response::Source(response));
    }

    fn check_in(&mut self, mut report: ObserverReport) -> Result<Box<News>, Refused> {
        if !report.observer.is_observer() {
            return Err(Refused::Invalid {
                why: format!("{} is not an observer", report.observer),
            });
        }
        let observer = report.observer;
        let known = &mut self.observers.known;
        if known.len() >= OBSERVERS_MAX && !known.contains_key(&report.observer) {
            let silent = known.iter().filter(|(_, it)| it.waiting.is_none());
            let (&oldest, _) = silent.min_by_key(|(_, it)| it.heard_at).ok_or(Refused::Busy)?;
            known.remove(&oldest);
        }
        // Remove control characters and limit the length, because these texts are printed on operators' terminals.
        if let Some(text) = &mut report.problem {
            *text = text.chars().filter(|it| !it.is_control()).take(TEXT_CHARS_MAX).collect();
        }
        // These texts become a part of commands that the operator is told to run.
        for word in report.retired.iter_mut().map(|(name, _)| name).chain([&mut report.address]) {
            let is_plain = |it: &char| it.is_ascii_alphanumeric() || "-_.:[]".contains(*it);
            *word = word
                .trim_start_matches('-')
                .chars()
                .filter(is_plain)
                .take(TEXT_CHARS_MAX)
                .collect();
        }
        let entry = known.entry(observer).or_default();
        entry.report = report;
        entry.heard_at = self.now;
        // A node without a registry keeps the report too, so that a recovery learns of the observer.
        let identity = self.node.myself().identity.filter(|_| self.node.is_registered());
        let (cluster, node) = identity.ok_or(Refused::Behind)?;
        self.keep_for(observer);
        Ok(Box::new(News {
            cluster,
            node,
            view: self.node.view().cloned(),
            nodes: self.node.nodes().clone(),
            settings: self.node.settings().clone(),
        }))
    }

    fn follow(&mut self, call: CallId, follow: Follow) {
        let Some(known) = self.observers.known.get_mut(&follow.observer) else {
            // This node has restarted since the observer checked in.
            return self.answer_follow(call, Err(Refused::Behind));
        };
        // Update the observer's revision from this call. The revision in its last report can be a second old, so a busy
        // observer would appear to lag.
        known.report.revision = follow.after.revision;
        if let Some((earlier, ..)) = known.waiting.replace((call, follow, self.now)) {
            self.answer_follow(earlier, Err(Refused::Busy));
        }
        self.answer_observer(follow.observer);
    }

    fn answer_follow(&mut self, call: CallId, answer: Result<Followed, Refused>) {
        self.answer(call, Response::Source(SourceResponse::Follow(answer)));
    }

    /// Responds to the waiting calls for which entries are available, or that have waited long enough.
    pub(super) fn answer_observers(&mut self) {
        let now = self.now;
        let known = &mut self.observers.known;
        known.retain(|_, it| it.waiting.is_some() || now < it.heard_at + REPORT_LASTS);
        let due = known.iter().filter(|(_, it)| it.waiting.is_some() && now >= it.paused_until);
        for observer in due.map(|(observer, _)| *observer).collect::<Vec<_>>() {
            self.answer_observer(observer);
        }
    }

    fn answer_observer(&mut self, observer: NodeId) {
        let Some(known) = self.observers.known.get_mut(&observer) else { return };
        let Some((call, Follow { after, bytes_max, .. }, came_at)) = known.waiting else { return };
        let log = self.node.replica().epochs();
        // Right after a snapshot transfer, the log may still contain a failed coordinator's entries.
        let Some(store) = self.store.as_ref().filter(|store| log.holds(store.applied())) else {
            known.waiting = None;
            return self.answer_follow(call, Err(Refused::Damaged));
        };
        let index = after.applied.index;
        let last = store.applied().index;
        let waited = self.now.since(came_at);
        let may_wait = waited < WAIT_MAX;
        let differs = log.id_at(index).is_some_and(|ours| ours != after.applied)
            || store.fingerprint_at(index).is_some_and(|ours| ours != after.fingerprint);
        // `None` means that the entries must be read from the log.
        let offer = if index >= last && may_wait {
            return;
        } else if index > last {
            Some(Offer::Nothing)
        } else if differs {
            Some(Offer::Differs)
        } else if !log.holds(after.applied) {
            Some(Offer::Nothing)
        } else if index == last {
            Some(Offer::Entries(Bytes::new()))
        } else if self.now < known.paused_until {
            return;
        } else {
            None
        };
        known.waiting = None;
        let age = self.node.staleness(self.now);
        let answer = Followed { offer: Offer::Nothing, source: store.position(), age, waited };
        match offer {
            Some(offer) => self.answer_follow(call, Ok(Followed { offer, ..answer })),
            None => {
                known.paused_until = self.now + BATCH_INTERVAL_MIN;
                let then = ReadPurpose::Follow { call, after: index, answer: Box::new(answer) };
                self.read_log(index, bytes_max.min(BATCH_BYTES_MAX) as usize, then);
            }
        }
    }

    /// Handles a completed log read for an observer. `batch` is `None` if the log was shortened first.
    pub(super) fn read_for_observer(
        &mut self,
        call: CallId,
        after: Index,
        mut answer: Followed,
        batch: Option<Bytes>,
    ) {
        if let Some(batch) = batch {
            answer.offer = Offer::Entries(only_applied(batch, after, &answer.source));
        }
        self.answer_follow(call, Ok(answer));
    }
}

//! Measures the pauses of writes, for the registry's record of events.
//!
//! Every node notes when it last saw the cluster work. A node that begins to serve as coordinator, or that commits again
//! after a long time, reports the time since then. A new coordinator that does not know when the pause began, for example
//! after a restart, reports only its end. No decision depends on this.

use std::collections::{BTreeMap, VecDeque};

use quorate_coordinator::members::EVICT_AFTER_SUSPECTS;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::events::{Pause, TakeoverReason};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{PauseReport, RegistryRequest};
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_protocol::view::Members;

use super::{Driver, Output};

/// A shorter pause within a view is not reported. With a long `suspect_after`, the limit is twice that setting.
const STALL_MIN: Millis = Millis(1_000);

/// An idle node knows the start of a pause only to within one heartbeat. With a longer interval, it reports a bound.
const EXACT_HEARTBEAT_MAX: Millis = Millis(200);

/// The interval at which an unanswered report is repeated.
const REPORT_INTERVAL: Millis = Millis(250);

/// The maximum number of reports that wait for the server. The oldest is dropped.
const UNREPORTED_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// When this node last saw the cluster work. `None` until it first does.
    working_at: Option<Moment>,
    /// Before this time, the node has seen too little of the cluster, because it has only just started or returned.
    /// The cluster may have been down until a moment ago, so the node cannot tell how long a pause has lasted.
    trusted_from: Moment,
    /// The last applied entry when the node last looked.
    applied: EntryId,
    /// The members that have been silent while this node lacked a majority, since `working_at`.
    absent: Members,
    /// When each member was last silent.
    silent_at: BTreeMap<NodeId, Moment>,
    /// When this node last looked, and when it last did so after a long time in which it did not run.
    looked_at: Option<Moment>,
    woke_at: Option<Moment>,
    /// The reports that the server has not answered.
    unreported: VecDeque<PauseReport>,
    next_report_at: Moment,
}

impl Pauses {
    fn has_just_woken(&self, now: Moment) -> bool {
        let is_waking = self.looked_at.is_some_and(|at| now.since(at) >= STALL_MIN);
        is_waking || self.woke_at.is_some_and(|at| now.since(at) < STALL_MIN)
    }

    /// Handles the server's answer to a report.
    pub(super) fn reported(&mut self, report: &PauseReport) {
        self.unreported.retain(|it| it != report);
        self.next_report_at = Moment::default();
    }
}

impl Driver {
    /// Notes whether the cluster works. Called on each tick, and just before a takeover.
    pub(super) fn watch_for_pauses(&mut self) {
        self.note_silences();
        let Some(view) = self.node.view() else { return };
        let claim = view.promise();
        // A coordinator that was frozen may learn of its successor before it steps down.
        let serves =
            self.coordinator.as_ref().is_some_and(|it| it.is_serving() && it.view() == view);
        let Some(at) = self.seen_working().filter(|_| serves || claim.coordinator != self.me())
        else {
            return;
        };
        let stall_min = STALL_MIN.max(self.node.settings().suspect_after_ms.times(2));
        match self.pauses.working_at {
            Some(before) if at <= before => return,
            Some(before) if at.since(before) < stall_min => {}
            Some(_) if serves => return self.commits_again(claim, false),
            _ => self.pauses.trusted_from = at + STALL_MIN,
        }
        self.pauses.working_at = Some(at);
        if self.now.since(at) < self.node.settings().heartbeat_ms.times(2) {
            self.pauses.absent = Members::default();
        }
    }

    /// Returns the last time at which the cluster is known to have worked, or `None` if entries are waiting.
    fn seen_working(&mut self) -> Option<Moment> {
        let applied = self.store.as_ref()?.applied();
        if std::mem::replace(&mut self.pauses.applied, applied) != applied {
            return self.node.complete_at();
        }
        let is_idle = applied >= self.node.replica().epochs().last();
        self.node.staleness(self.now).filter(|_| is_idle).map(|age| self.now - age)
    }

    /// Notes which members are silent, or that this node has been.
    fn note_silences(&mut self) {
        let Self { now, node, pauses, .. } = self;
        if pauses.looked_at.replace(*now).is_some_and(|at| now.since(at) >= STALL_MIN) {
            pauses.woke_at = Some(*now);
        }
        let Some(view) = node.view() else { return };
        let silent = view.members.filter(|it| node.detector().suspects(*now, it, node.settings()));
        if silent.is_empty() {
            return;
        }
        pauses.silent_at.retain(|it, _| view.members.contains(*it));
        pauses.silent_at.extend(silent.iter().map(|it| (it, *now)));
        let lacks_majority = view.members.len() - silent.len() < view.members.write_quorum();
        // To a node that has just been frozen itself, all others seem silent.
        if lacks_majority && !pauses.has_just_woken(*now) {
            pauses.absent = pauses.absent.union(&silent);
        }
    }

    /// Adds what the coordinator's core cannot see to one of its requests, for the record of events.
    pub(super) fn add_observations(&self, request: &mut RegistryRequest) {
        match request {
            RegistryRequest::ReportLive { live } => {
                live.worked_at = self.pauses.working_at.map(|at| self.time_of(at));
            }
            RegistryRequest::ProposeMembers { proposal } => {
                let settings = self.node.settings();
                let since = self.now - settings.suspect_after_ms.times(EVICT_AFTER_SUSPECTS);
                let was_heard = |node| {
                    self.pauses.silent_at.get(&node).is_none_or(|at| *at < since)
                        && !self.node.detector().suspects(self.now, node, settings)
                };
                proposal.stalled = proposal.evicted.filter(was_heard);
            }
            RegistryRequest::Resign { resignation } if self.pauses.has_just_woken(self.now) => {
                if matches!(resignation.reason, TakeoverReason::DiskStalled | TakeoverReason::Stuck)
                {
                    resignation.reason = TakeoverReason::Frozen;
                }
            }
            _ => {}
        }
    }

    /// Records that this node commits again, as the coordinator of `claim`.
    pub(super) fn commits_again(&mut self, claim: Promise, began_epoch: bool) {
        let is_bound = self.node.settings().heartbeat_ms > EXACT_HEARTBEAT_MAX;
        let ended_at = self.time_of(self.now);
        let pauses = &mut self.pauses;
        let absent = std::mem::take(&mut pauses.absent);
        let since = pauses.working_at.replace(self.now);
        let trusted_from = std::mem::take(&mut pauses.trusted_from);
        let since = since.filter(|since| *since >= trusted_from);
        let pause = since.map(|since| Pause { length: self.now.since(since), is_bound, absent });
        // The server's bound ends at the activation. It must learn when the new view began to serve.
        if pause.is_none() && !began_epoch {
            return;
        }
        if pauses.unreported.len() == UNREPORTED_MAX {
            pauses.unreported.pop_front();
        }
        pauses.unreported.push_back(PauseReport { claim, began_epoch, pause, ended_at });
    }

    /// Returns the wall-clock time of a moment that is not in the future.
    fn time_of(&self, at: Moment) -> Timestamp {
        let now = self.own_replica().time;
        Timestamp(now.0.saturating_sub(self.now.since(at).0))
    }

    /// Sends the oldest report that the server has not answered.
    pub(super) fn report_pauses(&mut self) {
        let Some(report) = self.pauses.unreported.front() else { return };
        if self.now >= self.pauses.next_report_at {
            let report = report.clone();
            self.out.push(Output::AskServer(RegistryRequest::ReportPause { report }));
            self.pauses.next_report_at = self.now + REPORT_INTERVAL;
        }
    }
}

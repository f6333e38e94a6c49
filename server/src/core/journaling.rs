//! Turns activations and reported pauses into events.
//!
//! The reason for a view is noted with the resignation or the proposal, and becomes an event at the activation. The
//! pause of writes is then only a bound, until the new coordinator reports what it has measured. If it reports only when
//! it began to serve, the bound is extended to that time.

use quorate_protocol::events::{ClusterEvent, EventKind, LeaveReason, Pause, TakeoverReason};
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::registry::PauseReport;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::view::{Members, View};

use super::Core;
use super::journal::Journal;
use super::state::{Ended, Kind};

/// A bound allows for a coordinator whose clock is this far ahead of the server's.
const CLOCK_ERROR: Millis = Millis(500);

impl Core {
    /// Sets the wall-clock time, which only the record of events uses.
    pub fn set_time(&mut self, time: Timestamp) {
        self.time = time;
    }

    /// Notes when the active coordinator last saw the cluster work.
    pub(super) fn note_working(&mut self, worked_at: Option<Timestamp>) {
        let Some(worked_at) = worked_at else { return };
        let at = Timestamp(worked_at.min(self.time).0.saturating_sub(CLOCK_ERROR.0));
        self.state.journal.working_at = self.state.journal.working_at.max(at);
        if self.time.since(worked_at) < self.state.settings.suspect_after_ms {
            self.restarted = Members::default();
        }
    }

    /// Records the events of the proposed view, which is about to become active.
    pub(super) fn record_activation(&mut self) {
        let Some(proposed) = self.state.proposed.clone() else { return };
        let view = &proposed.view;
        let kinds =
            match self.state.active.as_ref().filter(|_| !self.state.journal.known.is_empty()) {
                Some(old) => self.changes(old, view, &proposed.kind),
                None => vec![EventKind::Start {
                    coordinator: view.coordinator,
                    members: view.members.clone(),
                }],
            };
        let at = self.time;
        let registered = self.state.directory.keys().copied().collect::<Members>();
        self.restarted = Members::default();
        let journal = &mut self.change().journal;
        let mut pause = (journal.working_at != Timestamp(0)).then(|| Pause {
            length: at.since(journal.working_at),
            is_bound: true,
            absent: Members::default(),
        });
        for kind in kinds {
            let pause = pause.take();
            journal.add(ClusterEvent {
                at,
                epoch: view.epoch,
                kind,
                pause,
                times: 1,
                first_at: at,
            });
        }
        *journal = Journal {
            events: std::mem::take(&mut journal.events),
            known: journal.known.union(&view.members).filter(|node| registered.contains(node)),
            working_at: at,
            last_stall: journal.last_stall,
            ..Journal::default()
        };
    }

    /// Describes the differences between two views.
    fn changes(&self, old: &View, new: &View, kind: &Kind) -> Vec<EventKind> {
        let journal = &self.state.journal;
        let mut left = old.members.filter(|node| !new.members.contains(node));
        let mut kinds = Vec::new();
        if *kind == Kind::Elected {
            let reason = journal.resigned.unwrap_or(match self.state.ended {
                Some(Ended::Restarted) => TakeoverReason::Restarted,
                _ if journal.has_answered => TakeoverReason::OutOfContact,
                _ => TakeoverReason::Silent,
            });
            // The drained node's vote is the operator's choice.
            let votes = journal.votes.iter().filter(|(voter, _)| **voter != old.coordinator);
            let restarted = old.members.filter(|node| self.restarted.contains(node));
            kinds.push(EventKind::Takeover {
                from: old.coordinator,
                to: new.coordinator,
                reason,
                votes: votes.map(|(voter, vote)| (*voter, *vote)).collect(),
                is_full_restart: restarted == old.members,
                restarted,
            });
            if matches!(reason, TakeoverReason::Silent | TakeoverReason::Stopping) {
                left = left.without(old.coordinator);
            }
        } else if *kind == Kind::Restored {
            kinds.push(EventKind::Stall { coordinator: new.coordinator });
        }
        let leave = |node| EventKind::Leave { node, reason: self.leave_reason(node) };
        kinds.extend(left.iter().map(leave));
        let joined = new.members.filter(|node| !old.members.contains(node));
        let join = |node| EventKind::Join { node, was_member: journal.known.contains(node) };
        kinds.extend(joined.iter().map(join));
        kinds
    }

    fn leave_reason(&self, node: NodeId) -> LeaveReason {
        let directory = &self.state.directory;
        if directory.is_removed(node) {
            LeaveReason::Removed
        } else if directory.is_replaced(node) {
            LeaveReason::Replaced
        } else if directory[&node].lost_data {
            LeaveReason::LostData
        } else if self.state.journal.stalled.contains(node) {
            LeaveReason::Stalled
        } else {
            LeaveReason::Silent
        }
    }

    /// Moves the events of a view to the time at which it began to serve, and extends their bound. That can be long after the
    /// activation, if the coordinator had to replay its log.
    fn postpone_activation(&mut self, epoch: Epoch, served_at: Timestamp) {
        let is_early =
            |it: &ClusterEvent| it.epoch == epoch && served_at.since(it.at) > CLOCK_ERROR;
        if !self.state.journal.events.iter().any(is_early) {
            return;
        }
        for event in self.change().journal.events.iter_mut().filter(|it| is_early(it)) {
            if let Some(bound) = event.pause.as_mut().filter(|it| it.is_bound) {
                bound.length = Millis(bound.length.0.saturating_add(served_at.since(event.at).0));
            }
            if event.times == 1 {
                event.first_at = served_at;
            }
            event.at = served_at;
        }
    }

    /// Records a pause that a coordinator has measured, or only its end.
    pub(super) fn record_pause(&mut self, report: PauseReport) {
        let PauseReport { claim, began_epoch, pause, ended_at } = report;
        let at = ended_at.min(self.time);
        if began_epoch {
            self.postpone_activation(claim.epoch, at);
        }
        let Some(pause) = pause else { return };
        if began_epoch {
            let mut events = self.state.journal.events.iter_mut();
            let bound = events.find(|it| it.epoch == claim.epoch).and_then(|it| it.pause.as_mut());
            if let Some(bound) = bound.filter(|it| it.is_bound) {
                *bound = pause;
                // This needs no write of its own. If it is lost, the bound is still true.
                self.has_unsaved = true;
            }
            return;
        }
        let is_later = |it: &ClusterEvent| it.epoch > claim.epoch;
        // A coordinator that continues after it was deposed knows only that it has paused itself.
        let deposes =
            |it: &ClusterEvent| matches!(it.kind, EventKind::Takeover { .. }) && it.at <= at;
        let journal = &self.state.journal;
        let stall = Some((claim.epoch, pause.length));
        if journal.last_stall == stall
            || journal.events.iter().any(|it| is_later(it) && deposes(it))
        {
            return;
        }
        let journal = &mut self.change().journal;
        journal.last_stall = stall;
        // The cluster has worked at the end of this stall, so no later pause includes it.
        journal.working_at = journal.working_at.max(at);
        for later in journal.events.iter_mut().filter(|it| is_later(it) && it.at > at) {
            if let Some(bound) = later.pause.as_mut().filter(|it| it.is_bound) {
                bound.length = bound.length.min(later.at.since(at));
            }
        }
        let kind = EventKind::Stall { coordinator: claim.coordinator };
        let pause = Some(pause);
        journal.add(ClusterEvent { at, epoch: claim.epoch, kind, pause, times: 1, first_at: at });
    }
}

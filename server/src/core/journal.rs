//! The record of events. It is part of the durable state, and is written with the decisions that it describes.

use std::collections::BTreeMap;

use quorate_protocol::events::{ClusterEvent, EVENTS_MAX, EventKind, Pause, TakeoverReason};
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::view::Members;
use serde::{Deserialize, Serialize};

/// An eviction or a stall that follows an equal one within this time only raises that one's count.
const REPEATS_WITHIN: Millis = Millis(600_000);

/// An eviction with a longer pause keeps its own event.
const MERGED_PAUSE_MAX: Millis = Millis(1_000);

/// The events, and what is known about the next one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// Oldest first.
    pub(super) events: Vec<ClusterEvent>,
    /// The reason that the active coordinator gave for its resignation.
    pub(super) resigned: Option<TakeoverReason>,
    /// The votes of the election that made the proposal.
    pub(super) votes: BTreeMap<NodeId, NodeId>,
    /// Whether the active coordinator answered in that election.
    pub(super) has_answered: bool,
    /// The nodes that the proposal evicts although they send heartbeats.
    pub(super) stalled: Members,
    /// The registered nodes that have ever been members.
    pub(super) known: Members,
    /// A time at which the cluster worked. It rises in memory, and is written with the next change.
    pub(super) working_at: Timestamp,
    /// The epoch and the length of the last stall, by which a repeated report is recognized.
    pub(super) last_stall: Option<(Epoch, Millis)>,
}

impl Journal {
    pub(super) fn note_resignation(&mut self, reason: TakeoverReason) {
        self.resigned.get_or_insert(reason);
    }

    pub(super) fn note_election(&mut self, votes: &BTreeMap<NodeId, NodeId>, has_answered: bool) {
        self.has_answered = has_answered;
        self.votes.extend(votes);
    }

    pub(super) fn note_stalled(&mut self, stalled: Members) {
        self.stalled = stalled;
    }

    /// Adds an event after those of its own and of earlier epochs.
    pub(super) fn add(&mut self, mut event: ClusterEvent) {
        if let Some(earlier) = self.take_repeated(&event) {
            event.times = earlier.times.saturating_add(1);
            event.first_at = earlier.first_at;
            if matches!(event.kind, EventKind::Stall { .. }) {
                event.pause =
                    event.pause.into_iter().chain(earlier.pause).max_by_key(|it| it.length);
            }
        }
        self.events.insert(self.events.partition_point(|it| it.epoch <= event.epoch), event);
        if self.events.len() > EVENTS_MAX {
            self.events.remove(0);
        }
    }

    /// Removes the recent event that `event` repeats and, for an eviction, the return that followed it.
    fn take_repeated(&mut self, event: &ClusterEvent) -> Option<ClusterEvent> {
        let is_recent = |it: &&ClusterEvent| {
            let is_takeover = matches!(it.kind, EventKind::Takeover { .. });
            !is_takeover && event.at.since(it.at) < REPEATS_WITHIN
        };
        let recent = self.events.len() - self.events.iter().rev().take_while(is_recent).count();
        let at = recent + self.events[recent..].iter().rposition(|it| it.kind == event.kind)?;
        let pause_of = |it: &ClusterEvent| it.pause.clone().filter(|it| !it.is_bound);
        match (&event.kind, pause_of(&self.events[at])) {
            (EventKind::Leave { .. }, Some(pause)) if pause.length > MERGED_PAUSE_MAX => None,
            (EventKind::Leave { node, .. }, _) => {
                let back = EventKind::Join { node: *node, was_member: true };
                self.events.extract_if(at.., |it| it.kind == back).for_each(drop);
                Some(self.events.remove(at))
            }
            // An outage, or a much longer stall, must not disappear among others.
            (EventKind::Stall { .. }, Some(earlier)) => {
                let is_alike = |it: Pause| {
                    let longer = it.length.max(earlier.length);
                    it.absent.is_empty() && longer <= it.length.min(earlier.length).times(2)
                };
                let is_repeated =
                    earlier.absent.is_empty() && pause_of(event).is_some_and(is_alike);
                is_repeated.then(|| self.events.remove(at))
            }
            _ => None,
        }
    }
}

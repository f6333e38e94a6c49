//! The router's agenda: the offline sessions whose will or expiry is pending, in the order in which it handles them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::time::Timestamp;

use super::records::SessionId;
use super::work::{FairQueue, ITEM_NS, Work};

#[derive(Debug, Default)]
pub(crate) struct Agenda {
    /// The time at which each session is due. `by_time` holds the same entries, ordered by time.
    due: BTreeMap<SessionId, Timestamp>,
    by_time: BTreeSet<(Timestamp, SessionId)>,
    /// The sessions whose time has come.
    ready: FairQueue<SessionId>,
}

impl Agenda {
    /// Sets the time at which a session is due. This does not remove a session whose earlier time has already come.
    pub(crate) fn schedule(&mut self, id: &SessionId, at: Option<Timestamp>) {
        if let Some(before) = self.due.remove(id) {
            self.by_time.remove(&(before, id.clone()));
        }
        if let Some(at) = at {
            self.due.insert(id.clone(), at);
            self.by_time.insert((at, id.clone()));
        }
    }

    /// Returns the time at which [`pop`](Self::pop) next returns a session.
    pub(crate) fn next_at(&self) -> Option<Timestamp> {
        if self.ready.is_empty() {
            self.by_time.first().map(|(at, _)| *at)
        } else {
            Some(Timestamp(0))
        }
    }

    pub(crate) fn pop(&mut self, now: Timestamp, work: &Work) -> Option<SessionId> {
        while let Some((_, id)) = self.by_time.first().filter(|(at, _)| *at <= now).cloned() {
            self.schedule(&id, None);
            self.ready.push(id.owner(), &id);
            work.spend(ITEM_NS);
            if work.is_turn_over() {
                break;
            }
        }
        self.ready.pop()
    }
}

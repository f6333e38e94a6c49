//! One simulated shard: a whole cluster of real servers and nodes, and the state that its committed entries produce.

use std::collections::{BTreeMap, VecDeque};

use futures::channel::oneshot;
use quorate_coordinator::Core as Coordinator;
use quorate_node::driver::Driver;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::ClusterId;
use quorate_store::{ApplyResult, Store};

use super::check::Before;
use crate::check::history::apply;
use crate::message::{CallId, OutsideOutcome, OutsideRequest};
use crate::quotas;
use crate::world::World as Machines;

pub(super) struct Cluster {
    pub(super) machines: Machines,
    /// The state after the newest entry that any node has applied. Only the checkers and the operator read it. It
    /// exists even while all nodes are down.
    pub(super) store: Store,
    pub(super) condition: Condition,
    /// Whether the cluster has ever been a shard.
    pub(super) has_joined: bool,
    /// The number of the history that `store` belongs to, and of its entries that [`follow`](Self::follow) has returned.
    followed: (usize, usize),
    /// The uncommitted entries that a recovery has kept, while `follow` returns them.
    tail: Option<VecDeque<Entry>>,
    /// The callers that wait for a process of this cluster.
    callers: BTreeMap<CallId, oneshot::Sender<OutsideOutcome>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Intact,
    /// This cluster has lost data, and no successor has accepted requests yet.
    Lost(ClusterId),
    /// The machines are permanently lost.
    Gone,
}

/// A change of a shard's state.
pub(super) enum Followed {
    Entry(Box<Committed>),
    /// A recovery has made the state after this entry the first state of a new cluster.
    Recovered(EntryId),
}

/// An entry that a node or a recovery has applied for the first time.
pub(super) struct Committed {
    pub(super) entry: Entry,
    pub(super) result: ApplyResult,
    pub(super) before: Before,
}

impl Cluster {
    pub(super) fn new(machines: Machines) -> Self {
        let store = machines.checks.applied.current().state_after(0);
        let condition = Condition::Intact;
        Self {
            machines,
            store,
            condition,
            has_joined: false,
            followed: (0, 0),
            tail: None,
            callers: BTreeMap::new(),
        }
    }

    pub(super) fn call(
        &mut self,
        to: &str,
        request: OutsideRequest,
    ) -> oneshot::Receiver<OutsideOutcome> {
        let (sender, receiver) = oneshot::channel();
        self.callers.insert(self.machines.call_from_outside(to, request), sender);
        receiver
    }

    /// Wakes the callers whose calls have ended.
    pub(super) fn wake_callers(&mut self) {
        for (call, outcome) in self.machines.take_outside_outcomes() {
            let caller = self.callers.remove(&call).expect("a call ends once");
            drop(caller.send(outcome));
        }
    }

    /// Makes the next change to `store`. Returns `None` if the machines have made no further one.
    pub(super) fn follow(&mut self) -> Option<Followed> {
        let histories = &self.machines.checks.applied.histories;
        let (number, entries) = self.followed;
        if let Some(entry) = histories[number].entries.get(entries) {
            self.followed.1 += 1;
            return Some(self.apply(entry.clone()));
        }
        let next = histories.get(number + 1)?;
        let tail = self.tail.get_or_insert_with(|| {
            let fork = next.fork.as_ref();
            self.store =
                fork.map_or_else(Store::new, |it| histories[it.parent].state_after(it.common));
            fork.map(|it| it.tail.clone().into()).unwrap_or_default()
        });
        if let Some(entry) = tail.pop_front() {
            return Some(self.apply(entry));
        }
        self.tail = None;
        self.followed = (number + 1, 0);
        let source = std::mem::replace(&mut self.store, next.state_after(0));
        Some(Followed::Recovered(source.applied()))
    }

    /// Panics if the entry violates a quota.
    fn apply(&mut self, entry: Entry) -> Followed {
        let before = Before {
            applied: self.store.applied(),
            revision: self.store.revision(),
            oldest: self.store.oldest(),
            is_shard: self.store.shard_id().is_some(),
        };
        let usage = self.store.quotas();
        let result = apply(&mut self.store, entry.clone());
        assert_eq!(quotas::check(&usage, (&entry.command, &result), &self.store), Ok(()));
        self.has_joined |= self.store.shard_id().is_some();
        Followed::Entry(Box::new(Committed { entry, result, before }))
    }

    /// Returns whether a successor accepts requests after data was lost.
    pub(super) fn has_reopened(&self) -> bool {
        let is_replaced =
            matches!(self.condition, Condition::Lost(old) if old != self.machines.plan.cluster);
        is_replaced
            && self.machines.drivers().filter_map(Driver::coordinator).any(Coordinator::is_serving)
    }

    /// Returns whether `store` decides which requests the cluster serves, and is not suspended.
    pub(super) fn is_available(&self) -> bool {
        self.condition == Condition::Intact && !self.store.is_suspended()
    }

    /// Returns whether every node has applied this entry.
    pub(super) fn is_on_all_nodes(&self, entry_id: EntryId) -> bool {
        let stores = self.machines.drivers().filter_map(Driver::store);
        let current = stores.filter(|store| store.applied() >= entry_id);
        current.count() == self.machines.hosts.len()
    }
}

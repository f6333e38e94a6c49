//! One simulated shard: a whole cluster of real servers and nodes, and the state that its committed entries produce.

use std::collections::BTreeMap;

use futures::channel::oneshot;
use quorate_node::driver::Driver;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Epoch;
use quorate_store::{ApplyResult, Store};

use super::check::Before;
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
    /// The number of entries that [`follow`](Self::follow) has returned.
    followed: usize,
    /// The callers that wait for a process of this cluster.
    callers: BTreeMap<CallId, oneshot::Sender<OutsideOutcome>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The cluster has lost no data since this epoch.
    Intact { since: Epoch },
    /// The cluster has lost data, and no coordinator of an epoch after this one has accepted requests yet.
    Lost { after: Epoch },
    /// The machines are permanently lost.
    Gone,
}

/// An entry that a node has applied for the first time.
pub(super) struct Committed {
    pub(super) entry: Entry,
    pub(super) result: ApplyResult,
    pub(super) before: Before,
}

impl Cluster {
    pub(super) fn new(machines: Machines) -> Self {
        let store = Store::with_limits(machines.plan.session_limits);
        let condition = Condition::Intact { since: Epoch(0) };
        Self {
            machines,
            store,
            condition,
            has_joined: false,
            followed: 0,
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

    /// Applies the next entry to `store`. Returns `None` if no node has applied a further entry.
    ///
    /// # Panics
    /// Panics if the entry violates a quota.
    pub(super) fn follow(&mut self) -> Option<Committed> {
        let applied = &self.machines.checks.applied;
        let (prev, entry) = applied.nth(self.followed)?;
        self.followed += 1;
        if *prev != self.store.applied() {
            // The cluster has lost the entries after `prev`.
            self.store = Store::with_limits(self.machines.plan.session_limits);
            for kept in applied.back_from(*prev).collect::<Vec<_>>().into_iter().rev() {
                apply(&mut self.store, kept.clone());
            }
        }
        let before = Before {
            applied: *prev,
            revision: self.store.revision(),
            oldest: self.store.oldest(),
            is_shard: self.store.shard_id().is_some(),
        };
        let usage = self.store.quotas();
        let result = apply(&mut self.store, entry.clone());
        assert_eq!(quotas::check(&usage, (&entry.command, &result), &self.store), Ok(()));
        self.has_joined |= self.store.shard_id().is_some();
        Some(Committed { entry: entry.clone(), result, before })
    }

    /// Returns the epoch of a coordinator that accepts requests again after data was lost.
    pub(super) fn reopened_in(&self) -> Option<Epoch> {
        let Condition::Lost { after } = self.condition else { return None };
        let serving =
            self.machines.drivers().filter_map(Driver::coordinator).filter(|it| it.is_serving());
        serving.map(|coordinator| coordinator.view().epoch).find(|epoch| *epoch > after)
    }

    /// Returns whether `store` decides which requests the cluster serves, and is not suspended.
    pub(super) fn is_available(&self) -> bool {
        matches!(self.condition, Condition::Intact { .. }) && !self.store.is_suspended()
    }

    /// Returns whether every node has applied this entry.
    pub(super) fn is_on_all_nodes(&self, entry_id: EntryId) -> bool {
        let stores = self.machines.drivers().filter_map(Driver::store);
        let current = stores.filter(|store| store.applied() >= entry_id);
        current.count() == self.machines.hosts.len()
    }
}

fn apply(store: &mut Store, entry: Entry) -> ApplyResult {
    let mut result = store.apply(entry);
    loop {
        match result {
            Some(result) => return result,
            None => result = store.apply_more(),
        }
    }
}

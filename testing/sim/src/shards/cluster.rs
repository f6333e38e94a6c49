//! One simulated shard: a whole cluster of real servers and nodes, and the state that its committed entries produce.

use std::collections::BTreeMap;

use futures::channel::oneshot;
use quorate_node::driver::Driver;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_store::{ApplyResult, Store};

use crate::message::{CallId, OutsideOutcome, OutsideRequest};
use crate::quotas;
use crate::world::World as Machines;

pub(super) struct Cluster {
    pub(super) machines: Machines,
    /// The state after the newest entry that any node has applied. Only the checkers and the operator read it. It
    /// exists even while all nodes are down.
    pub(super) store: Store,
    /// The number of entries that [`follow`](Self::follow) has returned.
    followed: usize,
    /// The callers that wait for a process of this cluster.
    callers: BTreeMap<CallId, oneshot::Sender<OutsideOutcome>>,
}

/// An entry that a node has applied for the first time.
pub(super) struct Committed {
    pub(super) entry: Entry,
    pub(super) result: ApplyResult,
    /// The shard's revision before the entry.
    pub(super) before: Revision,
}

impl Cluster {
    pub(super) fn new(machines: Machines) -> Self {
        let store = Store::with_limits(machines.plan.session_limits);
        Self { machines, store, followed: 0, callers: BTreeMap::new() }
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
        let (_, entry) = self.machines.checks.applied.nth(self.followed)?;
        self.followed += 1;
        let before = self.store.revision();
        let usage = self.store.quotas();
        let result = apply(&mut self.store, entry.clone());
        assert_eq!(quotas::check(&usage, (&entry.command, &result), &self.store), Ok(()));
        Some(Committed { entry: entry.clone(), result, before })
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

//! Checks that a key's TTL ends neither early nor late.
//!
//! No TTL may end before its time has passed since the first node applied its write. That check needs monotonic clocks
//! with the same rate, and ignores wall clocks. A coordinator must have begun to end a TTL one second after its time has
//! passed since that process first held it, whichever node was the coordinator then.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::driver::Driver;
use quorate_protocol::command::Command;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

use super::FirstViolation;

const LATE: Millis = Millis(1_000);

/// More TTLs than this may end late, because they end in batches.
const FEW: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Ttls {
    pub(super) wrong: FirstViolation,
    /// The time at which each write with a TTL was first applied.
    written_at: BTreeMap<Index, Moment>,
    pub(super) expired: u64,
}

impl Ttls {
    /// Records that an entry is about to be applied for the first time.
    pub(super) fn applies(&mut self, store: &Store, entry: &Entry, now: Moment) {
        if entry.command.txn().is_some_and(|txn| txn.footprints().any(|it| it.ttl.is_some())) {
            self.written_at.insert(entry.id.index, now);
        }
        if let Command::Revoke { lease: id, granted_at: Some(_), .. } = entry.command
            && let Some(lease) = store.lease(id).filter(|lease| lease.is_ttl())
// Only a recovery has applied the writes that were not committed.
&& let Some(written_at) = self.written_at.get(&lease.granted_at)
        {
            let deadline = *written_at + lease.ttl;
            self.wrong.unless(now >= deadline, || format!("{id} ends at {now}, before {deadline}"));
            self.expired += 1;
        }
    }
}

/// The TTLs that one process holds, each with its deadline by the clock of that process.
#[derive(Debug, Default)]
pub(crate) struct HeldTtls {
    deadlines: BTreeMap<LeaseId, Moment>,
    /// The state's last entry when `deadlines` was updated.
    applied: Option<EntryId>,
    ending: BTreeSet<LeaseId>,
}

impl HeldTtls {
    /// Call this after each input.
    pub(crate) fn update(&mut self, driver: &Driver, now: Moment) {
        let Some(store) = driver.store() else { return *self = Self::default() };
        if self.applied.replace(store.applied()) == Some(store.applied()) {
            return;
        }
        self.deadlines.retain(|id, _| store.lease(*id).is_some());
        for (id, lease) in store.leases().filter(|(_, lease)| lease.is_ttl()) {
            self.deadlines.entry(id).or_insert(now + lease.ttl);
        }
    }

    pub(crate) fn count_new_expiries(&mut self, driver: &Driver) -> u64 {
        let Some(coordinator) = driver.coordinator().filter(|it| it.is_serving()) else {
            self.ending.clear();
            return 0;
        };
        let before = self.ending.len();
        self.ending
            .extend(self.deadlines.keys().filter(|id| coordinator.expiry_of(**id).is_some()));
        (self.ending.len() - before) as u64
    }

    /// Call this after each tick, also one that the node has left out.
    pub(crate) fn check(&self, driver: &Driver, now: Moment, ttls: &mut Ttls) {
        let Some(coordinator) = driver.coordinator().filter(|it| it.is_serving()) else { return };
        if self.deadlines.len() > FEW {
            return;
        }
        for (id, deadline) in self.deadlines.iter().filter(|(_, deadline)| now > **deadline + LATE)
        {
            let is_ending = coordinator.expiry_of(*id).is_some();
            ttls.wrong.unless(is_ending, || format!("{id} lives at {now}, long after {deadline}"));
        }
    }
}

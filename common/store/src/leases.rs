//! Leases, their owners, and the keys that are attached to them.
//!
//! A client grants a lease and renews it, and the coordinator tracks its time. A key's *TTL* is a lease too, but the write
//! itself grants it, nobody can renew it, and it ends when its key leaves it. Its deadline therefore never changes, and
//! every node tracks it from the moment when that node applied the write. The deadlines differ from node to node. They
//! affect no command's result: only the coordinator acts on them, by ordering a `Revoke`.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use quorate_protocol::access::Name;
use quorate_protocol::command::{Answer, CommandError, LEASES_OF_USER_MAX, Range};
use quorate_protocol::ids::{ClientId, Index, LeaseId};
use quorate_protocol::record::Key;
use quorate_protocol::time::{Millis, Moment};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::Store;
use crate::record::Record;
use crate::records::LEASE_BYTES;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The entry that granted the lease. A lease id may be granted again after its lease has expired or been revoked.
    pub granted_at: Index,
    /// The time that the lease stays valid without a keepalive. The coordinator tracks the time.
    pub ttl: Millis,
    /// The user who owns the lease. `None` if it was granted while access control was off, in which case every user may
    /// renew it.
    pub owner: Option<Name>,
    /// The lease belongs to the shard that owns this key. Without a key, the lease stays in this shard.
    pub key: Option<Key>,
    /// For the TTL of a key, the time at which it ends.
    pub(crate) deadline: Option<LeaseTime>,
    /// The attached keys. Snapshots omit them, because each record contains its lease id.
    #[serde(skip)]
    pub keys: BTreeSet<Key>,
}

/// Microseconds on a clock that starts when the store is created or loaded. A deadline in a snapshot is therefore the
/// remaining time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct LeaseTime(u64);

/// All leases. `owned` indexes the leases that have an owner, and never contains an empty set. `by_key` indexes the
/// leases that have a key, and `by_deadline` the TTLs. A TTL is not in `owned`: it is limited like the key that it
/// belongs to.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<LeaseId, Lease>,
    owned: BTreeMap<Name, Owned>,
    by_key: BTreeSet<(Key, LeaseId)>,
    by_deadline: BTreeSet<(LeaseTime, LeaseId)>,
    /// The leases that are not TTLs.
    renewable: BTreeSet<LeaseId>,
    /// The TTLs that have lost their key during the current entry. A failing transaction gives the key back.
    left: Vec<LeaseId>,
    /// The monotonic time at which the clock of the deadlines was zero, once the process has reported the time.
    started_at: Option<Moment>,
    clock: LeaseTime,
    bytes: usize,
}

/// The leases of one user.
#[derive(Debug, Default)]
struct Owned {
    ids: BTreeSet<LeaseId>,
    bytes: usize,
}

impl Lease {
    /// Creates a lease without keys, which its holder must renew.
    pub(crate) fn new(
        granted_at: Index,
        ttl: Millis,
        owner: Option<Name>,
        key: Option<Key>,
    ) -> Self {
        Self { granted_at, ttl, owner, key, deadline: None, keys: BTreeSet::new() }
    }

    /// Returns whether this lease is the TTL of one key.
    #[must_use]
    pub fn is_ttl(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns a copy without the deadline, which differs from node to node.
    #[must_use]
    pub fn replicated(&self) -> Self {
        Self { deadline: self.deadline.map(|_| LeaseTime::default()), ..self.clone() }
    }

    /// Returns the user whose limits on leases this lease counts towards.
    fn account(&self) -> Option<&Name> {
        self.owner.as_ref().filter(|_| !self.is_ttl())
    }

    /// The size without the attached keys, which count as records.
    fn bytes(&self) -> usize {
        LEASE_BYTES + self.key.as_ref().map_or(0, Key::len)
    }
}

impl Leases {
    pub(crate) fn grant(&mut self, id: LeaseId, lease: Lease) -> Answer {
        if id == LeaseId::NONE || self.all.contains_key(&id) {
            return Answer::Failed(CommandError::LeaseExists { lease: id });
        }
        let limited = lease.owner.as_ref().filter(|owner| !owner.is_root());
        if limited
            .and_then(|owner| self.owned.get(owner))
            .is_some_and(|it| it.ids.len() >= LEASES_OF_USER_MAX)
        {
            return Answer::Failed(CommandError::TooManyLeases);
        }
        self.adopt(id, lease);
        Answer::Done
    }

    /// Adds a lease that was granted earlier or by another shard. The per-user lease limit is not checked. Does nothing
    /// if the id is already in use.
    pub(crate) fn adopt(&mut self, id: LeaseId, lease: Lease) {
        if id == LeaseId::NONE || self.all.contains_key(&id) {
            return;
        }
        if let Some(owner) = lease.account() {
            let owned = self.owned.entry(owner.clone()).or_default();
            owned.ids.insert(id);
            owned.bytes += lease.bytes();
        }
        self.by_key.extend(lease.key.clone().map(|key| (key, id)));
        self.by_deadline.extend(lease.deadline.map(|deadline| (deadline, id)));
        self.renewable.extend((!lease.is_ttl()).then_some(id));
        self.bytes += lease.bytes();
        self.all.insert(id, lease);
    }

    /// Adds a lease as the TTL of its key. The time starts now.
    pub(crate) fn adopt_ttl(&mut self, id: LeaseId, lease: Lease) {
        self.adopt(
            id,
            Lease { deadline: Some(LeaseTime((Moment(self.clock.0) + lease.ttl).0)), ..lease },
        );
    }

    /// Removes the TTLs whose key has left them. Called at the end of each entry.
    pub(crate) fn remove_unused_ttls(&mut self) {
        for id in std::mem::take(&mut self.left) {
            if self.all.get(&id).is_some_and(|lease| lease.keys.is_empty()) {
                self.remove(id);
            }
        }
    }

    /// Copies all leases for a snapshot, without their keys.
    pub(crate) fn to_saved(&self) -> Vec<(LeaseId, Lease)> {
        let saved = |lease: &Lease| Lease {
            deadline: lease.deadline.map(|at| LeaseTime(at.0.saturating_sub(self.clock.0))),
            ..Lease::new(lease.granted_at, lease.ttl, lease.owner.clone(), lease.key.clone())
        };
        self.iter().map(|(id, lease)| (id, saved(lease))).collect()
    }

    pub(crate) fn remove(&mut self, id: LeaseId) {
        let Some(lease) = self.all.remove(&id) else { return };
        self.bytes -= lease.bytes();
        if let Some(deadline) = lease.deadline {
            self.by_deadline.remove(&(deadline, id));
        } else {
            self.renewable.remove(&id);
        }
        if let Some(key) = &lease.key {
            self.by_key.remove(&(key.clone(), id));
        }
        let Some(owner) = lease.account() else { return };
        let owned = self.owned.get_mut(owner).expect("each owner has a set");
        owned.ids.remove(&id);
        owned.bytes -= lease.bytes();
        if owned.ids.is_empty() {
            assert_eq!(owned.bytes, 0, "an owner without leases is charged nothing");
            self.owned.remove(owner);
        }
    }

    pub(crate) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.all.get(&id)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (LeaseId, &Lease)> {
        self.all.iter().map(|(id, lease)| (*id, lease))
    }

    /// Returns the leases whose [`key`](Lease::key) is in a range, in the order of these keys.
    pub(crate) fn located_in<'a>(
        &'a self,
        range: &'a Range,
    ) -> impl Iterator<Item = (&'a Key, LeaseId)> {
        let from_first = self.by_key.range((range.first().clone(), LeaseId::NONE)..);
        from_first.take_while(|(key, _)| range.contains(key)).map(|(key, id)| (key, *id))
    }

    pub(crate) fn owned_by(
        &self,
        owner: &Name,
    ) -> impl Iterator<Item = (LeaseId, &Lease)> + use<'_> {
        self.owned.get(owner).into_iter().flat_map(|it| &it.ids).map(|id| (*id, &self.all[id]))
    }

    /// Detaches a key from the lease of its old record, and attaches it to the lease of its new record.
    pub(crate) fn attach(&mut self, key: &Key, before: Option<&Record>, after: Option<&Record>) {
        let [before, after] = [before, after].map(|it| it.map_or(LeaseId::NONE, Record::lease));
        if before == after {
            return;
        }
        if let Some(lease) = self.all.get_mut(&before) {
            lease.keys.remove(key);
            self.left.extend(lease.is_ttl().then_some(before));
        }
        if let Some(lease) = self.all.get_mut(&after) {
            lease.keys.insert(key.clone());
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn bytes_of(&self, owner: &Name) -> usize {
        self.owned.get(owner).map_or(0, |owned| owned.bytes)
    }
}

impl Store {
    /// Reports the monotonic time of this process. Call it before applying entries and before taking a snapshot. A TTL
    /// starts at the reported time, which must therefore be later than the arrival of its entry.
    pub fn set_time(&mut self, now: Moment) {
        let started_at = *self.leases.started_at.get_or_insert(now);
        self.leases.clock = self.leases.clock.max(LeaseTime(now.0.saturating_sub(started_at.0)));
    }

    /// Returns the monotonic time at which a key's TTL ends. Returns `None` for any other lease.
    #[must_use]
    pub fn ttl_deadline(&self, lease: LeaseId) -> Option<Moment> {
        let deadline = self.leases.get(lease)?.deadline?;
        Some(Moment(deadline.0.saturating_add(self.leases.started_at?.0)))
    }

    /// Returns the leases that are not TTLs, starting at `first`.
    pub fn renewable_leases(&self, first: LeaseId) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.renewable.range(first..).map(|id| (*id, &self.leases.all[id]))
    }

    /// Returns all TTLs, earliest first, each with the monotonic time of its end.
    pub fn ttls(&self) -> impl Iterator<Item = (Moment, LeaseId)> {
        self.ttls_from((Moment(0), LeaseId::NONE))
    }

    /// Like [`ttls`](Self::ttls), but starts at this position.
    pub fn ttls_from(
        &self,
        (from, id): (Moment, LeaseId),
    ) -> impl Iterator<Item = (Moment, LeaseId)> {
        self.leases.started_at.into_iter().flat_map(move |start| {
            let first = (LeaseTime(from.0.saturating_sub(start.0)), id);
            let later = self.leases.by_deadline.range(first..);
            later.map(move |(deadline, id)| (Moment(deadline.0.saturating_add(start.0)), *id))
        })
    }

    /// Returns an unused id for the TTL that an entry gives to a key. The key makes it differ from the ids of other
    /// shards. The writer's random id is the secret of the hash. Other users could otherwise compute the id, and ask for
    /// that lease to find out whether the key exists.
    pub(crate) fn new_ttl_id(&self, key: &Key, entry: Index, writer: Option<ClientId>) -> LeaseId {
        let secret = writer.map_or(0, |client| client.0);
        let mut hasher = SipHasher13::new_with_key(&secret.to_le_bytes());
        hasher.write(key.as_bytes());
        loop {
            hasher.write(&entry.0.to_le_bytes());
            // The highest bit is zero, for languages with signed integers only.
            let id = LeaseId(hasher.finish() >> 1);
            if id != LeaseId::NONE && self.leases.get(id).is_none() && !self.is_reserved(id) {
                return id;
            }
        }
    }
}

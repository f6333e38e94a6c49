//! Leases, their owners, and the keys that are attached to them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::Name;
use quorate_protocol::command::{Answer, CommandError, LEASES_OF_USER_MAX, Range};
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::record::Key;
use quorate_protocol::time::Millis;
use serde::{Deserialize, Serialize};

use crate::record::Record;

/// The approximate memory use of a lease, in the store and in the coordinator together.
const LEASE_BYTES: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The entry that granted the lease. A lease id may be granted again after its lease has expired or been revoked.
    pub granted_at: Index,
    /// The time that the lease stays valid without a keepalive. The coordinator tracks the time.
    pub ttl: Millis,
    /// The user who owns the lease. `None` if it was granted while access control was off, in which case every user may
    /// use it.
    pub owner: Option<Name>,
    /// The lease belongs to the shard that owns this key. Without a key, the lease stays in this shard.
    pub key: Option<Key>,
    /// The attached keys. Snapshots omit them, because each record contains its lease id.
    #[serde(skip)]
    pub keys: BTreeSet<Key>,
}

/// All leases. `owned` indexes the leases that have an owner, and never contains an empty set. `by_key` indexes the
/// leases that have a key.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    all: BTreeMap<LeaseId, Lease>,
    owned: BTreeMap<Name, Owned>,
    by_key: BTreeSet<(Key, LeaseId)>,
    bytes: usize,
}

/// The leases of one user.
#[derive(Debug, Default)]
struct Owned {
    ids: BTreeSet<LeaseId>,
    bytes: usize,
}

impl Lease {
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
        if let Some(owner) = &lease.owner {
            let owned = self.owned.entry(owner.clone()).or_default();
            owned.ids.insert(id);
            owned.bytes += lease.bytes();
        }
        self.by_key.extend(lease.key.clone().map(|key| (key, id)));
        self.bytes += lease.bytes();
        self.all.insert(id, lease);
    }

    pub(crate) fn remove(&mut self, id: LeaseId) {
        let Some(lease) = self.all.remove(&id) else { return };
        self.bytes -= lease.bytes();
        if let Some(key) = &lease.key {
            self.by_key.remove(&(key.clone(), id));
        }
        let Some(owner) = &lease.owner else { return };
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
        let [before, after] =
            [before, after].map(|it| it.map_or(LeaseId::NONE, |it| it.metadata().lease));
        if before == after {
            return;
        }
        if let Some(lease) = self.all.get_mut(&before) {
            lease.keys.remove(key);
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

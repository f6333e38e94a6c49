//! Expires leases. Every node stores the leases, but only the coordinator tracks the time of those that are renewed.
//!
//! A new coordinator resets every lease to its full TTL, because it does not know which keepalives its predecessor
//! confirmed. A membership change does not reset leases. A lease holder measures time from when it *sent* its last
//! keepalive, so it never considers a lease valid for longer than the coordinator does.
//!
//! A key's TTL is never renewed, so each node's store knows its deadline, and a failover does not reset it. It appears
//! here only once it has expired.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{Command, CommandError};
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::rpc::kv::KeepAliveReply;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

const REVOKE_AGAIN_AFTER: Millis = Millis(20);

#[derive(Clone, Copy, Debug)]
struct Lease {
    granted_at: Index,
    ttl: Millis,
    expires: Moment,
    /// The lease's `Revoke` has been issued, so the lease can no longer be renewed.
    is_ending: bool,
}

/// The leases, by id and by expiry.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    known: BTreeMap<LeaseId, Lease>,
    by_expiry: BTreeSet<(Moment, LeaseId)>,
    /// The TTLs that ended before this time have been taken from the store.
    ttls_taken_until: Moment,
}

impl Leases {
    /// Updates a lease from the local state, after an entry that may have granted or revoked it.
    pub(super) fn learn(&mut self, now: Moment, id: LeaseId, store: Option<&Store>) {
        let state = store.and_then(|store| store.lease(id));
        let is_ttl = state.is_some_and(quorate_store::Lease::is_ttl);
        let state = state.map(|lease| (lease.granted_at, lease.ttl));
        let known = self.known.get(&id).copied();
        if known.map(|lease| lease.granted_at) == state.map(|(granted_at, _)| granted_at) {
            if let Some(lease) = self.known.get_mut(&id).filter(|lease| lease.is_ending) {
                // The `Revoke` was blocked by the lock of a cross-shard transaction. Retry shortly.
                self.by_expiry.remove(&(lease.expires, id));
                lease.expires = now + REVOKE_AGAIN_AFTER;
                self.by_expiry.insert((lease.expires, id));
            }
            return;
        }
        if let Some(lease) = known {
            self.by_expiry.remove(&(lease.expires, id));
            self.known.remove(&id);
        }
        if let Some((granted_at, ttl)) = state.filter(|_| !is_ttl) {
            let expires = now + ttl;
            self.known.insert(id, Lease { granted_at, ttl, expires, is_ending: false });
            self.by_expiry.insert((expires, id));
        }
    }

    /// Returns the remaining time of a lease. `renew` first resets the lease to its full TTL.
    pub(super) fn keep_alive(
        &mut self,
        now: Moment,
        id: LeaseId,
        renew: bool,
        store: &Store,
    ) -> KeepAliveReply {
        let expires = match (store.ttl_deadline(id), self.known.get_mut(&id)) {
            (Some(_), _) if renew => {
                return KeepAliveReply::Failed(CommandError::LeaseIsTtl { lease: id });
            }
            (Some(deadline), None) => deadline,
            _ if renew && store.is_inherited(id) => return KeepAliveReply::Gone,
            (_, Some(lease)) if !lease.is_ending => {
                if renew {
                    self.by_expiry.remove(&(lease.expires, id));
                    lease.expires = now + lease.ttl;
                    self.by_expiry.insert((lease.expires, id));
                }
                lease.expires
            }
            _ => return KeepAliveReply::Gone,
        };
        KeepAliveReply::Alive { ttl: expires.since(now) }
    }

    pub(super) fn expiry_of(&self, id: LeaseId) -> Option<Moment> {
        self.known.get(&id).map(|lease| lease.expires)
    }

    /// Returns when the next lease expires, unless it is renewed.
    pub(super) fn next_expiry(&self) -> Option<Moment> {
        self.by_expiry.first().map(|(expires, _)| *expires)
    }

    /// Returns the expired leases, each with the command that revokes it.
    pub(super) fn expired(
        &mut self,
        now: Moment,
        store: Option<&Store>,
    ) -> Vec<(LeaseId, Command)> {
        if let Some(store) = store {
            self.take_expired_ttls(now, store);
        }
        let mut commands = Vec::new();
        while let Some((expires, id)) = self.by_expiry.first().copied()
            && now >= expires
        {
            self.by_expiry.pop_first();
            if let Some(lease) = self.known.get_mut(&id) {
                lease.is_ending = true;
                let granted_at = Some(lease.granted_at);
                commands.push((id, Command::Revoke { lease: id, granted_at, key: None }));
            }
        }
        commands
    }

    fn take_expired_ttls(&mut self, now: Moment, store: &Store) {
        for (expires, id) in store.ttls_from(self.ttls_taken_until).take_while(|(at, _)| *at < now)
        {
            let &quorate_store::Lease { granted_at, ttl, .. } =
                store.lease(id).expect("it has a deadline");
            self.known.insert(id, Lease { granted_at, ttl, expires, is_ending: false });
            self.by_expiry.insert((expires, id));
        }
        self.ttls_taken_until = now;
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::EntryId;

    use super::*;

    #[test]
    fn a_lease_that_survives_its_revoke_is_revoked_again_after_a_delay() {
        let lease = LeaseId(1);
        let ttl = Millis(1_000);
        let mut store = Store::new();
        store.apply(Entry::of(EntryId::new(1, 1), Command::Grant { lease, ttl, key: None }));
        let mut leases = Leases::default();
        leases.learn(Moment(0), lease, Some(&store));
        let now = Moment(0) + ttl;
        assert_eq!(leases.expired(now, None).len(), 1);

        // A lock has blocked the revoke, so the state still has the lease.
        leases.learn(now, lease, Some(&store));
        assert_eq!(leases.keep_alive(now, lease, true, &store), KeepAliveReply::Gone);
        assert!(leases.expired(now, None).is_empty());
        assert_eq!(leases.expired(now + REVOKE_AGAIN_AFTER, None).len(), 1);
    }
}

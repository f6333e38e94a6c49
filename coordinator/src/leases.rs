//! Expires leases. Every node stores the leases, but only the coordinator tracks the time of those that are renewed.
//!
//! A new coordinator resets every lease to its full TTL, because it does not know which keepalives its predecessor
//! confirmed. A membership change does not reset leases. A lease holder measures time from when it *sent* its last
//! keepalive, so it never considers a lease valid for longer than the coordinator does.
//!
//! A key's TTL is never renewed, so each node's store knows its deadline, and a failover does not reset it. It appears
//! here only once it has expired.
//!
//! Each step does bounded work, so keys may expire late. TTLs and renewable leases each have one batch of pending
//! revocations, so that a million TTLs do not delay a lock. The leases of users are not counted: the
//! [queue](super::queue) bounds them for each user, so that one user does not delay another.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{Command, CommandError};
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::rpc::kv::KeepAliveReply;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

const REVOKE_AGAIN_AFTER: Millis = Millis(20);

/// The number of keys in a batch of revocations, and of leases that one step handles.
pub(super) const EXPIRIES_MAX: usize = 4_096;

#[derive(Clone, Copy, Debug)]
struct Lease {
    granted_at: Index,
    ttl: Millis,
    expires: Moment,
    /// The lease's `Revoke` has been issued, so the lease can no longer be renewed.
    is_ending: bool,
    is_ttl: bool,
    /// The keys that count as pending until the `Revoke` is applied or blocked.
    pending_keys: usize,
}

/// The leases, by id and by expiry.
#[derive(Clone, Debug, Default)]
pub(super) struct Leases {
    known: BTreeMap<LeaseId, Lease>,
    by_expiry: BTreeSet<(Moment, LeaseId)>,
    /// The TTLs before this position have been taken from the store.
    next_ttl: (Moment, LeaseId),
    /// The first of the store's leases that may have no timer yet, after a takeover.
    unlearned: Option<LeaseId>,
    /// The keys of the pending revocations of renewable leases.
    pending_keys: usize,
    pending_ttls: usize,
}

impl Leases {
    /// Starts the timers of the store's leases. Later ticks continue with those that one step leaves.
    pub(super) fn learn_all(&mut self, now: Moment, store: &Store) {
        self.unlearned = Some(LeaseId::NONE);
        self.learn_more(now, store);
    }

    fn learn_more(&mut self, now: Moment, store: &Store) {
        let Some(first) = self.unlearned else { return };
        let mut leases = store.renewable_leases(first).map(|(id, _)| id);
        for id in leases.by_ref().take(EXPIRIES_MAX) {
            self.learn(now, id, Some(store));
        }
        self.unlearned = leases.next();
    }

    /// Updates a lease from the local state, after an entry that may have granted or revoked it.
    pub(super) fn learn(&mut self, now: Moment, id: LeaseId, store: Option<&Store>) {
        let state = store.and_then(|store| store.lease(id));
        let is_ttl = state.is_some_and(quorate_store::Lease::is_ttl);
        let state = state.map(|lease| (lease.granted_at, lease.ttl));
        if let Some(lease) = self.known.get_mut(&id) {
            let pending =
                if lease.is_ttl { &mut self.pending_ttls } else { &mut self.pending_keys };
            *pending -= std::mem::take(&mut lease.pending_keys);
        }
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
            let lease =
                Lease { granted_at, ttl, expires, is_ending: false, is_ttl, pending_keys: 0 };
            self.known.insert(id, lease);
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
        if self.unlearned.is_some() && !self.known.contains_key(&id) {
            self.learn(now, id, Some(store));
        }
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
        let mut commands = Vec::new();
        let mut revoke = |id, granted_at| {
            commands
                .push((id, Command::Revoke { lease: id, granted_at: Some(granted_at), key: None }));
        };
        for _ in 0..EXPIRIES_MAX {
            let has_room = self.pending_keys < EXPIRIES_MAX;
            let is_due = |(expires, _): &&(Moment, LeaseId)| now >= *expires && has_room;
            let Some(&(_, id)) = self.by_expiry.first().filter(is_due) else { break };
            self.by_expiry.pop_first();
            let Some(lease) = self.known.get_mut(&id) else { continue };
            let was_blocked = std::mem::replace(&mut lease.is_ending, true);
            let counted = store
                .and_then(|store| store.lease(id))
                .filter(|it| it.owner.is_none() && !was_blocked);
            let keys = counted.map_or(0, |it| it.keys.len().max(1));
            lease.pending_keys += keys;
            self.pending_keys += keys;
            revoke(id, lease.granted_at);
        }
        let Some(store) = store else { return commands };
        self.learn_more(now, store);
        let ended = store.ttls_from(self.next_ttl).take_while(|(at, _)| *at < now);
        for (expires, id) in ended.take(EXPIRIES_MAX - self.pending_ttls) {
            let &quorate_store::Lease { granted_at, ttl, .. } =
                store.lease(id).expect("it has a deadline");
            let lease =
                Lease { granted_at, ttl, expires, is_ending: true, is_ttl: true, pending_keys: 1 };
            self.known.insert(id, lease);
            self.pending_ttls += 1;
            self.next_ttl = (expires, LeaseId(id.0.saturating_add(1)));
            revoke(id, granted_at);
        }
        commands
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::command::{Lifetime, Operation, Put, Txn};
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

    #[test]
    fn ttls_end_in_batches_and_do_not_delay_a_lease() {
        let (lock, ttl) = (LeaseId(1), Millis(1_000));
        let mut store = Store::new();
        store.set_time(Moment(0));
        let mut index = 0;
        let mut apply = |store: &mut Store, command| {
            index += 1;
            store.replay(Entry::of(EntryId::new(1, index), command));
        };
        for key in 0..EXPIRIES_MAX + 10 {
            let put =
                Put { lifetime: Lifetime::Ttl(ttl), ..Put::of(key.to_string().into(), "".into()) };
            apply(&mut store, Command::Txn(Txn::of([Operation::Put(put)])));
        }
        apply(&mut store, Command::Grant { lease: lock, ttl: ttl.times(3), key: None });
        let mut leases = Leases::default();
        leases.learn_all(Moment(0), &store);
        let first = leases.expired(Moment(0) + ttl.times(2), Some(&store));
        assert_eq!(first.len(), EXPIRIES_MAX);
        let now = Moment(0) + ttl.times(3);
        assert!(matches!(leases.expired(now, Some(&store))[..], [(id, _)] if id == lock));

        // One revocation is applied, and one is blocked. Each makes room for another.
        apply(&mut store, first[0].1.clone());
        leases.learn(now, first[0].0, Some(&store));
        leases.learn(now, first[1].0, Some(&store));
        assert_eq!(leases.expired(now, Some(&store)).len(), 2);
    }

    #[test]
    fn a_lease_that_has_no_timer_yet_after_a_takeover_can_be_renewed() {
        let (count, ttl) = (EXPIRIES_MAX as u64 + 2, Millis(1_000));
        let mut store = Store::new();
        for id in 1..=count {
            let grant = Command::Grant { lease: LeaseId(id), ttl, key: None };
            store.replay(Entry::of(EntryId::new(1, id), grant));
        }
        let mut leases = Leases::default();
        leases.learn_all(Moment(0), &store);
        assert_eq!(leases.expiry_of(LeaseId(count - 1)), None);
        let renewed = leases.keep_alive(Moment(0), LeaseId(count), true, &store);
        assert_eq!(renewed, KeepAliveReply::Alive { ttl });
        leases.expired(Moment(0), Some(&store));
        assert!(leases.expiry_of(LeaseId(count - 1)).is_some());
    }
}

//! Checks that no lease expires early, and that a lock has at most one holder. The checks apply only to runs in which
//! all clocks advance at about the same rate.

use std::collections::BTreeMap;

use quorate_protocol::ids::LeaseId;
use quorate_protocol::time::Moment;
use quorate_store::Store;

use super::FirstViolation;

#[derive(Debug, Default)]
pub(crate) struct Leases {
    pub(super) wrong: FirstViolation,
    pub(crate) is_enabled: bool,
    /// The earliest time at which each lease is allowed to expire, based on what its client was told.
    alive: BTreeMap<LeaseId, Moment>,
    /// The time at which each lease was revoked on expiry.
    ended: BTreeMap<LeaseId, Moment>,
    /// The lease of the current holder of the lock.
    holder: Option<LeaseId>,
}

impl Leases {
    /// Records that a client learned that its lease is valid at least until `until`.
    pub(crate) fn alive(&mut self, lease: LeaseId, until: Moment) {
        let alive = self.alive.entry(lease).or_default();
        *alive = until.max(*alive);
        self.check(lease);
    }

    /// Records that a client revokes its lease. From then on, the lease is allowed to disappear at any time.
    pub(crate) fn released(&mut self, lease: LeaseId) {
        self.alive.remove(&lease);
        if self.holder == Some(lease) {
            self.holder = None;
        }
    }

    /// Records when the first node applied the expiry of a lease.
    pub(crate) fn ended(&mut self, lease: LeaseId, now: Moment) {
        self.ended.insert(lease, now);
        self.check(lease);
    }

    fn check(&mut self, lease: LeaseId) {
        if let Some(until) = self.alive.get(&lease)
            && let Some(ended) = self.ended.get(&lease)
        {
            self.wrong.unless(!self.is_enabled || ended >= until, || {
                format!("{lease} was to live until {until}, and ended at {ended}")
            });
        }
    }

    /// Records a recovery, whose first state has the lock under this lease. Any other holder has lost its write.
    /// The expiry of a lease that is in this state was a write too, and is lost.
    pub(super) fn recovered(&mut self, first: &Store, holder: Option<LeaseId>) {
        self.ended.retain(|lease, _| first.lease(*lease).is_none());
        self.holder = self.holder.filter(|it| Some(*it) == holder);
    }

    /// Records that a client learned that it holds the lock. The client holds the lock only while its lease is valid.
    pub(crate) fn locked(&mut self, lease: LeaseId, now: Moment) {
        if self.alive.get(&lease).is_none_or(|until| *until <= now) {
            return;
        }
        if let Some(before) = self.holder.replace(lease).filter(|before| *before != lease)
            && let Some(until) = self.alive.get(&before)
        {
            self.wrong.unless(!self.is_enabled || *until <= now, || {
                format!("{before} has the lock until {until}, and {lease} since {now}")
            });
        }
    }
}

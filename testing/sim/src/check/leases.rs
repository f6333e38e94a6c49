//! No lease ends early, and a lock has one holder. This needs clocks that run at about the same rate, so other runs
//! are not checked.

use std::collections::BTreeMap;

use quorate_protocol::ids::LeaseId;
use quorate_protocol::time::Moment;

use super::FirstViolation;

#[derive(Debug, Default)]
pub(crate) struct Leases {
    pub(super) wrong: FirstViolation,
    pub(crate) is_enabled: bool,
    /// The earliest time at which each lease may end, as far as its client knows.
    alive: BTreeMap<LeaseId, Moment>,
    /// When each lease ended.
    ended: BTreeMap<LeaseId, Moment>,
    /// The lease of the current holder of the lock.
    holder: Option<LeaseId>,
}

impl Leases {
    /// A client learned that its lease lives at least until then.
    pub(crate) fn alive(&mut self, lease: LeaseId, until: Moment) {
        let alive = self.alive.entry(lease).or_default();
        *alive = until.max(*alive);
        self.check(lease);
    }

    /// A client revokes its lease, so it may end at any time.
    pub(crate) fn released(&mut self, lease: LeaseId) {
        self.alive.remove(&lease);
        if self.holder == Some(lease) {
            self.holder = None;
        }
    }

    /// The first node applies the end of a lease.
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

    /// A client learned that it holds the lock. That is valid while its lease lives.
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

//! Stops one user's prepared transactions from starving the writes of other users.
//!
//! A lock lasts at most about a second if its deciding shard is available. But shared locks can overlap, so a user who
//! keeps preparing transactions could hold a key forever, with only the permission to read it. Therefore, when a write
//! meets the locks of another user, that user must wait before preparing again. The wait is a multiple of the locks'
//! age. It is a few milliseconds for ordinary transactions, and leaves a user who holds locks on purpose at most a
//! quarter of the time.

use std::collections::BTreeMap;

use quorate_protocol::access::Name;
use quorate_protocol::rpc::shard_recovery::LOCK_HOLDERS_MAX;
use quorate_protocol::time::{Millis, Moment};

const WAIT_FACTOR: u64 = 3;

/// Older locks are not their owner's fault, because the shard would have resolved them if the deciding shard answered.
const AGE_MAX: Millis = Millis(2_000);

/// A user is reported for this long after one of its locks has blocked a write at the age `REPORTED_FROM_AGE` or later.
const REPORTED_FOR: Millis = Millis(60_000);
const REPORTED_FROM_AGE: Millis = Millis(750);

#[derive(Debug, Default)]
pub(super) struct LockTurns {
    waits_until: BTreeMap<Name, Moment>,
    reported_until: BTreeMap<Name, Moment>,
}

impl LockTurns {
    /// Notes that a lock of this age, held by `user`, has blocked the write of another user.
    pub(super) fn note_blocked(&mut self, now: Moment, user: &Name, age: Millis) {
        if age > AGE_MAX {
            return;
        }
        let until = self.waits_until.entry(user.clone()).or_default();
        *until = (now + age.times(WAIT_FACTOR)).max(*until);
        if age >= REPORTED_FROM_AGE {
            self.reported_until.insert(user.clone(), now + REPORTED_FOR);
        }
    }

    pub(super) fn must_wait(&self, now: Moment, user: &Name) -> bool {
        self.waits_until.get(user).is_some_and(|until| now < *until)
    }

    pub(super) fn blocking_users(&self) -> Vec<Name> {
        self.reported_until.keys().take(LOCK_HOLDERS_MAX).cloned().collect()
    }

    pub(super) fn forget_expired(&mut self, now: Moment) {
        self.waits_until.retain(|_, until| now < *until);
        self.reported_until.retain(|_, until| now < *until);
    }
}

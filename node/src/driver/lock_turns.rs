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

/// A user is reported once its locks have blocked writes this often, each time up to at least `LONG_AGE`, with less than
/// `REMEMBERED_FOR` in between. A failover or a cut link causes that only once.
const REPORTED_AFTER: u32 = 3;
const LONG_AGE: Millis = Millis(750);
const REMEMBERED_FOR: Millis = Millis(60_000);

#[derive(Debug, Default)]
pub(super) struct LockTurns {
    waits_until: BTreeMap<Name, Moment>,
    /// How often each user has blocked writes for long, and when the last such period began.
    long_blocks: BTreeMap<Name, (u32, Moment)>,
}

impl LockTurns {
    /// Notes that a lock of this age, held by `user`, has blocked the write of another user.
    pub(super) fn note_blocked(&mut self, now: Moment, user: &Name, age: Millis) {
        if age > AGE_MAX {
            return;
        }
        let until = self.waits_until.entry(user.clone()).or_default();
        *until = (now + age.times(WAIT_FACTOR)).max(*until);
        if age >= LONG_AGE {
            let (count, began) = self.long_blocks.entry(user.clone()).or_insert((1, now));
            if now > *began + AGE_MAX {
                *count = count.saturating_add(1);
                *began = now;
            }
        }
    }

    pub(super) fn must_wait(&self, now: Moment, user: &Name) -> bool {
        self.waits_until.get(user).is_some_and(|until| now < *until)
    }

    pub(super) fn blocking_users(&self) -> Vec<Name> {
        let repeated = self.long_blocks.iter().filter(|(_, (count, _))| *count >= REPORTED_AFTER);
        repeated.take(LOCK_HOLDERS_MAX).map(|(user, _)| user.clone()).collect()
    }

    pub(super) fn forget_expired(&mut self, now: Moment) {
        self.waits_until.retain(|_, until| now < *until);
        self.long_blocks.retain(|_, (_, began)| now < *began + REMEMBERED_FOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_user_who_blocks_writes_again_and_again_is_reported() {
        let user: Name = "mallory".parse().unwrap();
        let mut turns = LockTurns::default();
        let mut block_from = |start: u64| {
            for age in (0..5_000).step_by(50) {
                turns.note_blocked(Moment(0) + Millis(start + age), &user, Millis(age));
            }
            turns.blocking_users().len()
        };
        assert_eq!([0, 10_000, 20_000].map(&mut block_from), [0, 0, 1]);
    }
}

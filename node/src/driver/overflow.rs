//! Slows down the users whose writes fill the history faster than it is freed.

use std::collections::BTreeMap;

use quorate_protocol::access::{Author, Name};
use quorate_protocol::command::Command;
use quorate_protocol::time::{Millis, Moment};

use super::Driver;

/// The long writes that each user may make while the history overflows.
const OVERFLOW_BYTES_PER_SECOND: usize = 512 << 10;

/// A write that adds at most this much to the history is never slowed down.
const SHORT_BYTES_MAX: usize = 1 << 10;

/// The time until which each user's long writes have used up the ration, while the history overflows. A write of any size
/// passes if the ration is not used up, so one user cannot shut out another's.
#[derive(Debug, Default)]
pub(super) struct Rations(BTreeMap<Option<Name>, Moment>);

impl Rations {
    fn take(&mut self, now: Moment, user: Option<Name>, bytes: usize) -> Result<(), UsedUp> {
        let used_until = self.0.get(&user).map_or(now, |until| now.max(*until));
        if used_until >= now + Millis(1_000) {
            return Err(UsedUp);
        }
        self.0.retain(|_, until| *until > now);
        let time = Millis(bytes as u64 * 1_000 / OVERFLOW_BYTES_PER_SECOND as u64);
        self.0.insert(user, used_until + time);
        Ok(())
    }
}

struct UsedUp;

impl Driver {
    /// Returns the memory that this machine has for the state, unless an operator has set more.
    pub(super) fn memory_bytes_max(&self) -> u64 {
        self.state_bytes_max.max(self.node.settings().state_bytes_max)
    }

    pub(super) fn history_overflows(&self) -> bool {
        self.store.as_ref().is_some_and(|it| it.history_overflows(self.memory_bytes_max()))
    }

    /// Returns whether a change must be refused for now. The history shrinks within seconds, and the client tries again.
    pub(super) fn exceeds_ration(&mut self, author: &Author, command: &Command) -> bool {
        let Some(store) = self.store.as_ref().filter(|_| self.history_overflows()) else {
            return false;
        };
        let bytes = store.history_bytes_of(command);
        bytes > SHORT_BYTES_MAX && self.rations.take(self.now, author.who.account(), bytes).is_err()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_write_passes_and_delays_only_the_next_one_of_its_user() {
        let mut rations = Rations::default();
        let mut passes = |ms, user: Option<Name>| {
            rations.take(Moment(0) + Millis(ms), user, 3 * OVERFLOW_BYTES_PER_SECOND).is_ok()
        };
        assert!(passes(0, None));
        assert!(!passes(1_900, None));
        assert!(passes(1_900, Some(Name::root())));
        assert!(passes(2_100, None));
    }
}

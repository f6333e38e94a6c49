//! Identifies the history that has led to a state, even after the log has dropped it.
//!
//! A period begins with each new epoch, and after each long pause. A cluster whose disks were rolled back uses the ids of
//! lost entries again, but in a period that has begun at another time. The archive and the keeper of retired data detect a
//! rollback that way.

use std::collections::VecDeque;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Index;
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::time::{Millis, Timestamp};
use serde::{Deserialize, Serialize};

/// A virtual machine that is resumed from a snapshot may continue in its epoch.
const PAUSE: Millis = Millis(60_000);

const PERIODS_MAX: usize = 1_024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Periods {
    /// The newest is last.
    recent: VecDeque<Period>,
    /// The time of the last entry.
    last: Timestamp,
}

impl Periods {
    pub(crate) fn note(&mut self, entry: EntryId, time: Timestamp) {
        let has_paused = time.0.abs_diff(self.last.0) >= PAUSE.0;
        self.last = time;
        if has_paused || self.recent.back().is_none_or(|it| it.first.epoch != entry.epoch) {
            self.recent.drain(..self.recent.len().saturating_sub(PERIODS_MAX - 1));
            self.recent.push_back(Period { first: entry, time });
        }
    }

    pub(crate) fn all(&self) -> Vec<Period> {
        self.recent.iter().copied().collect()
    }

    pub(crate) fn of(&self, index: Index) -> Option<Period> {
        self.recent.iter().rfind(|it| it.first.index <= index).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_election_or_a_pause_begins_a_period_and_the_oldest_are_forgotten() {
        let mut periods = Periods::default();
        for (epoch, index, ms) in [(1, 1, 5), (1, 2, 9), (2, 3, 9), (2, 4, 60_008), (2, 5, 120_008)]
        {
            periods.note(EntryId::new(epoch, index), Timestamp(ms));
        }
        let first = |periods: &Periods, index| periods.of(Index(index)).map(|it| it.first.index.0);
        assert_eq!([1, 2, 3, 4, 5].map(|it| first(&periods, it)), [1, 1, 3, 3, 5].map(Some));
        for index in (6..).take(PERIODS_MAX - 1) {
            periods.note(EntryId::new(index, index), Timestamp(120_008));
        }
        assert_eq!([4, 5].map(|it| first(&periods, it)), [None, Some(5)]);
    }
}

//! Chooses the revision at which a cluster continues after it has lost data, or has imported the data of another
//! cluster.
//!
//! Fencing tokens and conditions on revisions are safe only if no revision is ever reused. A recovering cluster cannot
//! know the last revision of the lost history. But no cluster creates 100,000 revisions per second for long, so a
//! revision that is derived from the time is higher than any lost one.

use crate::ids::Revision;
use crate::time::Timestamp;

/// The amount by which the revision jumps if the clock is wrong.
pub const REVISION_GAP: u64 = 1_000_000_000;

/// A clock reading beyond this value, in the year 2112, is treated as wrong. Revisions must stay exactly representable
/// as JavaScript numbers.
const CLOCK_REVISION_MAX: u64 = 1 << 52;

/// 2026-01-01, in Unix milliseconds.
const START_MS: u64 = 1_767_225_600_000;

/// Lua's JSON library prints 14 digits.
const SHORT_REVISION_MAX: u64 = 100_000_000_000_000;

/// The revision at which a cluster continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Jump {
    pub revision: Revision,
    /// If false, the clock is wrong or behind the old revision. A second jump from the same data may then repeat
    /// revisions.
    pub is_by_clock: bool,
}

/// Returns a revision above `old`: the time since 2026 in units of 10 µs or, if `old` is too long for that, Unix time in
/// microseconds.
#[must_use]
pub fn past(old: Revision, now: Timestamp) -> Jump {
    let by_clock = match old.0 < SHORT_REVISION_MAX {
        true => Some(now.0.saturating_sub(START_MS).saturating_mul(100))
            .filter(|it| *it < SHORT_REVISION_MAX),
        false => Some(now.0.saturating_mul(1_000)).filter(|it| *it <= CLOCK_REVISION_MAX),
    };
    match by_clock.filter(|revision| *revision > old.0) {
        Some(revision) => Jump { revision: Revision(revision), is_by_clock: true },
        None => Jump { revision: Revision(old.0.saturating_add(REVISION_GAP)), is_by_clock: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_jump_is_short_unless_the_old_revision_is_long() {
        let table = [
            (7, START_MS + 1_000, 100_000, true),
            (100_000, START_MS + 1_000, 100_000 + REVISION_GAP, false),
            (7, 5, 7 + REVISION_GAP, false),
            (7, u64::MAX, 7 + REVISION_GAP, false),
            (SHORT_REVISION_MAX, START_MS, START_MS * 1_000, true),
        ];
        for (old, now, revision, is_by_clock) in table {
            let expected = Jump { revision: Revision(revision), is_by_clock };
            assert_eq!(past(Revision(old), Timestamp(now)), expected, "{old} {now}");
        }
    }
}

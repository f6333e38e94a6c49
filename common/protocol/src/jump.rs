//! Chooses the revision at which a cluster continues after it has lost data, or has imported the data of another
//! cluster.
//!
//! Fencing tokens and conditions on revisions are safe only if no revision is ever reused. A recovering cluster cannot
//! know the last revision of the lost history. But no cluster creates a million revisions per second, so the current
//! time in microseconds is higher than any lost revision.

use crate::ids::Revision;
use crate::time::Timestamp;

/// The amount by which the revision jumps if the clock is wrong.
pub const REVISION_GAP: u64 = 1_000_000_000;

/// A clock reading beyond this value, in the year 2112, is treated as wrong. Revisions must stay exactly representable
/// as JavaScript numbers.
const CLOCK_REVISION_MAX: u64 = 1 << 52;

/// Converts the time to a revision. Returns `None` if the clock is wrong: far in the future, or not beyond the `old`
/// revision.
#[must_use]
pub fn by_clock(old: Revision, now: Timestamp) -> Option<Revision> {
    let micros = now.0.checked_mul(1_000).filter(|micros| *micros <= CLOCK_REVISION_MAX)?;
    (micros > old.0).then_some(Revision(micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plausible_clock_gives_a_revision() {
        let table = [
            (7, 1_800_000_000_000, Some(1_800_000_000_000_000)),
            (5_000, 5, None),
            (4_999, 5, Some(5_000)),
            (7, 5_000_000_000_000, None),
            (7, u64::MAX, None),
        ];
        for (old, now, new) in table {
            assert_eq!(by_clock(Revision(old), Timestamp(now)), new.map(Revision), "{old} {now}");
        }
    }
}

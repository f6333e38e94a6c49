//! Quorum sizes.

/// Returns `w(n)`, the number of members out of `n` that must store an entry before it is committed.
#[must_use]
pub const fn write_quorum(members: usize) -> usize {
    members / 2 + 1
}

/// Returns `r(n)`, the number of members out of `n` that must respond to a takeover. This many are enough to find every
/// committed entry, and to leave any older coordinator without a write quorum. Deposing a coordinator or evicting a
/// member also takes this many reports. `r(0) = 0`.
#[must_use]
pub const fn takeover_quorum(members: usize) -> usize {
    if members == 0 { 0 } else { members - write_quorum(members) + 1 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_quorums_always_meet() {
        assert_eq!(takeover_quorum(0), 0);
        for n in 1..=100 {
            let w = write_quorum(n);
            let r = takeover_quorum(n);
            assert!(w + r > n, "a takeover of {n} could miss a committed entry");
            assert!(2 * w > n, "two writes of {n} could miss each other");
            assert!(w <= n && r <= n && r >= 1);
            // `r(n)` equals a majority of the other `n - 1` members.
            assert_eq!(r, if n == 1 { 1 } else { write_quorum(n - 1) }, "n = {n}");
        }
    }
}

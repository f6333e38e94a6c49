//! Bounded exponential backoff with jitter, for the delays between attempts.

use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::context::TIME_MIN;

/// The first delay. A planned change of coordinator takes a few milliseconds.
const WAIT_FIRST_US: u64 = 1_000;

/// The maximum delay. It is short because a failover takes tens of milliseconds once it has started, and twenty
/// attempts a second are a negligible load for a coordinator.
const WAIT_MAX_US: u64 = 50_000;

/// The backoff state of one request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    waits: u32,
}

impl Backoff {
    /// Returns the delay in microseconds that follows `earlier` previous delays. The delay is between half and all of
    /// the current step, which spreads clients out. Steps grow by a factor of only 1.5, so that clients soon notice the
    /// end of an outage.
    #[must_use]
    pub fn wait_us(earlier: u32, random: u64) -> u64 {
        let step = (0..earlier.min(16)).fold(WAIT_FIRST_US, |step, _| step * 3 / 2);
        let half = step.min(WAIT_MAX_US) / 2;
        half + random % (half + 1)
    }

    /// Returns the time that must remain for a retry, if an earlier attempt took `round_trip`. A later retry would
    /// probably time out, which hides the reason for the retries and leaves the outcome of a change unknown.
    #[must_use]
    pub fn time_for_retry(round_trip: Millis) -> Millis {
        Millis(round_trip.0 * 2 + TIME_MIN.0)
    }

    /// Returns the time at which the next delay ends.
    pub(super) fn next(&mut self, now: Moment, rng: &mut SeededRng) -> Moment {
        let wait_us = Self::wait_us(self.waits, rng.next_u64());
        self.waits = self.waits.saturating_add(1);
        Moment(now.0 + wait_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_rise_to_a_bound() {
        for random in [0, 7, 12_345, u64::MAX] {
            assert!(Backoff::wait_us(0, random) <= WAIT_FIRST_US);
            assert!((WAIT_MAX_US / 2..=WAIT_MAX_US).contains(&Backoff::wait_us(u32::MAX, random)));
        }
    }
}

//! How long to wait before the next attempt: exponential, bounded, and with jitter.

use std::time::Duration;

use crate::random::random;

/// The first wait. A planned change of the coordinator takes a few milliseconds.
const WAIT_FIRST: Duration = Duration::from_millis(1);

/// The longest wait. Short, because a failover takes tens of milliseconds once it has started, and
/// twenty attempts a second are a negligible load for a coordinator.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The waits of one request.
#[derive(Debug)]
pub(crate) struct Backoff(Duration);

impl Backoff {
    pub(crate) fn new() -> Self {
        Self(WAIT_FIRST)
    }

    /// The wait after so many others.
    pub(crate) fn nth(earlier: u32) -> Duration {
        Self(WAIT_FIRST.mul_f64(1.5f64.powi(earlier.min(16) as i32)).min(WAIT_MAX)).wait()
    }

    /// The next wait: between half a step and a whole one, which spreads the clients out. Steps grow by
    /// half only, so that the end of an outage is noticed soon.
    pub(crate) fn wait(&mut self) -> Duration {
        let half = self.0 / 2;
        self.0 = (self.0 * 3 / 2).min(WAIT_MAX);
        half + half.mul_f64(f64::from(random() as u32) / f64::from(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_rise_to_a_bound() {
        let mut backoff = Backoff::new();
        assert!(backoff.wait() <= WAIT_FIRST);
        for _ in 0..100 {
            assert!(backoff.wait() <= WAIT_MAX);
        }
        assert!(backoff.wait() >= WAIT_MAX / 2);
    }
}

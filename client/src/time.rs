//! Timeouts. No duration from a caller, however long, may overflow the clock.

use std::time::Duration;

use quorate_protocol::time::Millis;
use tokio::time::Instant;

/// The default timeout of a request. It is longer than any failover with default settings.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Longer durations are clamped to this value.
const DURATION_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3_600);

pub(crate) fn after(start: Instant, duration: Duration) -> Instant {
    start + duration.min(DURATION_MAX)
}

pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    after(Instant::now(), timeout)
}

pub(crate) fn time_left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

pub(crate) fn millis(duration: Duration) -> Millis {
    Millis(duration.min(DURATION_MAX).as_millis() as u64)
}

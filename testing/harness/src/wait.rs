//! Waits for a condition, and fails the test at a deadline.

use std::time::{Duration, Instant};

/// The default timeout. Generous, because tests run in parallel on busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for conditions that must hold soon.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between two checks of a condition, which leaves the processor to the processes under test.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The longest pause of [`wait_until`].
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Blocks until `holds` returns true. Panics after [`TIMEOUT`].
///
/// Many checks start a process. The pause therefore grows with the duration of a check, and with the time waited so far.
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    loop {
        let checked_at = Instant::now();
        if holds() {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "not in time: {what}");
        let pause = (checked_at.elapsed() * 2).max(begun.elapsed() / 10);
        std::thread::sleep(pause.clamp(POLL_INTERVAL, PAUSE_MAX));
    }
}

/// Polls `look` until it succeeds. After the timeout, panics with its last error.
pub async fn within<T>(
    timeout: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) => assert!(Instant::now() < deadline, "not in time: {what}: {why}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Calls [`within`] with [`SHORT_TIMEOUT`].
pub async fn until<T>(what: &str, look: impl AsyncFnMut() -> Result<T, String>) -> T {
    within(SHORT_TIMEOUT, what, look).await
}

/// Calls [`within`] with [`TIMEOUT`], for a condition that has no error to report.
pub async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    within(TIMEOUT, what, async || look().await.ok_or_else(|| "not found".to_owned())).await
}

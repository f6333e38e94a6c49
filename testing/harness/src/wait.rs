//! Waits for a condition, and fails the test at a deadline.

use std::time::{Duration, Instant};

/// The default timeout. Generous, because tests run in parallel on busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout for tests that run one at a time. These tests can expect faster responses.
pub const SHORT_TIMEOUT: Duration = Duration::from_secs(20);

/// The pause between two checks of a condition, which leaves the processor to the processes under test.
pub const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Blocks until `holds` returns true. Panics after [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        std::thread::sleep(POLL_INTERVAL);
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

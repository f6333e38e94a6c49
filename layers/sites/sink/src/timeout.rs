//! A timeout for the database's responses. TCP does not detect a server that hangs on a healthy host.

use std::time::Duration;

use crate::error::Fault;

/// The timeout for one database operation of bounded size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatabaseTimeout(pub(crate) Duration);

impl DatabaseTimeout {
    /// Runs `step` with the timeout. After a failure, the connection must be dropped.
    pub(crate) async fn wait<T, E: Into<Fault>>(
        self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Fault> {
        match tokio::time::timeout(self.0, step).await {
            Ok(answer) => answer.map_err(Into::into),
            Err(_) => Err(Fault::DatabaseAway(format!(
                "no response within {:?}; if the database is just slow, raise --database-timeout",
                self.0
            ))),
        }
    }

    /// Returns a PostgreSQL lock timeout that is shorter than the sink's own timeout. Otherwise each attempt that timed
    /// out would leave a backend process waiting for the lock.
    pub(crate) fn lock_timeout_ms(self) -> u128 {
        (self.0.as_millis() * 3 / 4).clamp(1, 1 << 30)
    }
}

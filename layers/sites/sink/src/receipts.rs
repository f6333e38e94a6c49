//! Tells spools which of their lines the database has.

use std::fmt::Display;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate_client::router::command::KeyChange;
use quorate_client::router::{ChangeOptions, Router};
use quorate_delivery::receipts_for;
use tokio::time::timeout;

/// The maximum time for which the receipts of one commit can block the sink.
const TIMEOUT: Duration = Duration::from_secs(3);

const AT_ONCE: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Receipts {
    failures: u64,
}

impl Receipts {
    /// Confirms the batches among changes that the database has committed. A receipt that fails is not retried, because
    /// its spool then publishes the lines again.
    pub(crate) async fn write(&mut self, cluster: &Router, committed: &[KeyChange]) {
        let write = |txn| cluster.txn_with(txn, ChangeOptions::default().timeout(TIMEOUT));
        let mut outcomes =
            stream::iter(receipts_for(committed)).map(write).buffer_unordered(AT_ONCE);
        let all = async {
            while let Some(outcome) = outcomes.next().await {
                outcome.err().inspect(|error| self.warn(error));
            }
        };
        if timeout(TIMEOUT, all).await.is_err() {
            self.warn(&"the cluster did not respond in time");
        }
    }

    /// Warns about the 1st, 2nd, 4th and so on of the failures.
    fn warn(&mut self, error: &dyn Display) {
        self.failures += 1;
        if self.failures.is_power_of_two() {
            tracing::warn!(%error, "cannot write a receipt, so a spool keeps its lines");
        }
    }
}

//! The sink's Prometheus metrics and health check. They contain only counts, never keys or values.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use quorate_protocol::metrics::now_ms;

/// The default port.
pub const METRICS_PORT: u16 = 4_745;

/// The lag of a commit is reported for this long, unless another follows.
const LAG_LASTS_MS: u64 = 30_000;

/// The metrics of a sink. `values` describes each one.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) up: AtomicU64,
    pub(crate) revision: AtomicU64,
    /// The time of the first change of the newest batch, and of its commit. The second is `u64::MAX` until then.
    pub(crate) changed_at_ms: AtomicU64,
    pub(crate) committed_at_ms: AtomicU64,
    pub(crate) gaps: AtomicU64,
    pub(crate) written: AtomicU64,
    pub(crate) filled: AtomicU64,
    pub(crate) pruned: AtomicU64,
    pub(crate) errors: AtomicU64,
}

impl Metrics {
    /// Returns whether the sink is working, rather than waiting to retry.
    pub fn is_up(&self) -> bool {
        self.up.load(Relaxed) != 0
    }

    fn lag_s(&self, now_ms: u64) -> u64 {
        let until_ms = self.committed_at_ms.load(Relaxed).min(now_ms);
        let lag_ms = until_ms.saturating_sub(self.changed_at_ms.load(Relaxed));
        if now_ms - until_ms < LAG_LASTS_MS { lag_ms / 1_000 } else { 0 }
    }

    /// Returns the name, help text and value of each metric.
    pub fn values(&self) -> Vec<(&'static str, &'static str, u64)> {
        let revision = self.revision.load(Relaxed);
        vec![
            (
                "up",
                "Whether the sink is working. If not, its log gives the reason.",
                self.up.load(Relaxed),
            ),
            ("revision", "The revision up to which the database has the changes.", revision),
            (
                "lag_seconds",
                "Time for which the changes that the sink is writing, or has just written, have \
                 waited since the cluster made them.",
                self.lag_s(now_ms()),
            ),
            (
                "gaps",
                "Number of gaps in which the database has lost changes.",
                self.gaps.load(Relaxed),
            ),
            (
                "changes_total",
                "Number of changes written from the cluster.",
                self.written.load(Relaxed),
            ),
            (
                "filled_total",
                "Number of changes copied from the databases in --fill-from.",
                self.filled.load(Relaxed),
            ),
            (
                "pruned_total",
                "Number of changes deleted because of --keep.",
                self.pruned.load(Relaxed),
            ),
            ("errors_total", "Number of failed attempts.", self.errors.load(Relaxed)),
        ]
    }
}

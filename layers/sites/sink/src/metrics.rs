//! The sink's Prometheus metrics and health check. They contain only counts, never keys or values.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The default port.
pub const METRICS_PORT: u16 = 4_745;

/// The metrics of a sink. `values` describes each one.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) up: AtomicU64,
    pub(crate) revision: AtomicU64,
    /// The newest revision of the cluster, as of a few seconds ago.
    pub(crate) newest: AtomicU64,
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

    /// Returns the name, help text and value of each metric.
    pub fn values(&self) -> Vec<(&'static str, &'static str, u64)> {
        let revision = self.revision.load(Relaxed);
        let behind = self.newest.load(Relaxed).saturating_sub(revision);
        vec![
            (
                "up",
                "Whether the sink is working. If not, its log gives the reason.",
                self.up.load(Relaxed),
            ),
            ("revision", "The revision up to which the database has the changes.", revision),
            (
                "behind",
                "Number of revisions by which the database lags behind the cluster, counting all \
                 keys.",
                behind,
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

//! The sink's log: one line when the sink starts waiting, one when it continues, and its progress while it catches up.

use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_client::Revision;
use tokio::time::Instant;
use tracing::{error, info, warn};

use crate::error::Fault;
use crate::metrics::Metrics;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Report {
    pub(crate) metrics: Arc<Metrics>,
    /// The kinds of faults logged since the sink last worked. Each kind is logged once, because a restart causes
    /// several errors of one kind.
    logged: Vec<Discriminant<Fault>>,
    has_seen_other_sink: bool,
    is_caught_up: bool,
    /// When progress was last shown, and how many changes were written by then.
    shown: (Instant, u64),
}

impl Report {
    pub(crate) fn new() -> Self {
        Self {
            metrics: Arc::default(),
            logged: Vec::new(),
            has_seen_other_sink: false,
            is_caught_up: false,
            shown: (Instant::now(), 0),
        }
    }

    pub(crate) fn fault(&mut self, fault: &Fault) {
        match fault {
            Fault::Raced if !self.has_seen_other_sink => {
                self.has_seen_other_sink = true;
                return info!("another sink also writes to this database; this is harmless");
            }
            Fault::Raced | Fault::Overtaken | Fault::Mismatch(_) | Fault::Fatal(_) => return,
            _ => {}
        }
        self.metrics.up.store(0, Relaxed);
        self.metrics.errors.fetch_add(1, Relaxed);
        self.is_caught_up = false;
        if self.logged.contains(&discriminant(fault)) {
            return;
        }
        self.logged.push(discriminant(fault));
        match fault {
            Fault::DatabaseAway(why) => warn!("waiting for the database: {why}"),
            Fault::ClusterAway(why) => warn!("waiting for the cluster: {why}"),
            Fault::SiblingAway(why) => {
                warn!("a new database needs an answer from a sibling; waiting for {why}");
            }
            Fault::DatabaseRefuses(why) | Fault::DiskFull(why) => {
                error!(
                    "the database returned an error: {why}. The sink will retry, and skips no \
                     changes"
                );
            }
            Fault::Raced | Fault::Overtaken | Fault::Mismatch(_) | Fault::Fatal(_) => {}
        }
    }

    /// Reports progress. `revision` is the database's position, and `goal` is the cluster's revision at the start of
    /// this attempt.
    pub(crate) fn progress(&mut self, revision: Revision, goal: Revision) {
        self.metrics.up.store(1, Relaxed);
        self.metrics.revision.store(revision.0, Relaxed);
        let written = self.metrics.written.load(Relaxed);
        if !self.logged.is_empty() {
            self.logged.clear();
            self.shown = (Instant::now(), written);
            info!("resumed");
        }
        if revision >= goal {
            if !self.is_caught_up {
                info!(revision = revision.0, "caught up");
            }
            self.is_caught_up = true;
            self.shown = (Instant::now(), written);
        } else if self.shown.0.elapsed() >= PROGRESS_INTERVAL {
            let per_second =
                ((written - self.shown.1) as f64 / self.shown.0.elapsed().as_secs_f64()) as u64;
            info!(
                revision = revision.0,
                left = goal.0 - revision.0,
                changes_per_second = per_second,
                "catching up"
            );
            self.is_caught_up = false;
            self.shown = (Instant::now(), written);
        }
    }
}

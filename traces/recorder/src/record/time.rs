//! The wall clock of a process, shared by events and spans. It never runs backwards.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// A source of time in nanoseconds since 1970. It reads the system clock once and then advances with a monotonic clock,
/// so that setting the system clock does not reorder a trace.
#[derive(Clone, Debug)]
pub struct Time {
    unix_ns: u64,
    since: Instant,
    simulated: Option<Arc<AtomicU64>>,
}

/// The number of times that both clocks are read at startup. The fastest attempt is the most precise.
const READS: usize = 5;

impl Time {
    /// Starts counting.
    pub(crate) fn start() -> Self {
        let read = || {
            let since = Instant::now();
            let unix = SystemTime::now();
            (since.elapsed(), since, unix)
        };
        let (took, since, unix) =
            (0..READS).map(|_| read()).min_by_key(|read| read.0).expect("READS is not zero");
        // The system's clock was read about half of `took` after `since`.
        let unix_ns = unix.duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(took / 2);
        Self {
            unix_ns: u64::try_from(unix_ns.as_nanos()).unwrap_or(u64::MAX),
            since,
            simulated: None,
        }
    }

    /// A clock that a test sets.
    #[must_use]
    pub fn simulated(now: &Arc<AtomicU64>) -> Self {
        Self { simulated: Some(now.clone()), ..Self::start() }
    }

    /// The current time.
    pub(crate) fn unix_ns(&self) -> u64 {
        if let Some(now) = &self.simulated {
            return now.load(Ordering::Relaxed);
        }
        self.at(Instant::now())
    }

    /// The time at an instant.
    pub(crate) fn at(&self, instant: Instant) -> u64 {
        let since = instant.saturating_duration_since(self.since);
        self.unix_ns.saturating_add(u64::try_from(since.as_nanos()).unwrap_or(u64::MAX))
    }
}

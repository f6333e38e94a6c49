//! Notices a thread that is alive but makes no progress, for example after a deadlock.
//!
//! Each supervised thread has one runtime, and records a heartbeat from a timer on it. A task that blocks the thread
//! also stops that timer. A busy thread still gets to its timers, so load alone raises no alarm.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Far longer than an overloaded machine keeps a runnable thread waiting.
pub(crate) const STALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

const HEARTBEATS_PER_TIMEOUT: u32 = 6;

/// The time of each thread's last heartbeat. Clones share their state.
#[derive(Clone, Debug)]
pub struct Progress {
    stall_timeout: Duration,
    heartbeats: Arc<Mutex<BTreeMap<&'static str, Instant>>>,
}

impl Progress {
    pub(crate) fn new(stall_timeout: Duration) -> Self {
        Self { stall_timeout, heartbeats: Arc::default() }
    }

    /// Runs `work`, and records heartbeats for the current thread meanwhile. Each thread needs a name of its own.
    pub async fn track<T>(&self, name: &'static str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            self.heartbeats.lock().insert(name, Instant::now());
            // The timer comes first, because busy work can use up the task's budget in every poll.
            tokio::select! {
                biased;
                () = tokio::time::sleep(self.stall_timeout / HEARTBEATS_PER_TIMEOUT) => {}
                ended = &mut work => return ended,
            }
        }
    }

    /// The name of a thread whose heartbeat is overdue, if there is one.
    #[must_use]
    pub fn stalled(&self) -> Option<&'static str> {
        let heartbeats = self.heartbeats.lock();
        let overdue = heartbeats.iter().find(|(_, at)| at.elapsed() > self.stall_timeout);
        overdue.map(|(name, _)| *name)
    }
}

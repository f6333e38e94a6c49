//! Detects a thread that is alive but makes no progress, for example because of a deadlock.
//!
//! A thread with a runtime records its heartbeats from a timer on that runtime. A task that blocks the thread also
//! stops the timer. A busy thread still runs its timers, so load alone raises no alarm. Threads without a runtime
//! record a heartbeat between jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_protocol::finding::{self, Finding, kinds};

use crate::cluster::KnownCluster;

/// The default stall timeout. It is far longer than an overloaded machine keeps a runnable thread waiting.
pub const STALL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

const HEARTBEATS_PER_TIMEOUT: u32 = 6;

/// The time of each thread's last heartbeat. Clones share their state.
#[derive(Clone, Debug)]
pub struct ThreadProgress {
    stall_timeout: Duration,
    heartbeats: Arc<Mutex<BTreeMap<&'static str, Instant>>>,
}

impl Default for ThreadProgress {
    fn default() -> Self {
        Self::new(STALL_TIMEOUT_DEFAULT)
    }
}

impl ThreadProgress {
    #[must_use]
    pub fn new(stall_timeout: Duration) -> Self {
        Self { stall_timeout, heartbeats: Arc::default() }
    }

    /// Watches a thread until the result is dropped. Each thread needs a name of its own.
    #[must_use]
    pub fn watch(&self, name: &'static str) -> WatchedThread {
        let thread = WatchedThread { progress: self.clone(), name };
        thread.beat();
        thread
    }

    /// Runs `work`, and records heartbeats for the current thread until it completes.
    pub async fn track<T>(&self, name: &'static str, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let thread = self.watch(name);
        loop {
            // Poll the timer first, because busy work can use up the task's Tokio budget in every poll.
            tokio::select! {
                biased;
                () = tokio::time::sleep(thread.interval()) => thread.beat(),
                ended = &mut work => return ended,
            }
        }
    }

    /// Returns the findings that every process can have: a hung thread, and a certificate that expires.
    #[must_use]
    pub fn findings(&self, cluster: &KnownCluster) -> Vec<Finding> {
        let expiring = cluster.credentials().tls.as_ref().and_then(|tls| {
            let found = finding::of_certificate(tls.valid_s()?)?;
            let is_foreign = tls.serial()?.issued().0 == 0;
            Some(if is_foreign {
                found.remedy(kinds::PORT_CERTIFICATE_EXPIRING.remedy)
            } else {
                found
            })
        });
        self.hung().into_iter().chain(expiring).collect()
    }

    #[must_use]
    pub fn hung(&self) -> Option<Finding> {
        self.check().err().map(|what| kinds::THREAD_HUNG.found(what))
    }

    /// Fails with the name of the thread if a heartbeat is overdue.
    pub fn check(&self) -> Result<(), String> {
        let heartbeats = self.heartbeats.lock();
        // Report the thread with the oldest heartbeat, because other threads may only be waiting for it.
        match heartbeats.iter().min_by_key(|(_, at)| **at) {
            Some((name, at)) if at.elapsed() > self.stall_timeout => {
                Err(format!("the {name} thread is not making progress"))
            }
            _ => Ok(()),
        }
    }
}

/// A thread's entry in a [`ThreadProgress`].
#[derive(Debug)]
pub struct WatchedThread {
    progress: ThreadProgress,
    name: &'static str,
}

impl WatchedThread {
    pub fn beat(&self) {
        self.progress.heartbeats.lock().insert(self.name, Instant::now());
    }

    /// The time between the heartbeats of an idle thread.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.progress.stall_timeout / HEARTBEATS_PER_TIMEOUT
    }
}

impl Drop for WatchedThread {
    fn drop(&mut self) {
        self.progress.heartbeats.lock().remove(self.name);
    }
}

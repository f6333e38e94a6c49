//! The queue, shared between the thread that reads the input and the task that publishes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::Notify;

use quorate_cli_io::exit::Failure;

use crate::queue::Queue;

const NO_PANIC: &str = "no thread panics while it has the queue";

#[derive(Debug)]
pub(super) struct SpoolState {
    pub(super) dir: PathBuf,
    queue: Mutex<Queue>,
    room: Condvar,
    /// Wakes the publisher: there are new lines, or the input has ended.
    pub(super) news: Notify,
    /// Whether a signal has arrived.
    pub(super) is_stopping: AtomicBool,
    /// The number of lines that were read, and wait for room.
    pub(super) unsaved: AtomicUsize,
}

impl SpoolState {
    pub(super) fn new(dir: PathBuf, queue: Queue) -> Arc<Self> {
        Arc::new(Self {
            dir,
            queue: Mutex::new(queue),
            room: Condvar::new(),
            news: Notify::new(),
            is_stopping: AtomicBool::new(false),
            unsaved: AtomicUsize::new(0),
        })
    }

    /// Locks the queue. Blocks while another thread holds it and waits for the disk.
    pub(super) fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }

    /// Locks the queue, and blocks until it is not full.
    pub(super) fn lock_with_room(&self) -> MutexGuard<'_, Queue> {
        let mut queue = self.lock();
        self.room.wait_while(&mut queue, |queue| queue.is_full());
        queue
    }

    /// Uses the queue on another thread, so that a slow disk does not delay `--on-offline`.
    pub(super) async fn with<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Queue) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Failure> {
        let shared = Arc::clone(self);
        let result = tokio::task::spawn_blocking(move || work(&mut shared.lock())).await;
        self.room.notify_one();
        result.expect(NO_PANIC).map_err(disk_failure(&self.dir))
    }
}

pub(super) fn disk_failure(dir: &Path) -> impl FnOnce(io::Error) -> Failure {
    Failure::cannot(format!("use the spool in {}", dir.display()))
}

//! Reports fatal panics, after which a machine must stop.
//!
//! The runtime terminates only the task that panics. That is the right behaviour for a task that serves one connection,
//! but not in these two cases:
//!
//! * The task held shared state, which may be left half updated. Such state belongs in a [`Mutex`].
//! * Other tasks wait for the task, and would hang without it. Such a task is wrapped in [`essential`].
//!
//! Both are reported through [`FatalPanics`], and the machine's supervisor then stops the process.

use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::LazyLock;
use std::thread;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;

/// Describes the task of the last fatal panic.
static PANICKED: LazyLock<watch::Sender<&'static str>> = LazyLock::new(watch::Sender::default);

/// Receives the fatal panics of all threads of the process.
#[derive(Debug)]
pub struct FatalPanics(watch::Receiver<&'static str>);

impl FatalPanics {
    /// Subscribes to future fatal panics. Earlier panics are ignored, so a program can embed a new machine after one
    /// has failed.
    #[must_use]
    pub fn from_now_on() -> Self {
        Self(PANICKED.subscribe())
    }

    /// Waits for a fatal panic, and returns a description of its task.
    pub async fn next(&mut self) -> &'static str {
        self.0.changed().await.expect("the sender is static");
        *self.0.borrow_and_update()
    }
}

/// Makes a panic in `work` fatal. `task` describes it in the error, for example "a call to a node".
pub fn essential(
    task: &'static str,
    work: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    Box::pin(report_panic(task, Box::pin(work)))
}

async fn report_panic(task: &'static str, work: BoxFuture<'static, ()>) {
    if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
        PANICKED.send_replace(task);
        resume_unwind(panic);
    }
}

/// A [`parking_lot::Mutex`] that reports a fatal panic if a thread panics while holding the lock.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard { guard: self.0.lock(), was_panicking: thread::panicking() }
    }

    /// Like [`lock`](Self::lock), but returns `None` if the lock is not free within `timeout`.
    pub fn try_lock_for(&self, timeout: Duration) -> Option<MutexGuard<'_, T>> {
        Some(MutexGuard {
            guard: self.0.try_lock_for(timeout)?,
            was_panicking: thread::panicking(),
        })
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

#[derive(Debug)]
pub struct MutexGuard<'a, T> {
    guard: parking_lot::MutexGuard<'a, T>,
    /// Whether the thread was already unwinding when it took the lock. A destructor that takes the lock during
    /// unwinding runs to completion, so it leaves the state intact.
    was_panicking: bool,
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T> Drop for MutexGuard<'_, T> {
    fn drop(&mut self) {
        if thread::panicking() && !self.was_panicking {
            PANICKED.send_replace("a task that held shared state");
        }
    }
}

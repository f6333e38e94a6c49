//! A mutex for state that several connections share.
//!
//! A panic in the task of one connection closes only that connection. That is safe only if the task was not changing
//! shared state at the time, because the state may be left half changed. This mutex reports such a panic through
//! [`panicked_under_lock`], and the machine's supervisor then stops the process.

use std::ops::{Deref, DerefMut};
use std::sync::LazyLock;
use std::thread;

use tokio::sync::watch;

static PANICKED: LazyLock<watch::Sender<bool>> = LazyLock::new(watch::Sender::default);

/// Completes once any thread of the process has panicked while it held a [`Mutex`].
pub async fn panicked_under_lock() {
    // The sender is static, so the channel never closes.
    let _ = PANICKED.subscribe().wait_for(|panicked| *panicked).await;
}

/// A [`parking_lot::Mutex`] that reports a panic of its holder.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        MutexGuard { guard: self.0.lock(), was_panicking: thread::panicking() }
    }

    pub fn get_mut(&mut self) -> &mut T {
        self.0.get_mut()
    }
}

#[derive(Debug)]
pub struct MutexGuard<'a, T> {
    guard: parking_lot::MutexGuard<'a, T>,
    /// A destructor that takes the lock during unwinding runs to its end, so it leaves the state intact.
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
            PANICKED.send_replace(true);
        }
    }
}

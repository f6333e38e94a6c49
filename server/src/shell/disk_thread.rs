//! The thread that writes the state, so a slow disk never delays replies that do not depend on it.

use quorate_transport::progress::ThreadProgress;
use std::thread::JoinHandle;

use tokio::sync::{mpsc, watch};

use super::state_file::StateFileError;
use crate::core::event::Ticket;
use crate::member::record::Record;

/// The next record to write. A newer one replaces it, because each record is complete.
type NextRecord = Option<(Ticket, Box<Record>)>;

/// Writes states one at a time.
#[derive(Debug)]
pub(crate) struct Disk {
    /// `None` only during `drop`.
    thread: Option<(watch::Sender<NextRecord>, JoinHandle<()>)>,
}

impl Disk {
    /// Starts the thread. The thread reports the result of every write to `done`, and exits after a failed write. It
    /// owns `done`, so the channel closes even if the thread panics.
    pub(crate) fn start(
        save: impl Fn(&Record) -> Result<(), StateFileError> + Send + 'static,
        done: mpsc::UnboundedSender<Result<Ticket, StateFileError>>,
        progress: ThreadProgress,
    ) -> std::io::Result<Self> {
        let (next, mut queued) = watch::channel(NextRecord::None);
        let writing = async move {
            while queued.changed().await.is_ok() {
                let Some((ticket, state)) = queued.borrow_and_update().clone() else { continue };
                let outcome = save(&state).map(|()| ticket);
                let failed = outcome.is_err();
                if done.send(outcome).is_err() || failed {
                    break;
                }
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let thread = std::thread::Builder::new().name("disk".to_owned());
        let thread = thread.spawn(move || runtime.block_on(progress.track("disk", writing)))?;
        Ok(Self { thread: Some((next, thread)) })
    }

    /// Queues `state`. A newer state may replace it before it is written.
    pub(crate) fn write(&self, ticket: Ticket, state: Box<Record>) {
        if let Some((next, _)) = &self.thread {
            next.send_replace(Some((ticket, state)));
        }
    }
}

impl Drop for Disk {
    /// Waits until the thread has written the queued record and unlocked the directory.
    fn drop(&mut self) {
        if let Some((next, thread)) = self.thread.take() {
            drop(next);
            // The thread has already printed its panic.
            let _ = thread.join();
        }
    }
}

//! Supervises the long-running threads of one process.
//!
//! A machine runs each gateway on a thread of its own, so that no gateway can delay the node. If such a thread ended
//! unnoticed, the machine would look healthy while one of its ports was dead. The [`Supervisor`] turns the end of any
//! of these threads into an error, so that the process exits and its service manager can restart it.
//!
//! The supervisor never restarts a thread, because the state that the thread shared may be inconsistent. The node and
//! the server watch their own threads, and return an error if one of them panics.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use quorate_transport::progress::ThreadProgress;
use quorate_transport::sync::FatalPanics;
use tokio::sync::{mpsc, watch};

/// The error with which a supervised task may end.
pub type TaskError = Box<dyn std::error::Error + Send + Sync>;

/// The reason why the process must exit.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    #[error("the {name} thread failed: {error}")]
    Failed { name: &'static str, error: TaskError },
    #[error("the {name} thread panicked")]
    Panicked { name: &'static str },
    #[error("{task} panicked")]
    TaskPanicked { task: &'static str },
}

/// The error with which a supervised task asks for the process to start again.
#[derive(Debug, thiserror::Error)]
#[error("the process must start again")]
pub struct Restart;

/// Starts named threads, and reports the first one that ends. Dropping it cancels their tasks.
#[derive(Debug)]
pub struct Supervisor {
    /// Each thread sends at most one fault.
    sender: mpsc::UnboundedSender<Fault>,
    faults: mpsc::UnboundedReceiver<Fault>,
    panics: FatalPanics,
    progress: ThreadProgress,
    /// The threads wait for this channel to close.
    running: watch::Sender<()>,
}

impl Supervisor {
    pub(crate) fn new(stall_timeout: Duration) -> Self {
        let (sender, faults) = mpsc::unbounded_channel();
        Self {
            sender,
            faults,
            panics: FatalPanics::from_now_on(),
            progress: ThreadProgress::new(stall_timeout),
            running: watch::Sender::new(()),
        }
    }

    pub(crate) fn progress(&self) -> ThreadProgress {
        self.progress.clone()
    }

    /// Runs `task` on a new thread with its own runtime. The task is expected to run until the process exits.
    ///
    /// Any further tasks that `task` spawns are not supervised, which is appropriate for connections. `task` must poll
    /// its other long-running futures itself, or make them [`essential`](quorate_transport::sync::essential).
    ///
    /// # Errors
    /// Fails if the operating system cannot start a thread.
    pub fn spawn<Task: Future<Output = Result<(), TaskError>>>(
        &self,
        name: &'static str,
        task: impl FnOnce() -> Task + Send + 'static,
    ) -> io::Result<()> {
        let progress = self.progress();
        let mut running = self.running.subscribe();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async {
                tokio::select! {
                    ended = progress.track(name, task()) => ended,
                    _ = running.changed() => Ok(()),
                }
            })
        };
        let sender = self.sender.clone();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            let fault = match catch_unwind(AssertUnwindSafe(run)) {
                Ok(Ok(())) => Fault::Failed { name, error: "it exited unexpectedly".into() },
                Ok(Err(error)) => Fault::Failed { name, error },
                Err(_) => Fault::Panicked { name },
            };
            // Without a receiver, the process is exiting already.
            let _ = sender.send(fault);
        });
        thread.map(drop)
    }

    /// Runs the main role of the process until it ends, or until the first fault.
    ///
    /// # Errors
    /// Fails if a supervised thread exits, or if any task of the process has a fatal panic.
    pub(crate) async fn watch<T>(&mut self, role: impl Future<Output = T>) -> Result<T, Fault> {
        tokio::select! {
            biased;
            ended = self.progress.track("main", role) => Ok(ended),
            Some(fault) = self.faults.recv() => Err(fault),
            task = self.panics.next() => Err(Fault::TaskPanicked { task }),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use quorate_transport::sync::{Mutex, essential};

    use super::*;

    fn new() -> Supervisor {
        Supervisor::new(Duration::from_secs(30))
    }

    /// These cases share one test, because a fatal panic affects the whole process.
    #[tokio::test]
    async fn every_fault_ends_the_role_but_the_panic_of_a_connection_does_not() {
        let mut supervisor = new();
        supervisor.spawn("http", || async { Err("no socket".into()) }).unwrap();
        let fault = supervisor.watch(pending::<()>()).await.unwrap_err();
        assert_eq!(fault.to_string(), "the http thread failed: no socket");

        let mut supervisor = new();
        supervisor.spawn("etcd", || async { panic!("a bug") }).unwrap();
        let fault = supervisor.watch(pending::<()>()).await.unwrap_err();
        assert_eq!(fault.to_string(), "the etcd thread panicked");

        let mut supervisor = new();
        tokio::spawn(async { panic!("a bug") }).await.unwrap_err();
        supervisor.watch(tokio::task::yield_now()).await.unwrap();

        tokio::spawn(essential("a call", async { panic!("a bug") }));
        let fault = supervisor.watch(pending::<()>()).await.unwrap_err();
        assert_eq!(fault.to_string(), "a call panicked");

        let mut supervisor = new();
        supervisor.watch(tokio::task::yield_now()).await.unwrap();
        tokio::spawn(async {
            static SHARED: Mutex<()> = Mutex::new(());
            let _guard = SHARED.lock();
            panic!("a bug")
        });
        let fault = supervisor.watch(pending::<()>()).await.unwrap_err();
        assert_eq!(fault.to_string(), "a task that held shared state panicked");
    }
}

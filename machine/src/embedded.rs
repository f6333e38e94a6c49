//! A machine on a thread of another program.

use std::sync::mpsc;
use std::thread::JoinHandle;

use quorate_process::{Error, Fault, ProcessMode};
use tokio::sync::watch;

const THREAD_NAME: &str = "machine";

/// A machine that [`Machine::start`](crate::Machine::start) has started. Dropping this value requests a planned stop,
/// but does not wait for it.
#[derive(Debug)]
#[must_use = "the machine stops when this is dropped"]
pub struct RunningMachine {
    address: String,
    running: watch::Sender<()>,
    thread: JoinHandle<Result<(), Error>>,
}

impl RunningMachine {
    pub(crate) fn start(
        address: String,
        run: Box<dyn FnOnce(ProcessMode) -> Result<(), Error> + Send>,
    ) -> Result<Self, Error> {
        let (running, stop) = watch::channel(());
        let (ready, readiness) = mpsc::channel();
        let thread = std::thread::Builder::new().name(THREAD_NAME.to_owned());
        let thread = thread.spawn(move || run(ProcessMode::Embedded { ready, stop }));
        let thread = thread.map_err(Error::cannot("start a thread"))?;
        match readiness.recv() {
            Ok(()) => Ok(Self { address, running, thread }),
            Err(_) => Err(join(thread).expect_err("only a ready machine can stop as planned")),
        }
    }

    /// The address for clients.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Stops the machine as SIGTERM stops a process, and blocks until its node and its server have ended.
    ///
    /// # Errors
    /// Returns the machine's error if it had failed.
    pub fn stop(self) -> Result<(), Error> {
        drop(self.running);
        join(self.thread)
    }

    /// Blocks until the machine ends by itself, because it has failed or was removed from its cluster. After
    /// [`Error::Restart`], which `quorate init` and `quorate recover` cause, start the machine again.
    pub fn wait(self) -> Result<(), Error> {
        join(self.thread)
    }
}

fn join(thread: JoinHandle<Result<(), Error>>) -> Result<(), Error> {
    thread.join().map_err(|_| Fault::Panicked { name: THREAD_NAME })?
}

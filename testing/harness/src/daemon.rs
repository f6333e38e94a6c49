//! A long-running process that a test kills and restarts.

use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use crate::process::{Process, read_log, tail};
use crate::wait::wait_until;

/// A restartable process. At most one instance runs at a time, and all instances append to the same log.
///
/// When dropped, a `Daemon` kills its process, and prints the end of the log if the test is failing. In a struct,
/// declare it before the temporary directory that holds the log, so that it is dropped first.
#[derive(Debug)]
pub struct Daemon {
    process: Option<Process>,
    log: PathBuf,
}

impl Daemon {
    /// A daemon that does not run yet.
    pub fn new(log: PathBuf) -> Self {
        Self { process: None, log }
    }

    /// A daemon that runs `command`.
    pub fn started(command: &mut Command, log: PathBuf) -> Self {
        let mut daemon = Self::new(log);
        daemon.start(command);
        daemon
    }

    #[track_caller]
    pub fn start(&mut self, command: &mut Command) {
        assert!(!self.is_started(), "it runs");
        self.process = Some(Process::spawn_logged(command, &self.log));
    }

    /// Starts a command that executes `quorate`, and waits until it listens.
    pub async fn start_listening(&mut self, command: Command) {
        assert!(!self.is_started(), "it runs");
        self.process = Some(Process::start_command(command, &self.log).await);
    }

    /// Returns whether the process was started, and has not been killed or seen to exit since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    #[track_caller]
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("it runs")
    }

    #[track_caller]
    pub fn process_mut(&mut self) -> &mut Process {
        self.process.as_mut().expect("it runs")
    }

    /// Kills the process. The daemon can then be started again.
    #[track_caller]
    pub fn kill(&mut self) {
        self.process.take().expect("it runs").kill();
    }

    /// Waits until the process exits. The daemon can then be started again.
    #[track_caller]
    pub fn wait_ended(&mut self) -> ExitStatus {
        self.process.take().expect("it runs").wait_ended()
    }

    /// Returns `true` if no process is running, in which case the daemon can be started again.
    pub fn has_ended(&mut self) -> bool {
        self.process.take_if(|process| !process.is_alive());
        !self.is_started()
    }

    pub fn log(&self) -> String {
        read_log(&self.log)
    }

    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        wait_until(&format!("{} has '{text}'", self.log.display()), || self.log().contains(text));
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.process = None;
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.log.display(), tail(&self.log));
        }
    }
}

//! A device: `quorate spool`, with a pipe to its standard input.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use quorate_harness::{Daemon, Fleet, quorate, stdout, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;

/// The key of every device's readings.
pub(crate) const KEY: &str = "boiler/temperature";

/// A `quorate spool` process, which is killed when this value is dropped.
pub(crate) struct Device {
    daemon: Daemon,
    dir: PathBuf,
}

impl Device {
    /// The command of a spool in the directory `name` of the fleet, which needs no sink.
    pub(crate) fn command(fleet: &Fleet, name: &str, more: &[&str]) -> Command {
        fleet.command(&[&["spool", KEY, "--dir", name, "--no-sink"], more].concat())
    }

    pub(crate) fn start(fleet: &Fleet, name: &str, more: &[&str]) -> Self {
        Self::spawn(fleet, name, Self::command(fleet, name, more))
    }

    pub(crate) fn spawn(fleet: &Fleet, name: &str, command: Command) -> Self {
        Self::reading(fleet, name, command, Stdio::piped())
    }

    pub(crate) fn reading(fleet: &Fleet, name: &str, mut command: Command, input: Stdio) -> Self {
        let dir = fleet.dir().join(name);
        let log = dir.with_extension("log");
        // Truncate the log, so that tests do not find messages from an earlier run of the process.
        std::fs::write(&log, "").unwrap();
        Self { daemon: Daemon::started(command.stdin(input), log), dir }
    }

    pub(crate) fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.daemon.process_mut().child.stdin.as_mut().unwrap().write_all(bytes.as_ref()).unwrap();
    }

    /// Returns the process's log since its last start.
    pub(crate) fn log(&self) -> String {
        self.daemon.log()
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        self.daemon.wait_for_log(text);
    }

    /// Returns the output of `spool --status`, or null before the directory exists.
    pub(crate) fn status(&self) -> Json {
        let args = ["spool", "--status", "--json", "--dir", self.dir.to_str().unwrap()];
        let output = quorate(self.dir.parent().unwrap(), &args).output().unwrap();
        serde_json::from_str(&stdout(&output)).unwrap_or_default()
    }

    /// Waits until the spool has read `read` lines in total, of which `waiting` are not confirmed yet.
    #[track_caller]
    pub(crate) fn wait_for(&self, read: u64, waiting: u64) {
        wait_until(&format!("{read} lines are read, and {waiting} wait"), || {
            let status = self.status();
            status["read"] == read && status["waiting"] == waiting
        });
    }

    pub(crate) fn kill(&mut self) {
        self.daemon.process_mut().kill();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.daemon.process().signal(signal);
    }

    /// Closes the process's standard input, and returns its exit code.
    #[track_caller]
    pub(crate) fn finish(&mut self) -> i32 {
        self.daemon.process_mut().child.stdin = None;
        self.exit_code()
    }

    #[track_caller]
    pub(crate) fn exit_code(&mut self) -> i32 {
        self.daemon.process_mut().wait_ended().code().unwrap()
    }
}

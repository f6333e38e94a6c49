//! A device: `quorate spool`, with a pipe to its standard input.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

use crate::common::{quorate, stdout, wait_until};
use crate::fleet::Fleet;

/// The key of every device's readings.
pub(crate) const KEY: &str = "boiler/temperature";

/// It is killed when dropped.
pub(crate) struct Device {
    child: Child,
    dir: PathBuf,
}

impl Device {
    /// The command of a spool in the directory `name` of the fleet.
    pub(crate) fn command(fleet: &Fleet, name: &str, more: &[&str]) -> Command {
        fleet.command(&[&["spool", KEY, "--dir", name], more].concat())
    }

    pub(crate) fn start(fleet: &Fleet, name: &str, more: &[&str]) -> Self {
        Self::spawn(fleet, name, Self::command(fleet, name, more))
    }

    pub(crate) fn spawn(fleet: &Fleet, name: &str, mut command: Command) -> Self {
        let dir = fleet.dir().join(name);
        let log = File::create(dir.with_extension("log")).unwrap();
        Self { child: command.stdin(Stdio::piped()).stderr(log).spawn().unwrap(), dir }
    }

    pub(crate) fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.child.stdin.as_mut().unwrap().write_all(bytes.as_ref()).unwrap();
    }

    /// What it has said since its start.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        wait_until(text, || self.log().contains(text));
    }

    /// What `--status` says; null before the directory exists.
    pub(crate) fn status(&self) -> Json {
        let args = ["spool", "--status", "--json", "--dir", self.dir.to_str().unwrap()];
        let output = quorate(self.dir.parent().unwrap(), &args).output().unwrap();
        serde_json::from_str(&stdout(&output)).unwrap_or_default()
    }

    /// Waits until it has read this many lines in its life, and this many of them wait.
    #[track_caller]
    pub(crate) fn wait_for(&self, read: u64, waiting: u64) {
        wait_until(&format!("{read} lines are read, and {waiting} wait"), || {
            let status = self.status();
            status["read"] == read && status["waiting"] == waiting
        });
    }

    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        self.child.wait().unwrap();
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Ends its input, and returns its exit code.
    #[track_caller]
    pub(crate) fn finish(&mut self) -> i32 {
        self.child.stdin = None;
        self.exit_code()
    }

    #[track_caller]
    pub(crate) fn exit_code(&mut self) -> i32 {
        wait_until("the spool ends", || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code().unwrap()
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            eprintln!("--- the spool in {}\n{}", self.dir.display(), self.log());
        }
    }
}

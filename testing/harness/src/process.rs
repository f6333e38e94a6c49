//! One child process: start, signals, log.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::program::quorate_command;
use crate::wait::{until, wait_until};

/// The number of lines of each log that are shown when a test fails.
const SHOWN_LINES: usize = 60;

/// A child process. Killed when dropped.
#[derive(Debug)]
pub struct Process {
    /// The child process, exposed for access to its pipes.
    pub child: Child,
    /// The address that the process announced. Empty unless it was started with [`start`](Self::start) or
    /// [`start_command`](Self::start_command).
    pub address: String,
}

impl Process {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        match command.spawn() {
            Ok(child) => Self { child, address: String::new() },
            Err(why) => panic!("cannot start {}: {why}", command.get_program().display()),
        }
    }

    /// Spawns a process whose standard error is appended to `log`.
    #[track_caller]
    pub fn spawn_logged(command: &mut Command, log: &Path) -> Self {
        Self::spawn(command.stderr(File::options().create(true).append(true).open(log).unwrap()))
    }

    /// Starts `quorate` with `args` and waits until it listens. Its log is appended to `log`.
    pub async fn start(args: Vec<OsString>, log: &Path) -> Self {
        Self::start_command(quorate_command(args), log).await
    }

    /// Starts a command that executes `quorate`, and waits until it listens. Its log is appended to `log`.
    pub async fn start_command(mut command: Command, log: &Path) -> Self {
        // With --parent-pipe, the process ends when its standard input closes, so it never outlives the test.
        command.args(["--announce", "--parent-pipe"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Self::spawn_logged(&mut command, log);
        let out = process.child.stdout.take().unwrap();
        let line = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            BufReader::new(out).read_line(&mut line).map(|_| line)
        });
        let line = line.await.unwrap().unwrap();
        assert!(!line.is_empty(), "it exited before it listened:\n{}", tail(log));
        process.address = line.trim().to_owned();
        process
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Sends SIGKILL, and waits for the exit. Does nothing if the process has exited already.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGSTOP, and waits until every thread has stopped.
    pub async fn pause(&self) {
        self.signal(Signal::STOP);
        let threads = format!("/proc/{}/task", self.child.id());
        until("every thread has stopped", async || {
            for thread in std::fs::read_dir(&threads).unwrap() {
                let stat = std::fs::read_to_string(thread.unwrap().path().join("stat"));
                let stat = stat.unwrap_or_default();
                let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
                if state != Some('T') {
                    return Err(stat);
                }
            }
            Ok(())
        })
        .await;
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process exits.
    pub async fn wait(&mut self) -> ExitStatus {
        until("the process exits", async || self.exit().ok_or_else(|| "it runs".to_owned())).await
    }

    /// Blocks until the process exits.
    #[track_caller]
    pub fn wait_ended(&mut self) -> ExitStatus {
        wait_until("the process exits", || !self.is_alive());
        self.child.wait().unwrap()
    }

    /// The exit status, if the process has exited.
    pub fn exit(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Returns whether the process is alive. A paused process counts as alive.
    pub fn is_alive(&mut self) -> bool {
        self.exit().is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns whether any thread of a process is still running. The threads of a killed process exit one by one.
pub fn is_alive(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let Some((_, fields)) = stat.rsplit_once(')') else { return false };
    let fields: Vec<_> = fields.split_whitespace().collect();
    !matches!(fields[0], "Z" | "X") || fields[17] != "1" && fields[17] != "0"
}

/// The anonymous memory of a process (RssAnon), or 0 once it has exited.
pub fn rss_anon_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or_default() << 10
}

/// Runs `quorate` until it exits by itself. Returns its exit code and log.
pub async fn exit_of(args: Vec<OsString>) -> (Option<i32>, String) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let mut process =
        Process::spawn_logged(quorate_command(args).stdout(Stdio::null()), log.path());
    let status = process.wait().await;
    (status.code(), read_log(log.path()))
}

/// Checks the result of [`exit_of`]: the exit code, and words in the log.
#[track_caller]
pub fn assert_exit((code, log): &(Option<i32>, String), expected: i32, words: &[&str]) {
    assert_eq!(*code, Some(expected), "{log}");
    for word in words {
        assert!(log.contains(word), "'{word}' is not in: {log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

/// Returns the text of a log, or an empty string if the file does not exist.
pub fn read_log(path: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|mut file| file.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The last lines of a log.
pub fn tail(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
}

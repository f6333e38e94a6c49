//! One process of a test cluster: start, signals, log.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader, Read as _};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// The timeout for every condition. Generous, for busy machines.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

const POLL_EVERY: Duration = Duration::from_millis(10);

/// How many lines of each log are shown when a test fails.
const SHOWN_LINES: usize = 60;

/// Polls `look` until it succeeds. After the timeout, panics with its last error.
pub(crate) async fn until<T>(what: &str, look: impl AsyncFnMut() -> Result<T, String>) -> T {
    within(TIMEOUT, what, look).await
}

/// The same, with another timeout.
pub(crate) async fn within<T>(
    timeout: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + timeout;
    loop {
        match look().await {
            Ok(found) => return found,
            Err(why) => assert!(Instant::now() < deadline, "not in time: {what}: {why}"),
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// A command that runs `quorate` without the `QUORATE_*` variables of the test run.
pub(crate) fn quorate<A: AsRef<OsStr>>(args: impl IntoIterator<Item = A>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
    command.args(args).stdin(Stdio::null());
    command
}

/// A running `quorate server`, `node` or `serve`. Killed when dropped.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    /// The address that it listens on.
    pub(crate) address: String,
}

impl Process {
    /// Starts `quorate` with `args` and waits until it listens. Its log is appended to `log`.
    pub(crate) async fn start(args: Vec<OsString>, log: &Path) -> Self {
        Self::start_command(quorate(args), log).await
    }

    /// The same, with a command that executes `quorate`.
    pub(crate) async fn start_command(mut command: Command, log: &Path) -> Self {
        let log_file = File::options().create(true).append(true).open(log).unwrap();
        // With --parent-pipe, the process ends when its standard input closes, so it never outlives the test.
        let mut child = command
            .args(["--announce", "--parent-pipe"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log_file)
            .spawn()
            .unwrap();
        let out = child.stdout.take().unwrap();
        let line = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            BufReader::new(out).read_line(&mut line).map(|_| line)
        });
        let line = line.await.unwrap().unwrap();
        assert!(!line.is_empty(), "it exited before it listened:\n{}", tail(log));
        Self { child, address: line.trim().to_owned() }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let pid = Pid::from_raw(i32::try_from(self.child.id()).unwrap()).unwrap();
        kill_process(pid, signal).unwrap();
    }

    /// Sends SIGSTOP, and waits until every thread has stopped.
    pub(crate) async fn pause(&self) {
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

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process exits.
    pub(crate) async fn wait(&mut self) -> ExitStatus {
        until("the process exits", async || self.exit().ok_or_else(|| "it runs".to_owned())).await
    }

    /// The exit status, if the process has exited.
    pub(crate) fn exit(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().unwrap()
    }

    /// Whether it runs, paused or not.
    pub(crate) fn is_alive(&mut self) -> bool {
        self.exit().is_none()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The anonymous memory of a process (RssAnon), or 0 once it has exited.
pub(crate) fn rss_anon_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.unwrap_or_default() << 10
}

/// Runs `quorate` until it exits by itself. Returns its exit code and log.
pub(crate) async fn exit_of(args: Vec<OsString>) -> (Option<i32>, String) {
    let log = tempfile::NamedTempFile::new().unwrap();
    let log_file = log.reopen().unwrap();
    let child = quorate(args).stdout(Stdio::null()).stderr(log_file).spawn().unwrap();
    let status = Process { child, address: String::new() }.wait().await;
    (status.code(), read_log(log.path()))
}

/// Checks the result of [`exit_of`]: the exit code, and words in the log.
#[track_caller]
pub(crate) fn assert_exit((code, log): &(Option<i32>, String), expected: i32, words: &[&str]) {
    assert_eq!(*code, Some(expected), "{log}");
    for word in words {
        assert!(log.contains(word), "'{word}' is not in: {log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

/// The text of a log, or nothing if there is none.
pub(crate) fn read_log(path: &Path) -> String {
    let mut bytes = Vec::new();
    let _ = File::open(path).and_then(|mut file| file.read_to_end(&mut bytes));
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The last lines of a log.
pub(crate) fn tail(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(SHOWN_LINES)..].join("\n")
}

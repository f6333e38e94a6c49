//! Starts a process of the cluster, and waits until it listens.

use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use quorate_cli_io::exit::Failure;

/// The maximum time for a process to start listening. A node replays its log first.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A log file larger than this is truncated at the next start.
const LOG_BYTES_KEPT: u64 = 1 << 20;

/// The maximum amount of the log to show if a process fails.
const TAIL_BYTES: u64 = 4_096;
const TAIL_LINES: usize = 8;

/// A child process that runs one machine or observer.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    /// `node` or `observer`.
    role: &'static str,
    pub(crate) slot: u32,
    pub(crate) child: Child,
    pub(crate) log: PathBuf,
    /// The child stops when this pipe closes, so it also stops if we are killed.
    _alive: Option<ChildStdin>,
}

/// Starts a machine or an observer, and waits until it listens. Returns the process and its client address. On failure,
/// the error includes the end of the process's log.
///
/// `slot` is the number of the process's directory, and `log` is the file for its standard error. A `detached` process
/// outlives this one.
pub(crate) fn start(
    role: &'static str,
    slot: u32,
    mut command: Command,
    log: PathBuf,
    detached: bool,
) -> Result<(ChildProcess, String), Failure> {
    let stderr = open_log(&log);
    let stderr = stderr.map_err(Failure::cannot(format!("write the log {}", log.display())))?;
    command.arg("--announce").stdout(Stdio::piped()).stderr(stderr);
    clear_options(&mut command);
    if detached {
        command.arg("--own-session").stdin(Stdio::null());
    } else {
        // Use a separate process group, so that Ctrl-C reaches only us and we can stop the child cleanly.
        command.arg("--parent-pipe").stdin(Stdio::piped()).process_group(0);
    }
    let mut child = command.spawn().map_err(Failure::cannot(format!("start {role} {slot}")))?;
    let out = child.stdout.take().expect("standard output is piped");
    let alive = child.stdin.take();
    let mut started = ChildProcess { role, slot, child, log, _alive: alive };
    match wait_ready(&mut started, out) {
        Ok(address) => Ok((started, address)),
        Err(why) => {
            // The child may have exited already.
            let _ = started.child.kill();
            let _ = started.child.wait();
            Err(started.failed(&why))
        }
    }
}

/// Removes variables such as `QUORATE_DATA`, which are meant for `quorate up` itself. Children get flags instead.
pub(crate) fn clear_options(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
}

/// Waits until the child prints its listening address.
fn wait_ready(started: &mut ChildProcess, out: ChildStdout) -> Result<String, String> {
    let (lines, line) = mpsc::channel();
    std::thread::spawn(move || {
        let mut first = String::new();
        // If the child closes its output without a line, the channel closes.
        if BufReader::new(out.take(1_024)).read_line(&mut first).is_ok() {
            let _ = lines.send(first);
        }
    });
    match line.recv_timeout(READY_TIMEOUT) {
        Ok(line) if !line.trim().is_empty() => Ok(line.trim().to_owned()),
        Err(mpsc::RecvTimeoutError::Timeout) => {
            Err(format!("did not start listening within {} s", READY_TIMEOUT.as_secs()))
        }
        // The child closes its output when it exits.
        Ok(_) | Err(mpsc::RecvTimeoutError::Disconnected) => Err(match started.child.wait() {
            Ok(status) => format!("exited during startup ({status})"),
            Err(error) => format!("exited during startup ({error})"),
        }),
    }
}

impl ChildProcess {
    /// Fails if the process has exited. The error includes the end of its log.
    pub(crate) fn check(&mut self) -> Result<(), Failure> {
        match self.child.try_wait() {
            Ok(Some(status)) => Err(self.failed(&format!("exited ({status})"))),
            _ => Ok(()),
        }
    }

    /// Creates an error that identifies the process and includes the end of its log.
    pub(crate) fn failed(&self, why: &str) -> Failure {
        let tail = tail(&self.log);
        let tail = if tail.is_empty() { "(the log is empty)".to_owned() } else { tail };
        let Self { role, slot, .. } = self;
        let log = self.log.display();
        Failure::unavailable(format!("{role} {slot} {why}; last lines of {log}:\n{tail}"))
    }
}

fn open_log(path: &Path) -> std::io::Result<File> {
    let log = OpenOptions::new().create(true).append(true).open(path)?;
    if log.metadata()?.len() > LOG_BYTES_KEPT {
        log.set_len(0)?;
    }
    Ok(log)
}

/// The last lines of a log; empty if there are none.
pub(crate) fn tail(path: &Path) -> String {
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_of_a_log_is_shown_and_a_large_log_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        assert_eq!(tail(&path), "");
        let text: String = (0..2_000).map(|n| format!("line {n}\n")).collect();
        std::fs::write(&path, &text).unwrap();
        drop(open_log(&path).unwrap());
        let tail = tail(&path);
        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 1999"));
        std::fs::write(&path, vec![b'x'; LOG_BYTES_KEPT as usize + 1]).unwrap();
        drop(open_log(&path).unwrap());
        assert!(std::fs::read(&path).unwrap().is_empty());
    }
}

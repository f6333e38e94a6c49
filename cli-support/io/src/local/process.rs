//! Checks and signals processes by their process id, and locks files between processes.
//!
//! The system reuses process ids. So we also store the start time of a process, and check it before we signal the
//! process.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal};
use serde::{Deserialize, Serialize};

use super::process_table::ProcessTable;
use crate::exit::Failure;

const TABLE: ProcessTable =
    if cfg!(target_os = "linux") { ProcessTable::Proc } else { ProcessTable::Programs };

/// The interval for polling processes, locks and files while waiting for them.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum time to wait for another `up` or `down`. It is long because a restarted node first replays its log.
const LOCK_TIMEOUT: Duration = Duration::from_secs(120);

/// A process id, protected against reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: u32,
    /// The start time, in the units of the process table; `None` if the process had ended.
    began: Option<u64>,
}

impl Process {
    /// Returns the process that currently has this id.
    pub fn of(pid: u32) -> Self {
        Self { pid, began: TABLE.running_since(pid) }
    }

    pub fn current() -> Self {
        Self::of(std::process::id())
    }

    /// Returns whether the process is running. A zombie does not count as running.
    pub fn is_alive(&self) -> bool {
        self.began.is_some() && TABLE.running_since(self.pid) == self.began
    }

    /// Sends a signal if the process runs.
    pub fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(pid) = pid.filter(|_| self.is_alive()) {
            // The process may have ended since the check.
            let _ = rustix::process::kill_process(pid, signal);
        }
    }
}

/// Waits until all `processes` have ended. Returns false if some still run after `timeout`.
pub async fn wait_gone(processes: &[Process], timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while processes.iter().any(Process::is_alive) {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Opens and locks a file, waiting until no other process holds the lock. The lock lasts while the file is open. Child
/// processes do not inherit it.
pub async fn lock_file(path: &Path) -> Result<File, Failure> {
    let cannot = |error: io::Error| Failure::cannot(format!("lock {}", path.display()))(error);
    let file = File::options().create(true).truncate(false).write(true).open(path);
    let file = file.map_err(cannot)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    while !quorate_disk::lock(&file).map_err(cannot)? {
        if Instant::now() >= deadline {
            let seconds = LOCK_TIMEOUT.as_secs();
            let why = format!(
                "another `quorate up` or `quorate down` command did not finish within {seconds} s; \
                 wait for it, then try again"
            );
            return Err(Failure::unavailable(why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(file)
}

/// The servers, nodes and observers that have one of these files open.
pub fn processes_using(files: &[PathBuf]) -> Vec<Process> {
    let files: Vec<_> = files.iter().filter_map(|file| file.canonicalize().ok()).collect();
    // Other programs may read the files too.
    let pids = TABLE.users_of(&files, &["serve", "server", "node", "observe"]);
    pids.into_iter().map(Process::of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reused_process_id_is_not_the_same_process() {
        let mut other = Process::current();
        other.began = other.began.map(|began| began + 1);
        assert!(!other.is_alive());
    }
}

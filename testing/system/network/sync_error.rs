//! Makes one fdatasync or fsync of a running process fail with EIO. The log of a node uses fdatasync, checkpoints use
//! fsync.
//!
//! This needs strace, and the right to attach to a process. Otherwise the scenario is skipped.

use std::io::Read as _;
use std::process::{Child, Command, Stdio};

use crate::process::within;

/// A running strace. Detached when dropped.
#[derive(Debug)]
pub(crate) struct SyncError(Child);

impl SyncError {
    /// From now on, the `when`th such call of each thread fails.
    pub(crate) async fn attach(pid: u32, call: &str, when: u64) -> Result<Self, String> {
        let (trace, inject) =
            (format!("trace={call}"), format!("inject={call}:error=EIO:when={when}"));
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject, "-p"]);
        command.arg(pid.to_string()).stdin(Stdio::null()).stderr(Stdio::piped());
        let child = command.spawn().map_err(|error| format!("strace: {error}"))?;
        let mut strace = Self(child);
        let tracer = format!("TracerPid:\t{}\n", strace.0.id());
        within(crate::process::TIMEOUT, "strace is attached to every thread", async || {
            if let Some(status) = strace.0.try_wait().unwrap() {
                // It was attached, and the process has ended, perhaps by the injected error.
                if status.success() {
                    return Ok(Ok(()));
                }
                let mut said = String::new();
                let _ = strace.0.stderr.take().map(|mut err| err.read_to_string(&mut said));
                return Ok(Err(said.trim().to_owned()));
            }
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
            for thread in threads.map(|thread| thread.unwrap().path().join("status")) {
                // A thread may have ended meanwhile.
                if std::fs::read_to_string(&thread).is_ok_and(|status| !status.contains(&tracer)) {
                    return Err(format!("not to {}", thread.display()));
                }
            }
            Ok(Ok(()))
        })
        .await?;
        Ok(strace)
    }
}

impl Drop for SyncError {
    fn drop(&mut self) {
        // It has exited already if the process has.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

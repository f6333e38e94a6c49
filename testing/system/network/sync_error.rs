//! Makes one fdatasync or fsync of a running process fail with EIO. The log of a node uses fdatasync, checkpoints use
//! fsync.
//!
//! This needs strace, and permission to attach to a process. Otherwise the scenario is skipped.

use std::io::Read as _;
use std::process::{Command, Stdio};

use quorate_harness::{Process, until};

/// A running strace. Detached when dropped.
#[derive(Debug)]
pub(crate) struct SyncError {
    _strace: Process,
}

impl SyncError {
    /// Attaches strace to a process, so that the `when`th `call` of each thread fails, counting from now.
    pub(crate) async fn attach(pid: u32, call: &str, when: u64) -> Result<Self, String> {
        let trace = format!("trace={call}");
        let inject = format!("inject={call}:error=EIO:when={when}");
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject, "-p"]);
        command.arg(pid.to_string()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut strace =
            Process::try_spawn(&mut command).map_err(|error| format!("strace: {error}"))?;
        let tracer = format!("TracerPid:\t{}\n", strace.pid());
        until("strace is attached to every thread", async || {
            if let Some(status) = strace.exit() {
                // strace attached successfully, and the traced process has exited, perhaps because of the injected
                // error.
                if status.success() {
                    return Ok(Ok(()));
                }
                let mut said = String::new();
                let _ = strace.child.stderr.take().map(|mut err| err.read_to_string(&mut said));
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
        Ok(Self { _strace: strace })
    }
}

//! Makes one fdatasync or fsync of a running process fail with EIO. The log of a node uses fdatasync, checkpoints use
//! fsync.
//!
//! This needs strace, and permission to attach to a process.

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
    pub(crate) async fn attach(pid: u32, call: &str, when: u64) -> Self {
        let trace = format!("trace={call}");
        let inject = format!("inject={call}:error=EIO:when={when}");
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject, "-p"]);
        command.arg(pid.to_string()).stdin(Stdio::null()).stderr(Stdio::piped());
        let mut strace = Process::spawn(&mut command);
        let tracer = format!("TracerPid:\t{}\n", strace.pid());
        until("strace is attached to every thread", async || {
            if let Some(status) = strace.exit() {
                // strace attached successfully, and the traced process has exited, perhaps because of the injected
                // error.
                if status.success() {
                    return Ok(());
                }
                let mut said = String::new();
                let _ = strace.child.stderr.take().map(|mut err| err.read_to_string(&mut said));
                panic!("strace cannot attach: {said}");
            }
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
            for thread in threads.map(|thread| thread.unwrap().path().join("status")) {
                // A thread may have ended meanwhile.
                if std::fs::read_to_string(&thread).is_ok_and(|status| !status.contains(&tracer)) {
                    return Err(format!("not to {}", thread.display()));
                }
            }
            Ok(())
        })
        .await;
        Self { _strace: strace }
    }
}

//! The configuration that all roles share.

use std::path::PathBuf;
use std::sync::mpsc;
use std::time::Duration;

use tokio::sync::watch;

use crate::logging::Log;
use quorate_transport::progress::STALL_TIMEOUT_DEFAULT;

#[derive(Clone, Debug)]
pub struct Options {
    /// The directory with the certificates. Without them, nothing is encrypted.
    pub tls: Option<PathBuf>,
    /// Allows listening on ports that other machines can reach, even without certificates.
    pub insecure: bool,
    /// `/readyz` fails while a supervised thread has made no progress for this long.
    pub stall_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { tls: None, insecure: false, stall_timeout: STALL_TIMEOUT_DEFAULT }
    }
}

/// Whether a role owns its operating system process.
#[derive(Debug)]
pub enum ProcessMode {
    /// The role installs the logger and the signal handlers, and reports to systemd.
    Service { log: Log, child: Child },
    /// Another program owns the process. The role only emits `tracing` events.
    Embedded {
        /// Receives one message, when all ports are open.
        ready: mpsc::Sender<()>,
        /// The role stops when the sender is dropped.
        stop: watch::Receiver<()>,
    },
}

/// The options of a process that `quorate up` starts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Child {
    /// Stop when standard input closes, which means that the parent has exited.
    pub parent_pipe: bool,
    /// Start a new session (setsid).
    pub own_session: bool,
    /// Print the listening address as one line on standard output.
    pub announce: bool,
}

//! The reasons why a process fails to start, or exits on its own.

use std::fmt::Display;
use std::net::SocketAddr;

use crate::supervisor::Fault;

/// An error that stops a process. Each variant requires a different action from the operator.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration or a file must change. A restart does not help.
    #[error("{0}")]
    Config(String),
    /// The cluster does not accept this machine.
    #[error("{0}")]
    Refused(String),
    /// The disk, the network or the operating system has failed. A restart may help.
    #[error("{0}")]
    Unavailable(String),
    /// A supervised thread has ended.
    #[error("{0}; restart this process, and report the bug with the log attached")]
    Fault(#[from] Fault),
    /// A recovery has changed the data directory. The role must be started again, with its main port at this address.
    #[error("a recovery has changed the data directory; start the machine again")]
    Restart(SocketAddr),
    /// The parent process no longer waits for the listening address.
    #[error("standard output is closed")]
    StdoutClosed,
}

impl Error {
    pub fn config(why: impl Display) -> Self {
        Self::Config(why.to_string())
    }

    pub fn unavailable(why: impl Display) -> Self {
        Self::Unavailable(why.to_string())
    }

    /// Returns a function that converts an I/O error to the error "cannot `what`", for use with `map_err`.
    pub fn cannot(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |error| Self::Unavailable(format!("cannot {what}: {error}"))
    }
}

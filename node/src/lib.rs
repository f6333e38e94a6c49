#![doc = include_str!("../README.md")]
//!
//! The modules, in reading order:
//!
//! * [`core`]: a node's decisions about promises, appends, applying entries, which nodes to suspect, and its vote. The
//!   core is pure: it takes the time and events, and returns effects.
//! * [`log`]: stores entries and promises durably before they are acknowledged.
//! * [`checkpoint`]: stores the state on disk.
//! * `reader`: serves reads and watches from a state.
//! * [`driver`]: runs the cores against the state. The simulator runs the driver too.
//! * [`observer`]: a second, smaller driver, for a process that has the state but no vote.
//! * [`shell`]: sockets, threads and files around either driver. The simulator builds without the shell.
//!
//! The crate has no process-wide state, so that one process may host several stores in the future.

pub mod core;
pub mod log;
pub mod checkpoint;
mod reader;
pub mod driver;
pub mod observer;
#[cfg(feature = "shell")]
pub mod shell;

#[cfg(feature = "shell")]
pub use shell::{
    Config, DirectoryError, Error, LOG_SEGMENT_BYTES_DEFAULT, OpenFailed, RegisterFailed, run,
};

//! A node of Quorate: a durable log, the state in memory, heartbeats, and a coordinator that waits to be appointed.
//!
//! * [`core`]: what a node decides: promises, appends, applying, which nodes to suspect, and its vote.
//!   Pure: it takes time and events, and returns effects.
//! * [`log`]: entries and promises, durable before they are acknowledged.
//! * [`checkpoint`]: the state on disk.
//! * `reader`: reads and watches, from a state.
//! * [`driver`]: runs the cores over the state. The simulator runs it too.
//! * [`observer`]: a second, smaller driver, which has the state and no vote.
//! * [`shell`]: sockets, threads and files around either driver. The simulator builds without it.
//!
//! Deliberately absent: elections and membership (the server decides), the order of requests (the crate
//! `coordinator`), what a request does (the crate `store`), and process-wide state, so that one process may host
//! several stores one day.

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

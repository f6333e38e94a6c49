//! Tests of observers, the spool and the sink, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "each test uses a part")]
mod observers;
mod operating;
mod following;
mod device;
mod spool;
mod scene;
mod sink;

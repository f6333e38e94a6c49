//! Tests of observers, the spool and the sink, with real processes.

#[allow(dead_code, reason = "each test binary uses only some of the helpers")]
mod observers;
mod operating;
mod following;
mod device;
mod spool;
mod scene;
mod sink;

//! Tests of observers, the spool and the sink, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/common.rs"]
mod common;
#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/fleet.rs"]
mod fleet;
#[path = "../../../traces/viewer/tests/view/skip.rs"]
mod skip;
#[allow(dead_code, reason = "the tests of the cluster use the rest")]
#[path = "../cluster/small_disk.rs"]
mod small_disk;
#[allow(dead_code, reason = "each test uses a part")]
mod postgres;
#[allow(dead_code, reason = "each test uses a part")]
mod observers;
mod operating;
#[allow(dead_code, reason = "the tests of the broker use the rest")]
#[path = "../mqtt/client.rs"]
mod mqtt_client;
mod following;
mod device;
mod spool;
mod scene;
mod sink;

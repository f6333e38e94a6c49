//! Tests of the MQTT broker, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/common.rs"]
mod common;
#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/fleet.rs"]
mod fleet;
#[path = "../../../traces/viewer/tests/view/skip.rs"]
mod skip;

mod brokers;
mod client;
mod device_commands;
mod recipes;
mod stored;
mod comparison;
mod access;
mod bounds;
mod expiry;
mod keys;
mod operating;
mod websocket;

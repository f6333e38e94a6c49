//! Tests of shards, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/common.rs"]
mod common;
#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/fleet.rs"]
mod fleet;
#[path = "../../../traces/viewer/tests/view/skip.rs"]
mod skip;
#[allow(dead_code, reason = "the tests of the trace page use the rest")]
#[path = "../../../traces/viewer/tests/view/browser.rs"]
mod browser;
#[allow(dead_code, reason = "the tests of sinks use the rest")]
#[path = "../sites/postgres.rs"]
mod postgres;
#[allow(dead_code, reason = "each test uses a part")]
mod cluster;
mod moving;
mod outages;
mod access;
mod bank;
mod capacity;
mod commands;
mod gateways;
mod overview;
mod operator;

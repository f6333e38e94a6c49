//! Tests of the ledger, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "the tests of the program use the rest")]
#[path = "../program/common.rs"]
mod common;
#[path = "../../../traces/viewer/tests/view/skip.rs"]
mod skip;
mod parties;
mod load;
mod commands;
mod receipts;
mod faults;

//! Tests of the ledger, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

mod parties;
mod load;
mod commands;
mod receipts;
mod faults;

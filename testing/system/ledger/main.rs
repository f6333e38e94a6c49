//! Tests of the ledger, with real processes.
//!
//! They run `quorate ledger`, so they need both programs: `cargo test --workspace --test ledger`.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

mod parties;
mod load;
mod commands;
mod library;
mod receipts;
mod faults;
mod upgrade;

//! Tests of the ledger, with real processes.
//!
//! They run `quorate ledger`, so they need both programs: `cargo test --workspace --test ledger`.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "test helpers may panic, like tests")]

mod parties;
mod load;
mod commands;
mod library;
mod receipts;
mod administration;
mod faults;
mod hostile;
mod attacks;
mod upgrade;

//! Tests of the ledger, with real processes.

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

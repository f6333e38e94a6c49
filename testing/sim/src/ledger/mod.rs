//! Simulation of a ledger: the real machines, liars, client and audit, on a simulated network and simulated disks.
//!
//! A run has faults for some seconds. Then the network is good and all machines run, the liars go on or fall silent, and
//! every request must be answered. Every twentieth run has one liar too many, and must fork.
//!
//! * `plan`: the parameters of a run.
//! * `check`: what must hold; `model`: a plain map to compare answers with.
//! * `host`: a machine with its disk.
//! * `caller`: a client and its work.
//! * `world`: the network and the clock; `faults`: what goes wrong.
//! * `run`: the phases of a run.

mod plan;
mod model;
mod check;
mod host;
mod caller;
mod world;
mod faults;
mod run;

pub(crate) use run::run;

//! Simulation of a ledger: the real machines, client and audit, together with Byzantine machines (liars), on a
//! simulated network and simulated disks.
//!
//! A run injects faults for a few seconds. Then the network heals, all machines run, and every request must get a
//! response. The liars either continue or stop sending messages. One run in twenty has `f + 1` liars, and must fork. In
//! one of ten, the keys of replaced machines leak, and in another, most machines are rolled back.
//!
//! * `plan`: the parameters of a run.
//! * `check`: the invariants; `model`: a plain map to compare results with.
//! * `host`: a machine with its disk.
//! * `caller`: a client and its workload.
//! * `world`: the network and the clock; `faults`: fault injection.
//! * `audit`: the real audit; `disasters`: leaked keys and rollbacks.
//! * `run`: the phases of a run.

mod plan;
mod model;
mod check;
mod host;
mod caller;
mod world;
mod faults;
mod audit;
mod disasters;
mod run;

pub(crate) use run::run;

//! Simulation of shards: real stores, and the client library's real state machine, routing and watcher, and the real
//! recovery task.
//!
//! Each shard's replication is a model, as the rest of this crate simulates that. Its log is linearizable, but the way to
//! it is bad: requests and answers are lost or late, so retries arrive twice and out of order.
//!
//! * `executor`: tasks and timers, on the shared scheduler.
//! * `plan`: the parameters of a run.
//! * `cluster`: one shard's log and stores.
//! * `check`: what must hold.
//! * `world`: the network, and what all tasks share.
//! * `connection`, `caller`, `coordinator`: the shells around the client's real state machine, the real routing and the
//!   real steward.
//! * `workload`, `watch`, `operator`, `faults`: who does what.
//! * `limit`: a request that deletes too many keys.
//! * `run`: the phases of a run.
//! * `growth`: counts messages and bytes.

mod executor;
mod plan;
mod cluster;
mod check;
mod world;
mod connection;
mod caller;
mod coordinator;
mod workload;
mod watch;
mod operator;
mod limit;
mod faults;
mod run;
mod growth;

pub use growth::{Costs, count_costs};
pub(crate) use run::run;
pub use world::Traffic;

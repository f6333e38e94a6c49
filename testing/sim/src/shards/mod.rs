//! Simulation of shards. It runs real stores, the real shard recovery task, and the client library's real state
//! machine, routing and watcher.
//!
//! Replication within a shard is only modelled, because the rest of this crate simulates it. Each shard's log is
//! linearizable, but the network to it is unreliable: requests and responses are lost or delayed, so retries arrive
//! twice and out of order.
//!
//! * `executor`: tasks and timers, on the shared scheduler.
//! * `plan`: the parameters of a run.
//! * `cluster`: one shard's log and stores.
//! * `check`: the invariant checkers.
//! * `world`: the network, and the state that all tasks share.
//! * `connection`, `caller`, `coordinator`: the shells around the client's real state machine, the real routing and the
//!   real recovery task.
//! * `workload`, `watch`, `operator`, `faults`: the tasks that drive a run.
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

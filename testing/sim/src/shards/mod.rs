//! Simulation of shards. Each shard is a whole cluster of real servers and nodes, as in the cluster simulation, whose
//! checkers also run here. On top of the clusters run the real shard recovery task, and the client library's real state
//! machine, routing and watcher.
//!
//! The network inside a cluster loses messages only during a fault. The network to a cluster is unreliable: requests
//! and responses are lost or delayed, so retries arrive twice and out of order.
//!
//! * `plan`: the parameters of a run.
//! * `cluster`: one shard's machines, and its committed state.
//! * `check`: the invariant checkers.
//! * `world`: the clock, and the state that all tasks share.
//! * `network`: calls to the processes of a shard.
//! * `connection`, `caller`, `recovery`: the shells around the client's real state machine, the real routing and the
//!   real recovery task.
//! * `workload`, `watch`, `operator`, `faults`: the tasks that drive a run.
//! * `disasters`, `rescue`, `restore`: shards lose data, and the operator resumes and restores them.
//! * `limit`: a request that deletes too many keys.
//! * `run`: the phases of a run.
//! * `growth`: counts messages and bytes.

mod plan;
mod cluster;
mod check;
mod world;
mod network;
mod connection;
mod caller;
mod recovery;
mod workload;
mod watch;
mod operator;
mod limit;
mod faults;
mod rescue;
mod restore;
mod disasters;
mod run;
mod growth;

pub use growth::{Costs, count_costs};
pub(crate) use run::run;
pub use world::Traffic;

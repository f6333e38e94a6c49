//! Deterministic simulation of whole Quorate clusters.
//!
//! The cores of the server, coordinator and node are pure state machines, and the log accesses files through a trait. A
//! whole cluster therefore runs on one thread, with simulated time, network, disks and clients, and can be exposed to
//! thousands of faults a minute. The seed determines the whole run, so it is enough to replay a failure.
//!
//! ```text
//!  plan ──▶ world ──▶ server:  a registry member with its core and its own disk
//!             │  ╲
//!             │   ╲──▶ host:    node core + coordinator core + log over a torn disk + state
//!             │    ╲
//!             ├─ net ╲─▶ client: an application over the client library's state machine
//!             └─ faults
//!  every answer, log write, applied entry and new coordinator ──▶ check: one file per property
//! ```
//!
//! * `quotas`: checks quotas, for single clusters and for shards.
//! * `scheduler`, `network`: the clock with its event queue, and message delay and loss. All simulations but `sites` use them.
//! * `executor`: tasks and timers, for the simulations of shards and of the archive.
//! * `plan`: the parameters of a run, drawn from the seed: sizes, rates, kinds of faults.
//! * `world`: the event loop; calls between processes; machines and clients; faults and their repair.
//! * `host`, `server`, `observer`, `client`: the processes, with shells as thin as the real ones.
//! * `users`: the identities of the clients, and the administrator who changes their permissions.
//! * `fault`: the kinds of faults.
//! * `check`: the invariant checkers.
//! * `mqtt`: a separate simulation of MQTT brokers and devices over one store.
//! * `shards`: a simulation of shards and their clients, which embeds one cluster of `world` for each shard.
//! * `ledger`: a separate simulation of a ledger with Byzantine machines.
//! * `sites`: a separate simulation of spools and sinks over one store.
//! * `archive`: a separate simulation of the archive over a model of a cluster.
//! * `trace`, `figures`: the trace and the statistics of a run.
//!
//! The simulator does not model threads, sockets or real files, which the tests with real processes cover. Malicious
//! nodes are modelled only for the ledger.

mod address;
mod batch;
mod rng;
mod quotas;
mod scheduler;
mod executor;
mod network;
mod check;
mod client;
mod fault;
mod figures;
mod host;
mod keys;
mod ledger;
mod message;
mod mqtt;
mod observer;
mod plan;
mod server;
mod shards;
mod sites;
mod archive;
mod snapshot;
mod trace;
mod unusual;
mod users;
mod world;

pub use batch::{Batch, Failed, Subject, run_one, run_seeds};
pub use check::Violation;
pub use figures::Figures;
pub use shards::{Costs, Traffic, count_costs};

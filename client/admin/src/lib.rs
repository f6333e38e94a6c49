//! The administration library: the procedures behind `quorate status`, `machine`, `user`, `certs`, `backup` and
//! `import`.
//!
//! * `operator`: RPCs to individual servers and nodes.
//! * `probe`: the answer of one address to a status request, and how long to wait for it.
//! * `access`: reads and changes users and roles.
//! * [`health`]: assesses a cluster from the status reports of its processes.
//! * [`events`]: tells the record of failovers and of changes of the members.
//! * [`membership`]: adds, removes, replaces and drains machines.
//! * [`users`]: changes users and revokes certificates on all shards.
//! * [`quotas`]: sets quotas and reports their usage.
//! * `usage`: adds quota usage and the most expensive users to a status report.
//! * [`certificates`]: the certificate authority of a cluster.
//! * [`backup`]: defines the backup format and takes backups.
//! * [`import`]: writes a backup to a cluster.
//! * [`recording`]: fetches a trace from running machines.
//! * [`shards`]: runs a step on each shard.
//! * [`json`]: the shared parts of JSON output.
//! * `error`, `progress`: the errors and progress reports of these procedures.
//!
//! Everything here uses the router of [`quorate_client`]. This crate does not parse arguments, and does not print.

mod operator;
mod probe;
mod access;
pub mod health;
pub mod events;
pub mod membership;
pub mod users;
pub mod whoami;
pub mod quotas;
mod usage;
pub mod certificates;
pub mod backup;
pub mod import;
pub mod recording;
pub mod shards;
pub mod json;
mod error;
mod progress;

pub use access::Access;
pub use error::{AdminError, ErrorKind, NoServer, NoStatus, OperatorError};
pub use operator::{ClusterStatus, NodeReport, Operator};
pub use progress::Progress;
pub use usage::Usage;

//! The operator's library: the procedures behind `quorate status`, `machine`, `user`, `certs`, `backup` and `restore`.
//!
//! * `operator`: the calls to single servers and nodes; `access`: reads and changes users and roles.
//! * [`health`]: judges a cluster by what its processes report.
//! * [`membership`]: adds, removes, replaces and drains machines.
//! * [`users`]: changes users and revokes certificates on all shards.
//! * [`quotas`]: sets quotas, and reports their usage; `usage`: adds that and the costliest users to a status.
//! * [`certificates`]: the certificate authority of a cluster.
//! * [`backup`]: the backup format, and taking a backup; [`restore`]: writing one to a cluster.
//! * [`shards`]: runs a step on each shard.
//! * [`json`]: the shared parts of JSON output.
//! * `error`, `progress`: how these procedures fail, and how they report their steps.
//!
//! Everything here uses the router of [`quorate_client`]. This crate does not parse arguments, and does not print.

mod operator;
mod access;
pub mod health;
pub mod membership;
pub mod users;
pub mod quotas;
mod usage;
pub mod certificates;
pub mod backup;
pub mod restore;
pub mod shards;
pub mod json;
mod error;
mod progress;

pub use access::Access;
pub use error::{AdminError, ErrorKind, NoServer, OperatorError};
pub use operator::{ClusterStatus, NodeReport, Operator};
pub use progress::Progress;
pub use usage::Usage;

//! The commands for administering a cluster.

pub(crate) mod status;
mod machine_table;
mod observers;
mod shard_table;
pub(crate) mod doctor;
pub(crate) mod events;
#[cfg(test)]
mod agreement;
pub(crate) mod settings;
pub(crate) mod machine;
pub(crate) mod upgrade;
pub(crate) mod recover;
pub(crate) mod users;
pub(crate) mod purge;
pub(crate) mod quotas;
pub(crate) mod certs;

//! The shards layer: spreads keys over several clusters, for more data than one machine holds. `docs/guides/shards.md` is for
//! users, and `docs/internals/cross-shard-protocol.md` has the rules.
//!
//! * [`recovery`]: the shard recovery task, which runs beside each coordinator.
//! * `commands`: `quorate shard`, which adds and removes shards, and moves and balances keys.
//!
//! This crate does not route requests: the client library does. The store applies the shard commands, because they are
//! part of the log format.

pub mod recovery;
#[cfg(feature = "layer")]
pub mod commands;

#[cfg(feature = "layer")]
pub use recovery::Recovery;

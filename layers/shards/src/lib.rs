//! The shards layer, which spreads keys over several clusters to hold more data than fits on one machine.
//! `docs/guides/shards.md` is the user guide, and `docs/internals/cross-shard-protocol.md` specifies the protocol.
//!
//! * [`recovery`]: the shard recovery task, which runs beside each coordinator.
//! * `commands`: `quorate shard`, which adds and removes shards, and moves keys.
//!
//! This crate does not route requests: the client library does. The store applies the shard commands, because they are
//! part of the log format.

pub mod recovery;
#[cfg(feature = "layer")]
pub mod commands;

#[cfg(feature = "layer")]
pub use recovery::Recovery;

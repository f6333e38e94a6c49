//! Shards: more data than one machine holds. See `docs/shards.md`.
//!
//! A client sends everything to the cluster that it was given, until that answers `Moved`. Only then does it fetch the map,
//! and from then on it sends each request to the owner of its keys. So a cluster that was never sharded pays nothing.
//!
//! * [`core`]: what clients decide.
//! * `requests`: sends each request to the owners of its keys.
//! * `changes`: the polls of a watch.
//! * `each`: calls that go to each shard.
//! * `peers`: a machine's connections to the other shards.

pub mod core;
mod requests;
mod changes;
mod each;
mod peers;

pub(crate) use changes::Polls;
pub use core::Cut;
pub use each::Part;
pub use peers::Peers;

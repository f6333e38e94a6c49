//! The shard recovery task finishes transactions that span shards, moves ranges, and copies the map, the users and the
//! settings.
//!
//! The submodules are:
//! * [`core`]: all of the logic. It has no clock or socket of its own, so the simulator runs the real code.
//! * [`resume`]: decides which ranges a shard owns after it has lost data. Also pure.
//! * `reads`: runs reads of several shards for distant clients.
//! * `task`: runs the core while the node in this process coordinates a shard.

pub mod core;
pub mod resume;
#[cfg(feature = "layer")]
mod reads;
#[cfg(feature = "layer")]
mod task;

#[cfg(feature = "layer")]
pub use task::Recovery;

/// The error for an answer of the wrong kind.
fn mismatch() -> quorate_client::Error {
    let why =
        "the response does not match the request; check that all shards run compatible releases"
            .to_owned();
    quorate_client::Error::Unavailable { why }
}

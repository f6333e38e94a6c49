//! The messages between processes, by service.
//!
//! | service | served by | called by | file |
//! | --- | --- | --- | --- |
//! | [`Registry`](registry::Registry) | the server | nodes, clients, operators | `registry.rs` |
//! | [`Appointee`](appoint::Appointee) | every node | the server | `appoint.rs` |
//! | [`Replica`](replica::Replica) | every node | the coordinator | `replica.rs` |
//! | [`Bulk`](bulk::Bulk) | every node | nodes that copy a state | `bulk.rs` |
//! | [`Heartbeat`](heartbeat::Heartbeat) | every node | all other nodes | `heartbeat.rs` |
//! | [`Kv`](kv::Kv) | every node and observer | clients | `kv.rs` |
//! | [`Source`](source::Source) | every node | observers | `source.rs` |
//!
//! Each service has its own connections. The crate `transport` opens them.

pub mod appoint;
pub mod bulk;
pub mod heartbeat;
pub mod registry;
pub mod replica;
pub mod shard_recovery;
pub mod kv;
pub mod source;
pub mod recovery;
pub mod trace;

use serde::{Deserialize, Serialize};

use crate::entry_id::Promise;

/// The reason why a node refuses a coordinator's request. A refusal never counts as a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ReplicaRefused {
    /// The node has promised a higher epoch, or has promised this epoch to another coordinator. If `promised` has the
    /// caller's epoch or a higher one, the caller has been deposed and steps down.
    #[error("the node has already promised {promised}")]
    Fenced { promised: Promise },
    /// The node lost data that it had acknowledged. It counts in no quorum until the coordinator has removed it
    /// from the view and added it again.
    #[error("the node lost acknowledged data")]
    LostData,
    /// The node has not registered yet, or has not promised the caller's epoch. Try again.
    #[error("the node is not ready")]
    NotReady,
}

//! Heartbeats, which every node sends to every other.

use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{DiskId, Incarnation, NodeId};
use crate::view::View;

/// The heartbeat call.
#[tarpc::service]
pub trait Heartbeat {
    /// Sends the caller's state, and returns the receiver's.
    async fn beat(beat: Beat) -> Beat;
}

/// A node's state. A heartbeat never raises the receiver's promise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beat {
    /// The sender.
    pub node: NodeId,
    /// Identifies its data directory.
    pub disk_id: DiskId,
    pub address: String,
    /// The incarnation of its data.
    pub incarnation: Incarnation,
    pub promised: Promise,
    /// The newest active view it knows, so that nodes that missed the announcement learn of it.
    pub view: View,
    /// The last entry of its durable log.
    pub position: EntryId,
    /// It is about to stop. It should not be evicted within `stop_grace`.
    pub leaving: bool,
    /// The version of its settings. Nodes with older ones ask the server.
    pub settings: u64,
    /// How much memory its machine has for the state.
    pub state_bytes_max: u64,
    /// It coordinates, and has lost the server for good. Nodes that still reach the server may depose it.
    pub lost_server: bool,
}

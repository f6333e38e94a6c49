//! Heartbeats, which every node sends to every other.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{DiskId, NodeId};
use crate::view::View;

/// The heartbeat call.
#[tarpc::service]
pub trait Heartbeat {
    /// Sends the caller's state, and returns the receiver's. The receiver ignores the padding, which tests that large packets
    /// arrive.
    async fn beat(beat: Beat, padding: Bytes) -> Beat;
}

/// A node's state. A heartbeat never raises the receiver's promise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beat {
    /// The sender.
    pub node: NodeId,
    /// The id of the sender's data directory.
    pub disk_id: DiskId,
    pub address: String,
    pub promised: Promise,
    /// The newest active view that the sender knows. Nodes that missed the announcement learn the view from this field.
    pub view: View,
    /// The last entry in the sender's durable log.
    pub position: EntryId,
    /// Whether the sender is about to stop. If so, it should not be evicted within `stop_grace`.
    pub leaving: bool,
    /// The version of the sender's settings. Nodes with older settings fetch the new ones from the server.
    pub settings: u64,
    /// The memory that the sender's machine has available for the state.
    pub state_bytes_max: u64,
    /// Whether the sender is the coordinator and has failed to reach the server `reconnect_attempts` times. If so,
    /// nodes that can still reach the server are allowed to depose the sender.
    pub lost_server: bool,
    /// Whether the sender's state is far behind, for example because it is replaying its log after a restart.
    pub is_catching_up: bool,
}

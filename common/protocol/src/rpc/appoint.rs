//! Calls from the server to nodes: survey, appoint, announce.

use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{ClusterId, DiskId, NodeId};
use crate::settings::Settings;
use crate::view::{Directory, Members, View};

/// The calls that nodes answer for the server.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Appointee {
    /// Asks for the node's state. Sent to all registered nodes in an election.
    async fn survey() -> Survey;
    /// Asks the node to become the coordinator. Sent to the winner of an election before any other node learns the
    /// result.
    async fn appoint(appointment: Appointment) -> Result<(), AppointRefused>;
    /// Announces the active view. Sent to all nodes on a best-effort basis.
    async fn announce(announcement: Announcement);
}

/// A node's response to a survey. If `disk_id` differs from the registered disk id, the registered member no longer
/// exists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The answering node; `None` while it has not registered.
    pub node: Option<NodeId>,
    /// The id of the node's data directory.
    pub disk_id: DiskId,
    pub promised: Promise,
    /// The last entry in the node's durable log.
    pub position: EntryId,
    /// Whether the node lost data that it had acknowledged.
    pub lost_data: bool,
    /// Whether the node is about to stop.
    pub leaving: bool,
    /// Whether the node's state is far behind, so that it could not serve soon after a takeover.
    pub is_catching_up: bool,
}

/// A proposed view whose coordinator is the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    pub cluster: ClusterId,
    pub view: View,
    /// The members of the view that was active when this view was proposed. Empty for the first view.
    /// The takeover reads the logs of these members.
    pub active: Members,
    pub nodes: Directory,
    pub settings: Settings,
}

/// The reason why a node refuses to become the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AppointRefused {
    /// The node has promised a higher epoch.
    #[error("the node has already promised {promised}")]
    Promised { promised: Promise },
    #[error("the node lost acknowledged data")]
    LostData,
    /// The node's state is missing, or is being copied.
    #[error("the node has no state yet")]
    Copying,
    #[error("stopping")]
    Stopping,
    /// The node has not registered, or is not the node that the appointment specifies.
    #[error("the appointment is for another node")]
    WrongNode,
}

/// The current configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub active: Option<View>,
    /// The newest epoch and its coordinator. An announcement never raises the receiver's promise. Only prepare, append
    /// and copy calls do.
    pub newest: Promise,
    pub nodes: Directory,
    /// The node that an operator has just drained. Any node that was drained earlier is ready again.
    pub drained: Option<NodeId>,
}

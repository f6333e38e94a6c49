//! Calls from the server to nodes: survey, appoint, announce.

use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{ClusterId, DiskId, Incarnation, NodeId};
use crate::settings::Settings;
use crate::view::{Directory, Members, View};

/// The calls that nodes answer for the server.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Appointee {
    /// Asks for the node's state. Sent to all registered nodes in an election.
    async fn survey() -> Survey;
    /// Asks the node to coordinate. Sent to the winner of an election before anyone else learns of it.
    async fn appoint(appointment: Appointment) -> Result<(), AppointRefused>;
    /// Announces the active view. Sent to all nodes, best cost.
    async fn announce(announcement: Announcement);
}

/// A node's answer to a survey. If its disk is not the one in the directory, the registered member is
/// gone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The answering node; `None` while it has not registered.
    pub node: Option<NodeId>,
    /// The name of its data directory.
    pub disk_id: DiskId,
    /// The incarnation of its data.
    pub incarnation: Incarnation,
    pub promised: Promise,
    /// The last entry of its durable log.
    pub position: EntryId,
    /// It lost data that it had acknowledged.
    pub lost_data: bool,
    /// It is about to stop.
    pub leaving: bool,
}

/// A proposed view whose coordinator is the receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    pub cluster: ClusterId,
    pub view: View,
    /// The members of the view that was active when this one was proposed; empty for the first view of a
    /// incarnation. The takeover reads their logs.
    pub active: Members,
    pub nodes: Directory,
    pub settings: Settings,
}

/// Why a node refuses to coordinate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AppointRefused {
    /// It has promised a higher epoch.
    #[error("the node has already promised {promised}")]
    Promised { promised: Promise },
    #[error("the node lost acknowledged data")]
    LostData,
    /// Its state is missing, or being copied.
    #[error("the node has no state yet")]
    Copying,
    #[error("stopping")]
    Stopping,
    /// It has not registered, or is not the node that the appointment names.
    #[error("the appointment is for another node")]
    WrongNode,
    /// Its data belongs to another incarnation.
    #[error("the node's data belongs to incarnation {mine}")]
    OtherIncarnation { mine: Incarnation },
}

/// The current configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Announcement {
    pub active: Option<View>,
    /// The newest epoch and its coordinator. This raises no promise: only prepare, append and copy do.
    pub newest: Promise,
    pub nodes: Directory,
}

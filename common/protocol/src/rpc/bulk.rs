//! State copies: a node fetches a snapshot of another node's state, page by page.
//!
//! The receiver asks for each page, so it never gets more than it can take. The parts have the format of the
//! crate `store`, which is also that of checkpoints.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::EntryId;
use crate::ids::{Incarnation, NodeId};
use crate::rpc::ReplicaRefused;

/// The calls that a node answers while another one copies its state.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Bulk {
    /// Takes a snapshot, and keeps it and the log after it until `close` or until the session times out.
    async fn open(open: OpenCopy) -> Result<CopyOpened, CopyError>;
    /// Returns the next parts. Pages count from zero. The last one can be requested again.
    async fn page(session: u64, page: u64) -> Result<Page, CopyError>;
    /// Ends the session.
    async fn close(session: u64);
}

/// Asks for a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenCopy {
    /// The node that makes the copy.
    pub node: NodeId,
    pub incarnation: Incarnation,
}

/// A snapshot is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOpened {
    /// Identifies the session in later calls.
    pub session: u64,
    /// The last entry in the snapshot.
    pub snapshot: EntryId,
}

/// A page of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Complete parts.
    pub parts: Bytes,
    pub is_last: bool,
}

/// Why a copy failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CopyError {
    #[error("{0}")]
    Refused(ReplicaRefused),
    /// The session timed out, or the node restarted: open a new one.
    #[error("the snapshot transfer has ended")]
    NoSession,
    #[error("too many snapshot transfers are running")]
    Busy,
    #[error("the source node's state is damaged")]
    Damaged,
}

//! Snapshot transfer: a node fetches a snapshot of another node's state, page by page.
//!
//! The receiver requests each page, so it never gets more data than it can process. The snapshot parts use the format
//! of the crate `store`, as checkpoints do.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::EntryId;
use crate::ids::NodeId;
use crate::rpc::ReplicaRefused;

/// The calls that a node answers while it is the source of a snapshot transfer.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Bulk {
    /// Takes a snapshot. The node keeps the snapshot and the log after it until `close` is called or the session times
    /// out.
    async fn open(open: OpenTransfer) -> Result<TransferOpened, TransferError>;
    /// Returns the next parts of the snapshot. Pages are numbered from zero. The most recent page can be requested
    /// again.
    async fn page(session: u64, page: u64) -> Result<Page, TransferError>;
    /// Ends the session.
    async fn close(session: u64);
}

/// A request to start a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransfer {
    /// The node that receives the snapshot.
    pub node: NodeId,
}

/// A snapshot is ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferOpened {
    /// Identifies the session in later calls.
    pub session: u64,
    /// The last entry in the snapshot.
    pub snapshot: EntryId,
}

/// A page of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Encoded snapshot parts. A part is never split across pages.
    pub parts: Bytes,
    pub is_last: bool,
}

/// The reason why a snapshot transfer failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransferError {
    #[error("{0}")]
    Refused(ReplicaRefused),
    /// The session timed out, or the node restarted. The caller should open a new session.
    #[error("the snapshot transfer has ended")]
    NoSession,
    #[error("too many snapshot transfers are running")]
    Busy,
    #[error("the source node's state is damaged")]
    Damaged,
}

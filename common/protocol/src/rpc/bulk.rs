//! Snapshot transfer: a node fetches a snapshot of another node's state, page by page.
//!
//! The receiver requests each page, so it never gets more data than it can process. The snapshot parts use the format
//! of the crate `store`, as checkpoints do. The archive reads its own machine's node in the same way.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::EntryId;
use crate::ids::{Fingerprint, Index, NodeId, Revision};
use crate::rpc::ReplicaRefused;
use crate::time::Timestamp;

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
    /// Sent by the archive. Returns the node's position, and entries that the node has applied.
    async fn applied(read: ReadApplied) -> Result<Applied, TransferError>;
}

/// The last applied entry of a state, with its revision and fingerprint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub applied: EntryId,
    pub revision: Revision,
    pub fingerprint: Fingerprint,
    /// The state machine version of the state.
    pub state_machine_version: u32,
}

impl Position {
    /// Returns whether this state can safely replace `other`. A later entry is not enough, because epochs also increase
    /// after all disks of a cluster were rolled back.
    #[must_use]
    pub fn is_ahead_of(&self, other: &Self) -> bool {
        self.applied > other.applied && self.revision >= other.revision
    }
}

/// A request for applied entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadApplied {
    /// `None` asks only for the position.
    pub after: Option<Index>,
    /// The approximate maximum number of bytes to return. At least one entry is returned regardless.
    pub bytes_max: u32,
    /// The node keeps its log after this entry for a while, as it does for a snapshot transfer.
    pub keep_after: Option<Index>,
}

/// The answer to [`ReadApplied`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub position: Position,
    /// The entry at `after` and the fingerprint there, if the node knows both.
    pub before: Option<(EntryId, Fingerprint)>,
    /// The period of the entry at `after`. The node knows it for much longer.
    pub period: Option<Period>,
    /// The frames of the entries. `None` if the next entry is not applied yet, or is no longer in the log.
    pub entries: Option<Bytes>,
}

/// A run of entries without an election or a long pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub first: EntryId,
    /// The time of the first entry.
    pub time: Timestamp,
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
    pub snapshot: Position,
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

#[cfg(test)]
mod tests {
    use super::*;

    fn at((epoch, index): (u64, u64), revision: u64) -> Position {
        Position {
            applied: EntryId::new(epoch, index),
            revision: Revision(revision),
            ..Position::default()
        }
    }

    #[test]
    fn only_a_later_state_is_ahead() {
        let table = [
            (at((5, 101), 90), true, "one more entry"),
            (at((5, 100), 90), false, "the same"),
            (at((5, 99), 89), false, "a node that lags"),
            (at((6, 60), 50), false, "a cluster whose disks were rolled back"),
        ];
        for (theirs, is_ahead, why) in table {
            assert_eq!(theirs.is_ahead_of(&at((5, 100), 90)), is_ahead, "{why}");
        }
    }
}

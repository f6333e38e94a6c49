//! Calls from an observer to a node. The node that an observer follows is its *source*.
//!
//! The observer initiates every call, so it only needs outgoing connections. No decision of the cluster depends on what
//! an observer reports.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::Author;
use crate::entry_id::EntryId;
use crate::ids::{ClusterId, Fingerprint, NodeId, Revision};
use crate::rpc::bulk::{Page, TransferError};
use crate::rpc::kv::{KvRequest, KvResponse, ObserverReport, Refused};
use crate::rpc::replica::Confirmed;
use crate::settings::Settings;
use crate::time::Millis;
use crate::view::{Directory, View};

/// The calls that nodes answer for observers.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Source {
    /// Sent to the source about once a second. Reports the observer's progress, and fetches the cluster information
    /// that is not in the log.
    async fn check_in(report: ObserverReport) -> Result<Box<News>, Refused>;
    /// Sent to the source to request the committed entries after a position. If there are none, the source waits
    /// briefly before it responds.
    async fn follow(follow: Follow) -> Result<Followed, Refused>;
    /// Takes a snapshot, and closes this observer's previous one. Returns the session id and the position of the
    /// snapshot.
    async fn open(observer: NodeId) -> Result<(u64, Position), TransferError>;
    /// Returns the next parts of the snapshot. Pages are numbered from zero.
    async fn page(observer: NodeId, session: u64, page: u64) -> Result<Page, TransferError>;
    /// Ends this observer's session.
    async fn close(observer: NodeId);
    /// Sent to the coordinator to confirm the state of the majority, for majority reads.
    async fn confirm() -> Result<Confirmed, Refused>;
    /// Forwards a request to the coordinator, for requests that only the coordinator can answer. Each call carries one
    /// attempt.
    async fn forward(author: Author, request: Box<KvRequest>) -> Box<KvResponse>;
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

/// The information that a node has about its cluster, apart from the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    pub cluster: ClusterId,
    /// The answering node.
    pub node: NodeId,
    /// The newest active view that the node knows.
    pub view: Option<View>,
    pub nodes: Directory,
    /// The cluster's settings, which include the revoked certificates.
    pub settings: Settings,
}

/// Asks for entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follow {
    pub observer: NodeId,
    /// The position of the observer's state. The source checks that this position is part of its own history.
    pub after: Position,
    /// The approximate maximum number of bytes to return. At least one entry is returned regardless.
    pub bytes_max: u32,
}

/// The answer to [`Follow`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    pub offer: Offer,
    /// The source's state when it decided on the answer.
    pub source: Position,
    /// An upper bound on the age of the source's state at that time. `None` if the source has not caught up since it
    /// started.
    pub age: Option<Millis>,
    /// The time that the call had waited at the source before the source decided on the response.
    pub waited: Millis,
}

/// The entries that a source offers to an observer, or the reason why it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Offer {
    /// The frames of the next committed entries; empty if there are none.
    Entries(Bytes),
    /// The source's log ends before the observer's position, or starts after it.
    Nothing,
    /// The source has a different entry, or a different fingerprint, at the observer's index.
    Differs,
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

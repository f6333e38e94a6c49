//! Calls from an observer to a node. The node that an observer follows is its *source*.
//!
//! The observer initiates every call, so it only needs outgoing connections. No decision of the cluster depends on what
//! an observer reports.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::Author;
use crate::ids::{ClusterId, NodeId};
pub use crate::rpc::bulk::Position;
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

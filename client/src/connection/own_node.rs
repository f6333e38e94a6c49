//! The node in the same process.

use std::fmt::Debug;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_transport::CallError;

/// The node or observer in the process of a gateway. It answers all reads and watches of the gateway's connection.
pub trait OwnNode: Debug + Send + Sync {
    /// Returns the address at which other processes reach the node.
    fn address(&self) -> &str;

    /// Returns the node's shard id, if its cluster is a shard.
    fn shard(&self) -> Option<ShardId>;

    /// Returns the revision of the node's state, which may be slightly stale.
    fn revision(&self) -> Revision;

    /// Whether to use [`call`](Self::call). Otherwise calls go through a socket.
    fn takes_calls(&self) -> bool;

    fn call(
        &self,
        request: KvRequest,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<KvResponse, CallError>>;

    /// Notifies the node that the coordinator `by` has committed this entry. The node may apply it without waiting for
    /// the next append.
    fn note_committed(&self, entry_id: EntryId, by: NodeId);
}

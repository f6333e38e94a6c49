//! Connects a gateway to the node in the same process, without a socket.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::ConnectError;
use quorate_client::connection::{self, Connection};
use quorate_client::router::Router;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_transport::listen::own_node::OwnLink;
use quorate_transport::wire::trace_context;
use quorate_transport::{CallError, KnownCluster, OwnNode};

/// Returns a router with the machine's permissions. `node` handles all of the router's reads and watches, so the router
/// serves only that node's shard.
///
/// # Errors
/// Fails if a server address is malformed.
pub fn connect(
    servers: &[String],
    cluster: &KnownCluster,
    node: &OwnNode,
) -> Result<Router, ConnectError> {
    let own = Arc::new(InProcess { link: node.link() });
    let connection = Connection::open_for_gateway(servers, cluster, Some(own))?;
    Ok(Router::new(connection).pinned())
}

#[derive(Debug)]
struct InProcess {
    link: OwnLink,
}

impl connection::OwnNode for InProcess {
    fn address(&self) -> &str {
        self.link.node().address()
    }

    fn shard(&self) -> Option<ShardId> {
        self.link.node().with_standing(|it| it.shard)
    }

    fn revision(&self) -> Revision {
        self.link.node().revision()
    }

    /// Disables in-process calls while tracing is on, because a trace records only calls that go through a socket.
    fn takes_calls(&self) -> bool {
        trace_context::recording() == 0
    }

    fn call(
        &self,
        request: KvRequest,
        timeout: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<KvResponse, CallError>> + Send + '_>> {
        Box::pin(self.link.call(request, timeout))
    }

    fn note_committed(&self, entry_id: EntryId, by: NodeId) {
        self.link.note_committed(entry_id, by);
    }
}

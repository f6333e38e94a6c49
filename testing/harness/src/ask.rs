//! RPCs to one specific process that bypass the client library. Each call opens a new connection.

use std::time::Duration;

use quorate_protocol::command::{Answer, Txn};
use quorate_protocol::record::Value;
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KvRequest, KvResponse, Level, NodeStatus, Read, ReadReply,
};
use quorate_protocol::rpc::registry::{
    CoordinatorInfo, RegistryRequest, RegistryResponse, ServerStatus,
};
use quorate_transport::{KnownCluster, Link, Service};

/// The timeout of one call. Callers poll.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of a server.
pub async fn server(address: &str) -> Result<ServerStatus, String> {
    let link = Link::new(address, Service::Registry, KnownCluster::default());
    match link.call(RegistryRequest::Status {}, CALL_TIMEOUT).await {
        Ok(RegistryResponse::Status(status)) => Ok(status),
        other => Err(format!("server at {address}: {other:?}")),
    }
}

/// The status of a node.
pub async fn status(address: &str) -> Result<NodeStatus, String> {
    match store(address, KvRequest::Status {}, CALL_TIMEOUT).await? {
        KvResponse::Status(status) => Ok(*status),
        other => Err(format!("{other:?}")),
    }
}

/// The coordinator and the nodes that a node knows.
pub async fn coordinator_info(address: &str) -> Result<CoordinatorInfo, String> {
    match store(address, KvRequest::Coordinator {}, CALL_TIMEOUT).await? {
        KvResponse::Coordinator(coordinator_info) => Ok(coordinator_info),
        other => Err(format!("{other:?}")),
    }
}

/// The value in a node's own state, which may be stale.
pub async fn stale(address: &str, key: &str) -> Result<Option<Value>, String> {
    match read(address, key, Level::Stale, CALL_TIMEOUT).await? {
        ReadReply::Served { answer: Answer::Txn(outcome), .. } => {
            Ok(outcome.item().map(|item| item.value.clone()))
        }
        other => Err(format!("{other:?}")),
    }
}

/// Reads at this node.
pub async fn read(
    address: &str,
    key: &str,
    level: Level,
    timeout: Duration,
) -> Result<ReadReply, String> {
    let read = Read { level, ..Read::linearizable(Txn::get(key)) };
    match store(address, KvRequest::Read { read, user: None }, timeout).await? {
        KvResponse::Read(reply) => Ok(reply),
        other => Err(format!("{other:?}")),
    }
}

/// Sends a change to this node.
pub async fn change(
    address: &str,
    change: Change,
    timeout: Duration,
) -> Result<ChangeReply, String> {
    match store(address, KvRequest::Change { change, user: None }, timeout).await? {
        KvResponse::Change(reply) => Ok(reply),
        other => Err(format!("{other:?}")),
    }
}

async fn store(address: &str, request: KvRequest, timeout: Duration) -> Result<KvResponse, String> {
    let link = Link::new(address, Service::Kv, KnownCluster::default());
    link.call(request, timeout).await.map_err(|error| error.to_string())
}

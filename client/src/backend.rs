//! Another store behind the same calls.

use std::any::Any;
use std::fmt::Debug;

use futures::future::BoxFuture;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use tokio::time::Instant;

use crate::error::Error;

/// Answers the requests of a [`Client::over`](crate::Client::over) in place of a cluster.
pub trait Backend: Any + Debug + Send + Sync {
    /// Makes all attempts of one request. Returns the response, and a machine that gave it.
    fn call(
        &self,
        request: KvRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(NodeId, KvResponse), Error>>;
}

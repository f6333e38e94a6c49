//! The way of a request that changes nothing, as a stub for tarpc's typed client.

use std::time::Duration;

use quorate_protocol::rpc::kv::{KvClient, KvRequest, KvResponse};
use quorate_transport::stub::{Context, RpcError, Stub, wrap_error};

use crate::any_node::{ask_any, ask_one};
use crate::coordinator_call::CoordinatorCall;
use crate::finder::Finder;

/// Who answers a request. All try until the deadline, and fail with an [`Error`](crate::Error).
#[derive(Clone, Copy, Debug)]
pub(crate) enum Route<'a> {
    Coordinator(&'a Finder),
    /// One node after the other, each for at most `timeout`; for a gateway, its own node. It also moves on from a node
    /// whose state may be older than `max_age`.
    AnyNode {
        finder: &'a Finder,
        timeout: Duration,
        max_age: Option<Duration>,
    },
    /// Only the node or observer at this address.
    Via(&'a Finder, &'a str),
}

impl Route<'_> {
    pub(crate) fn client(self) -> KvClient<Self> {
        self.into()
    }
}

impl Stub for Route<'_> {
    type Req = KvRequest;
    type Resp = KvResponse;

    async fn call(&self, context: Context, request: Self::Req) -> Result<Self::Resp, RpcError> {
        let deadline = context.deadline.into();
        let response = match *self {
            Self::Coordinator(finder) => {
                let call = CoordinatorCall { finder, deadline, request };
                call.run(&mut false).await.map(|(_, response)| response)
            }
            Self::Via(finder, address) => ask_one(&finder.links, address, request, deadline).await,
            Self::AnyNode { finder, timeout, max_age } => match &finder.links.own {
                Some(own) => ask_one(&finder.links, own.node().address(), request, deadline).await,
                None => ask_any(finder, request, deadline, timeout, max_age).await,
            },
        };
        response.map_err(wrap_error)
    }
}

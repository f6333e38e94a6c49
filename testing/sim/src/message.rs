//! Calls between simulated processes: their endpoints, purposes, requests and responses.

use quorate_client::connection::core as connection;
use quorate_node::{driver, observer};
use quorate_protocol::access::Author;
use quorate_protocol::ids::{DiskId, Epoch, NodeId};
use quorate_protocol::rpc::bulk::BulkResponse;
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{Pulled, ReplicaRequest, ReplicaResponse};
use quorate_server::core::event::SurveyId;
use quorate_server::member::AskId;
use quorate_server::member::message::{PeerRequest, PeerResponse};

/// A machine, as one end of a network link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Endpoint {
    /// A server, which is one member of the registry.
    ServerHost(u32),
    /// The host of a node.
    Host(u32),
    Observer(u32),
    Client(usize),
}

/// The process that made a call. A response for an earlier process on the same machine is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) end: Endpoint,
    /// Counts the processes that ran on this machine.
    pub(crate) life: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(pub(crate) u64);

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Node(Box<driver::Request>),
    Beat(Box<Beat>),
    Registry(Box<RegistryRequest>),
    /// A request from one registry member to another. The receiver must have the given disk id.
    RegistryMember(DiskId, Box<PeerRequest>),
}

#[derive(Clone, Debug)]
pub(crate) enum Response {
    Node(Box<driver::Response>),
    Beat(Box<Beat>),
    Registry(Box<RegistryResponse>),
    RegistryMember(Box<PeerResponse>),
}

impl Request {
    /// Returns the size of the entries in a request, or `None` if it does not use the connection for appends.
    pub(crate) fn replicated_bytes(&self) -> Option<usize> {
        let Self::Node(request) = self else { return None };
        match &**request {
            driver::Request::Replica(ReplicaRequest::Append { append }) => Some(append.batch.len()),
            driver::Request::Replica(_) => Some(0),
            _ => None,
        }
    }
}

impl Response {
    /// Returns the size of the entries or of the snapshot page in a response to a node, if it has any.
    pub(crate) fn replicated_bytes(&self) -> Option<usize> {
        let Self::Node(response) = self else { return None };
        match &**response {
            driver::Response::Replica(ReplicaResponse::Pull(Pulled::Entries { batch })) => {
                Some(batch.len())
            }
            driver::Response::Bulk(BulkResponse::Page(Ok(page))) => Some(page.parts.len()),
            _ => None,
        }
    }
}

/// Why a call failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandError {
    /// The machine is up, but no process listens.
    Refused,
    /// The connection broke.
    Lost,
    /// The call timed out.
    TimedOut,
    /// The process belongs to another cluster than the caller.
    OtherCluster,
}

/// The purpose of a call, which determines what the caller does with the response.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    Nothing,
    // Calls by a node.
    Driver(driver::CallPurpose),
    Beat(NodeId),
    Register,
    /// The driver's request to the server, and the number of retries left.
    Server(Box<RegistryRequest>, u32),
    // Calls by a registry member.
    Asked(AskId),
    Surveyed(SurveyId, NodeId),
    Appointed(Epoch),
    // Calls by an observer.
    Observer(observer::Purpose),
    Find,
    // Calls by a client.
    Client(connection::CallId),
    Discovery(connection::Address),
    // Calls from outside the cluster.
    OutsideCall,
    OutsideDiscovery,
}

/// A call that a client of another simulation makes to an embedded cluster.
#[derive(Clone, Debug)]
pub(crate) enum OutsideRequest {
    /// Asks a server or a node for the coordinator.
    Find,
    Kv(Author, Box<KvRequest>),
}

#[derive(Debug)]
pub(crate) enum OutsideResponse {
    Found(connection::FindAnswer),
    Kv(Box<KvResponse>),
}

pub(crate) type OutsideOutcome = Result<OutsideResponse, connection::Failure>;

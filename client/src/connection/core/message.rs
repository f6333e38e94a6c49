//! The inputs and outputs of the core.

use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_protocol::command::Command;
use quorate_protocol::entry::Token;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::lineage::Lineage;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read, Refused, Timing};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::time::{Millis, Moment};

use crate::error::{ConnectError, Error};
use crate::results::{Applied, QueryResult};

/// The address of a process, as `HOST:PORT`.
pub type Address = Arc<str>;

/// Identifies a request within one core. The shell chooses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// Identifies one call that a request makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    pub request: RequestId,
    pub number: u32,
}

/// A request for the core to execute. `user` is the user on whose behalf a gateway sends it.
#[derive(Clone, Debug)]
pub enum Request {
    /// Applies a command at most once. Ends with [`Outcome::Applied`].
    Change { command: Command, user: Option<Principal>, delivery: Delivery },
    /// Issues a token for a later change. Ends with [`Outcome::Token`].
    Token,
    /// Reads keys. Ends with [`Outcome::Read`]. If `waits_for_locks` is set, a read that hits a lock is retried.
    Read { read: Read, user: Option<Principal>, route: Route, waits_for_locks: bool },
    /// Any other call that is safe to repeat. Ends with [`Outcome::Response`], which is never a refusal.
    Call { request: KvRequest, route: Route },
    /// Waits until a process responds, and ends with [`Outcome::Discovered`]. If no address is busy or
    /// slow, gives up after `refusals_for`, or immediately if the failures are permanent.
    Discover { refusals_for: Millis },
}

/// The source of a change's token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The core issues the token. It may issue another one once it knows that the first was not applied.
    NewToken,
    /// A token from the caller that has not been used yet.
    First(Token),
    /// A token from the caller that was used for an earlier attempt, which may still be in flight.
    Again(Token),
}

/// The process that answers a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    Coordinator,
    /// Tries the nodes in turn, each for at most `timeout`. Also skips a node whose state may be older than `max_age`.
    AnyNode {
        timeout: Millis,
        max_age: Option<Millis>,
    },
    /// Uses only this node or observer. If the address is a server's, the node on the same machine is used.
    OneNode {
        address: Address,
        max_age: Option<Millis>,
    },
}

/// The result of a successful request.
#[derive(Clone, Debug)]
pub enum Outcome {
    Applied(Applied, Timing),
    Token(Token),
    Read(QueryResult),
    Response(KvResponse),
    Discovered(Result<(), ConnectError>),
}

/// An input of the core.
#[derive(Debug)]
pub enum Event {
    /// A caller starts a request. Exactly one [`Effect::Finish`] follows, no later than the deadline.
    Begin { id: RequestId, request: Request, deadline: Moment },
    /// A caller has stopped waiting. The request finishes immediately, as if it had timed out.
    Cancel(RequestId),
    /// The outcome of an [`Effect::Call`].
    Answered(CallId, Result<KvResponse, Failure>),
    /// After an [`Effect::Check`]: this call's connection appears to be dead, although the response may still arrive.
    /// Reported once for each dead connection.
    Stalled(CallId),
    /// The node of this call is now reached over another connection. Probes use only the new one, so the call would wait
    /// until its timeout if the old one died.
    Rerouted(CallId),
    /// After an [`Effect::Check`]: no connection to this node can be made.
    Unreachable(Address),
    /// The outcome of an [`Effect::Find`].
    Found(Address, Result<FindAnswer, Failure>),
    /// The time returned by [`Core::next_timer`](super::Core::next_timer) has been reached.
    Timer,
}

/// An output of the core, which the shell carries out in order.
#[derive(Debug)]
pub enum Effect {
    /// Send a request to a node, at most once. Report [`Event::Answered`], at the deadline at the latest.
    Call {
        call: CallId,
        to: Address,
        request: KvRequest,
        deadline: Moment,
    },
    /// The outcome of this call is no longer needed. Do not send the call if it is still queued.
    Abandon(CallId),
    /// Calls to this node are slow. Probe the connection, and report [`Event::Stalled`], [`Event::Rerouted`] or
    /// [`Event::Unreachable`].
    Check(Address),
    /// This node may be cut off from the other machines. Replace the connections that it may be relaying.
    SuspectRelay(Address),
    /// Ask a process which node is the coordinator. If `is_node` is false, the process can be a server or a node.
    /// Report [`Event::Found`] no later than the deadline.
    Find {
        to: Address,
        is_node: bool,
        deadline: Moment,
    },
    /// From now on, send logins and requests only to processes that prove that they belong to this cluster.
    Identify(ClusterId),
    Finish(RequestId, Result<Outcome, Error>),
}

/// A process's answer to [`Effect::Find`].
#[derive(Clone, Debug)]
pub struct FindAnswer {
    /// The cluster id in the hello of the connection that carried the response. Zero if the process has no cluster.
    pub cluster: ClusterId,
    pub is_node: bool,
    pub info: CoordinatorInfo,
    /// The lineages of the clusters that have answered so far, if the client has none yet and they are several.
    pub lineages: Vec<(ClusterId, Lineage)>,
}

/// The reason why a call got no response. The strings are for display only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A given address belongs to this successor of our cluster, whose recovery has named these addresses. Only discovery
    /// fails this way.
    Succeeded(ClusterId, Vec<String>),
    /// The request was not sent, because no connection was made in time.
    Silent(String),
    /// The request was not sent, because the process is alive but has had no room for the connection.
    Busy(String),
    /// The request was not sent, for another reason that may be temporary.
    NotSent(String),
    /// The request was not sent, and cannot be sent until an operator intervenes.
    Rejected(String),
    /// The request was not sent, because the process is a server and not a node.
    NotNode(String),
    /// The request was not sent, and no node would accept it: the login is refused, or the request is too large.
    Refused(Refused),
    /// The request timed out, and may have been executed.
    TimedOut(String),
    /// The connection broke, and the request may have been executed.
    Lost(String),
}

impl Failure {
    /// Whether the request may have been executed.
    #[must_use]
    pub fn was_sent(&self) -> bool {
        matches!(self, Self::TimedOut(_) | Self::Lost(_))
    }

    #[must_use]
    pub fn explain(&self) -> String {
        match self {
            Self::Silent(why)
            | Self::Busy(why)
            | Self::NotSent(why)
            | Self::Rejected(why)
            | Self::NotNode(why)
            | Self::TimedOut(why)
            | Self::Lost(why) => why.clone(),
            Self::Refused(refused) => refused.to_string(),
            Self::Succeeded(cluster, _) => format!("cluster {cluster} has replaced this one"),
        }
    }
}

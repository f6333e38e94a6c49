//! The inputs and outputs of the core.

use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_protocol::command::Command;
use quorate_protocol::entry::Token;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read, Refused};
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

/// Work for the core. `user` names the user for whom a gateway calls.
#[derive(Clone, Debug)]
pub enum Request {
    /// Applies a command at most once. Ends with [`Outcome::Applied`].
    Change { command: Command, user: Option<Principal>, delivery: Delivery },
    /// Issues a token for a later change. Ends with [`Outcome::Token`].
    Token,
    /// Ends with [`Outcome::Read`]. If `waits_for_locks`, a read that meets a lock is repeated.
    Read { read: Read, user: Option<Principal>, route: Route, waits_for_locks: bool },
    /// Any other call that is safe to repeat. Ends with [`Outcome::Response`], which is never a refusal.
    Call { request: KvRequest, route: Route },
    /// Waits until a process answers, and ends with [`Outcome::Discovered`]. If no address is silent and all fail, it
    /// gives up after `refusals_for`, or at once if that cannot change.
    Discover { refusals_for: Millis },
}

/// The token of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The core issues one. It may issue another, once it knows that the first was not applied.
    NewToken,
    /// The caller's, with which nothing was sent yet.
    First(Token),
    /// The caller's, with which an earlier attempt may still be in flight.
    Again(Token),
}

/// The process that answers a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    Coordinator,
    /// One node after the other, each for at most `timeout`. The request also moves on from a node whose state may be
    /// older than `max_age`.
    AnyNode {
        timeout: Millis,
        max_age: Option<Millis>,
    },
    /// Only this node or observer. The address of a server stands for the node on its machine.
    OneNode {
        address: Address,
        max_age: Option<Millis>,
    },
}

/// The result of a request that has not failed.
#[derive(Clone, Debug)]
pub enum Outcome {
    Applied(Applied),
    Token(Token),
    Read(QueryResult),
    Response(KvResponse),
    Discovered(Result<(), ConnectError>),
}

/// An input of the core.
#[derive(Debug)]
pub enum Event {
    /// From a caller. Exactly one [`Effect::Finish`] follows, at the deadline at the latest.
    Begin { id: RequestId, request: Request, deadline: Moment },
    /// From a caller that no longer waits. The request finishes at once, as if its time were up.
    Cancel(RequestId),
    /// The outcome of an [`Effect::Call`].
    Answered(CallId, Result<KvResponse, Failure>),
    /// After an [`Effect::Check`]: the connection of this call seems dead. The answer may still come. It is reported
    /// once for each dead connection.
    Stalled(CallId),
    /// After an [`Effect::Check`]: no connection to this node can be made.
    Unreachable(Address),
    /// The outcome of an [`Effect::Find`].
    Found(Address, Result<FindAnswer, Failure>),
    /// The time of [`Core::next_timer`](super::Core::next_timer) has come.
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
    /// The outcome of this call is no longer needed. Do not send it, if it still waits.
    Abandon(CallId),
    /// Calls to this node are slow. Probe the connection, and report [`Event::Stalled`] or [`Event::Unreachable`].
    Check(Address),
    /// Ask a process for the coordinator. Unless `is_node`, it may be a server. Report [`Event::Found`], at the deadline
    /// at the latest.
    Find {
        to: Address,
        is_node: bool,
        deadline: Moment,
    },
    /// From now on, only processes that prove to be of this cluster may get a login or a request.
    Identify(ClusterId),
    Finish(RequestId, Result<Outcome, Error>),
}

/// A process's answer to [`Effect::Find`].
#[derive(Clone, Debug)]
pub struct FindAnswer {
    /// The cluster in the hello of the connection that carried the answer. Zero if the process had none.
    pub cluster: ClusterId,
    pub is_node: bool,
    pub info: CoordinatorInfo,
}

/// Why a call has no answer. The texts are only for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The request was not sent, because no connection was made in time.
    Silent(String),
    /// The request was not sent, for another reason that may pass.
    NotSent(String),
    /// The request was not sent, and will not be until an operator does something.
    Rejected(String),
    /// The request was not sent, because the process is a server and not a node.
    NotNode(String),
    /// The request was not sent, and no node would accept it: the login is refused, or the request is too large.
    Refused(Refused),
    /// The request may have been executed, but the time is up.
    TimedOut(String),
    /// The request may have been executed, but the connection broke.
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
            | Self::NotSent(why)
            | Self::Rejected(why)
            | Self::NotNode(why)
            | Self::TimedOut(why)
            | Self::Lost(why) => why.clone(),
            Self::Refused(refused) => refused.to_string(),
        }
    }
}

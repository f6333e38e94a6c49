//! The inputs and outputs of a broker.

use core::net::SocketAddr;
use std::sync::Arc;

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::{Get, GetResult, KeyChange, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::PermissionsReply;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_transport::admission::budget::Budget;
use rmqtt_codec::v5::{Connect, DisconnectReasonCode, Packet};
use serde::{Deserialize, Serialize};

use super::records::SessionId;
pub use crate::codec::Version;

/// The maximum size of a packet from a device, equal to the default of `value_bytes_max`. A larger packet closes the
/// connection.
pub const PACKET_BYTES_MAX: usize = 3 << 19;

/// The time of a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// Monotonic time, for timeouts.
    pub now: Moment,
    /// Wall-clock time, for durations that are measured from the timestamp of an entry.
    pub time: Timestamp,
}

/// The limits that follow from the cluster's settings, and from the machine's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of the message log, and the maximum age of its messages.
    pub log_bytes_max: usize,
    pub log_keep: Millis,
    /// The maximum size of one user's sessions in the store, with their wills and subscriptions. It does not apply to
    /// root, or to clients without a user.
    pub user_bytes_max: usize,
    /// The maximum memory for messages queued for connected devices. Beyond it, the shedder frees half of this memory.
    pub queued_bytes_max: usize,
}

/// Identifies a connection within a process. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// A device that has sent CONNECT, and has logged in.
#[derive(Clone, Debug)]
pub struct Hello {
    pub who: Principal,
    pub address: SocketAddr,
    pub version: Version,
    pub connect: Connect,
    pub limits: UserLimits,
    /// The budget that pays for the subscriptions of the user's connections.
    pub subscription_memory: Arc<Budget>,
}

/// The limits that an administrator has set for one user. `None` leaves only the limits that apply to every user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserLimits {
    /// The maximum number of open connections, on all gateways together.
    pub connections: Option<u32>,
    /// The maximum number of persistent sessions, online or offline.
    pub sessions: Option<u32>,
    /// The maximum number of subscriptions of each session.
    pub subscriptions: Option<u32>,
}

#[derive(Debug)]
pub enum Input {
    /// A new connection.
    Connected(ConnectionId, Box<Hello>),
    /// The connection's next packet. The shell should read from the socket only while
    /// [`Broker::backlog`](super::Broker::backlog) allows it.
    Packet(ConnectionId, Packet),
    /// All output for the connection has been written.
    Drained(ConnectionId),
    /// No further packets will arrive. If a reason is given, the shell is closing the connection, and the device should
    /// be told that reason.
    Closed(ConnectionId, Option<DisconnectReasonCode>),
    /// The next changes of the feed: see [`WatchReply`](quorate_protocol::rpc::kv::WatchReply). The shell should
    /// wait until [`Broker::has_changes`](super::Broker::has_changes) is false before it gives more.
    Changes { changes: Vec<KeyChange>, through: Revision, access_changed: Revision },
    /// The outcome of a call. The shell delays the report of a transient failure, so the broker can retry immediately.
    Reply(Requester, Result<Reply, Failure>),
    /// The settings have changed.
    Limits(Limits),
    /// Much of the history follows the router's cursor. The feed does not show the size of other keys' changes.
    CursorLags,
}

#[derive(Debug)]
pub enum Effect {
    Send(ConnectionId, Packet),
    /// Write the pending output, and close the connection.
    Close(ConnectionId),
    /// Close the connection immediately, and discard its pending output.
    Abort(ConnectionId),
    /// The connection's backlog has shrunk, so the shell can read from its socket again.
    Resume(ConnectionId),
    /// Call the store, and deliver the result as [`Input::Reply`].
    Call(Call),
    /// Write to the audit log that a user has reached a limit.
    Audit(ConnectionId, Principal, String),
}

#[derive(Debug)]
pub struct Call {
    pub caller: Requester,
    pub request: Request,
}

/// The part of the broker that waits for a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Requester {
    /// A connection, for its single transaction in flight.
    Connection(ConnectionId),
    /// A connection of this user that reads retained messages.
    Retained(Option<Name>, ConnectionId),
    /// The broker, which fetches the permissions of these connections.
    Permissions(Vec<ConnectionId>),
    /// The broker, which fetches the permissions of these users for their stored sessions.
    Readers(Vec<Option<Name>>),
    /// The broker, which removes the record of a connection that it has abandoned.
    Orphan(SessionId),
    /// The router, for its single log transaction in flight.
    Router,
    /// The router's transaction for a session whose record has this revision. The transaction publishes a will of
    /// this weight, or none if the weight is zero.
    Offline { session: SessionId, revision: Revision, will_weight: usize },
}

#[derive(Debug)]
pub enum Request {
    /// A [`Command::Layer`](quorate_protocol::command::Command::Layer) on behalf of `who`.
    Change { who: Principal, txn: Txn, needs_room: bool },
    /// An empty linearizable read, which returns the current revision. The reply is [`Reply::Done`].
    Revision,
    /// A page of keys, from the node that feeds the mirror.
    Read(Get),
    /// The permissions of these users, from the node that feeds the mirror.
    Permissions(Vec<Principal>),
}

#[derive(Debug)]
pub enum Reply {
    /// The store's revision, and whether the conditions held.
    Done {
        revision: Revision,
        succeeded: bool,
    },
    Page(GetResult),
    Permissions(PermissionsReply),
}

/// The reason why a call failed. Except with `Unknown`, nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The store no longer accepts the user's login.
    LoginEnded,
    /// The user lacks permission for a key.
    Denied,
    /// A key or a value is not allowed.
    Invalid(String),
    Full,
    /// A retained message would exceed the quota of its prefix.
    OverQuota,
    /// The revision to read at has been compacted.
    Compacted,
    Unavailable,
    /// The transaction may have been applied, or may be applied later.
    Unknown,
}

//! What goes into a broker, and what comes out.

use core::net::SocketAddr;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Get, GetResult, KeyChange, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::RightsReply;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use rmqtt_codec::v5::{Connect, DisconnectReasonCode, Packet};

use super::records::SessionId;
pub use crate::codec::Version;

/// The longest packet from a device: the default of `value_bytes_max`. A longer one ends its connection.
pub const PACKET_BYTES_MAX: usize = 3 << 19;

/// The time of a step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    /// For timeouts.
    pub now: Moment,
    /// The time of day, for what is measured from the time of an entry.
    pub time: Timestamp,
}

/// The bounds of the message log. Beyond either, its oldest messages are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogLimits {
    pub bytes_max: u64,
    pub keep: Millis,
}

/// Numbers the connections of a process. No number is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// A device that has sent CONNECT, and has logged in.
#[derive(Clone, Debug)]
pub struct Hello {
    pub who: Principal,
    pub address: SocketAddr,
    pub version: Version,
    pub connect: Connect,
}

#[derive(Debug)]
pub enum Input {
    /// A new connection.
    Connected(ConnectionId, Box<Hello>),
    /// Its next packet. The shell should read only while [`Broker::backlog`](super::Broker::backlog) allows it.
    Packet(ConnectionId, Packet),
    /// All that was sent to it is written.
    Drained(ConnectionId),
    /// No further packet will come. With a reason, the shell ends it and wants the device to be told.
    Closed(ConnectionId, Option<DisconnectReasonCode>),
    /// The next changes of the feed: see [`WatchReply`](quorate_protocol::rpc::kv::WatchReply).
    Changes { changes: Vec<KeyChange>, through: Revision, access_changed: Revision },
    /// The outcome of a call. The shell delays a failure that may pass, so the broker can call again at once.
    Reply(Caller, Result<Reply, Failure>),
    /// The settings have changed.
    Limits(LogLimits),
}

#[derive(Debug)]
pub enum Effect {
    Send(ConnectionId, Packet),
    /// Write what was sent, and close the connection.
    Close(ConnectionId),
    /// Close it at once, and free what was sent.
    Abort(ConnectionId),
    /// Its backlog has shrunk.
    Resume(ConnectionId),
    /// Call the store, and come back with [`Input::Reply`].
    Call(Call),
}

#[derive(Debug)]
pub struct Call {
    pub caller: Caller,
    pub request: Request,
}

/// Who waits for a reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The one transaction of a connection.
    Connection(ConnectionId),
    /// A connection that reads retained messages.
    Retained(ConnectionId),
    /// The broker, for the rights of these connections.
    Rights(Vec<ConnectionId>),
    /// The broker, which removes the record of a connection that it has given up.
    Orphan(SessionId),
    /// The router's one transaction for the log.
    Router,
    /// The router's transaction for a session whose record has this revision.
    Offline { session: SessionId, revision: Revision, has_will: bool },
}

#[derive(Debug)]
pub enum Request {
    /// A [`Command::Layer`](quorate_protocol::command::Command::Layer) on behalf of `who`.
    Change { who: Principal, txn: Txn, needs_room: bool },
    /// A linearizable read of nothing, for its revision. The reply is [`Reply::Done`].
    Revision,
    /// A page of keys, from the node that feeds the mirror.
    Read(Get),
    /// What these users may do, from the same node.
    Rights(Vec<Principal>),
}

#[derive(Debug)]
pub enum Reply {
    /// The store's revision, and whether the conditions held.
    Done {
        revision: Revision,
        succeeded: bool,
    },
    Page(GetResult),
    Rights(RightsReply),
}

/// Why a call failed. Except for `Unknown`, nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The store no longer lets the user in.
    LoginEnded,
    /// The user lacks the right to a key.
    Denied,
    /// A key or a value is not allowed.
    Invalid(String),
    Full,
    /// The revision to read at is gone.
    Compacted,
    Unavailable,
    /// It may have been applied, or may still be.
    Unknown,
}

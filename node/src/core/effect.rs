//! The outputs of a node's core.

use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::appoint::{AppointRefused, Appointment};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{CopyOrder, NodeReport, Pull, ReplicaResponse};
use quorate_protocol::view::Directory;

use super::event::{CallId, Ticket};
use crate::log::LogOp;

/// One thing to do. Effects must be carried out in the order given.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Persist our cluster and node id before anything else is done.
    Identify(ClusterId, NodeId),
    /// One durable step of the log, all or nothing. Answered by `Persisted`; the core holds back the replies that
    /// depend on it.
    Persist {
        ticket: Ticket,
        ops: Vec<LogOp>,
        /// The entries in it, for applying them later.
        frames: Vec<Frame>,
    },
    /// Apply the log's entries up to here to the state. Answered by `Applied`.
    Apply(EntryId),
    /// Never use our state again, nor the checkpoints on disk: they may have the same damage.
    DiscardState,
    /// Answer a call of a coordinator.
    Reply(CallId, ReplicaResponse),
    /// Answer an appointment.
    ReplyToServer(CallId, Result<(), AppointRefused>),
    /// Answer a pull with what the log holds.
    ReadLog(CallId, Pull),
    /// Answer a read round: the state has applied its entry, or there is no state.
    AnswerRound(RoundRequest),
    /// Copy a state. The address is empty if the order did not name one. Answered by `Copied`.
    Copy(CopyOrder),
    /// Abort the running copy, unless all of it has arrived. Answered by `Copied`; may be repeated until then.
    AbortCopy,
    /// Hand an appointment to this process's coordinator.
    Appointed(Box<Appointment>),
    /// Tell this process's coordinator that a node is about to stop, or no longer is.
    Leaving { node: NodeId, leaving: bool },
    /// Ask the server for newer settings (answered by `Settings`), or tell it that the coordinator is silent.
    AskServer(RegistryRequest),
    /// Tell the coordinator, which may be this node, that a node is silent.
    ReportNode(NodeId, NodeReport),
    /// Send heartbeats to these nodes from now on.
    Peers(Directory),
    /// End the process, for this reason: going on would break a promise.
    Stop(String),
}

/// A read round, to be answered with the fingerprint of our state.
#[derive(Clone, Copy, Debug)]
pub struct RoundRequest {
    pub call: CallId,
    /// The promise that it is answered under.
    pub promise: Promise,
    pub number: u64,
    /// The entry whose fingerprint is asked for. The state must have applied it first.
    pub at: EntryId,
    /// The last entry that the answer acknowledges. It must be durable first.
    pub last: EntryId,
    /// Whether our log has room for more.
    pub room: bool,
}

//! The outputs of a node's core.

use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::appoint::{AppointRefused, Appointment};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{NodeReport, Pull, ReplicaResponse, TransferOrder};
use quorate_protocol::view::Directory;

use super::event::{CallId, Ticket};
use crate::log::LogOp;

/// An action that the core requests. Effects must be performed in the given order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Persist the cluster id and node id before doing anything else.
    Identify(ClusterId, NodeId),
    /// Write to the log atomically and durably (a *durable step*). Answered by `Persisted`. Until then, the core holds
    /// back the replies that depend on the write.
    Persist {
        ticket: Ticket,
        ops: Vec<LogOp>,
        /// The entries in this write, to be applied later.
        frames: Vec<Frame>,
    },
    /// Apply the log to the state, up to this entry. Answered by `Applied`.
    Apply(EntryId),
    /// Discard the local state. Also stop using the checkpoints on disk, because they may contain the same corruption.
    DiscardState,
    /// Restart from the checkpoint and the log on disk.
    Reopen,
    /// Respond to a coordinator's call.
    Reply(CallId, ReplicaResponse),
    /// Respond to an appointment.
    ReplyToServer(CallId, Result<(), AppointRefused>),
    /// Respond to a pull with entries from the log.
    ReadLog(CallId, Pull),
    /// Respond to a read round. The state has applied the round's entry, or there is no state.
    AnswerRound(RoundRequest),
    /// Start a snapshot transfer from another node. The address is empty if the order did not specify one. Answered by
    /// `Copied`.
    Copy(TransferOrder),
    /// Abort the running snapshot transfer, unless all of its data has arrived. Answered by `Copied`, and may be
    /// repeated until then.
    AbortTransfer,
    /// Hand an appointment to this process's coordinator.
    Appointed(Box<Appointment>),
    /// Tell this process's coordinator that a node is about to stop, or is no longer about to stop.
    Leaving { node: NodeId, leaving: bool },
    /// Ask the server for newer settings (answered by `Settings`), or tell it that the coordinator is silent.
    AskServer(RegistryRequest),
    /// Tell the coordinator, which may be this node, that a node is silent.
    ReportNode(NodeId, NodeReport),
    /// Send heartbeats to these nodes from now on.
    Peers(Directory),
    /// Exit the process for the given reason. Continuing would violate a guarantee.
    Stop(String),
}

/// A read round, to be answered with the fingerprint of the local state.
#[derive(Clone, Copy, Debug)]
pub struct RoundRequest {
    pub call: CallId,
    /// The promise under which the round is answered.
    pub promise: Promise,
    pub number: u64,
    /// The entry whose fingerprint is requested. The state must apply it first.
    pub at: EntryId,
    /// The last entry that the response acknowledges. The entry must be durable first.
    pub last: EntryId,
    /// Whether the local log has space for more entries.
    pub room: bool,
}

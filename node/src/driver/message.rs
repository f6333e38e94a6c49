//! What goes into a driver and what comes out of it.

use bytes::Bytes;
use quorate_coordinator::event::{self as coordination, Sequence};
use quorate_protocol::access::Author;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, Index, NodeId};
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::bulk::{BulkRequest, BulkResponse};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{Registered, RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{Append, ReplicaRequest, ReplicaResponse};
use quorate_protocol::rpc::source::{Followed, SourceRequest, SourceResponse};
use quorate_protocol::time::Moment;
use quorate_protocol::view::Directory;
use quorate_store::{Part, Store};

use crate::core::event::{CallId, Event, Ticket};
use crate::log::{LogOp, Retention};

/// A call to a node.
#[derive(Clone, Debug)]
pub enum Request {
    /// From a coordinator, or another node.
    Replica(ReplicaRequest),
    /// From the server.
    Appoint(Box<AppointeeRequest>),
    /// From a client.
    Kv(Author, KvRequest),
    /// From a node that copies our state.
    Bulk(BulkRequest),
    /// From an observer. What it forwards comes as `Kv`.
    Source(SourceRequest),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug)]
pub enum Response {
    /// To a coordinator, or another node.
    Replica(ReplicaResponse),
    /// To the server.
    Appoint(AppointeeResponse),
    /// To a client.
    Kv(KvResponse),
    /// To a node that copies our state.
    Bulk(BulkResponse),
    /// To an observer.
    Source(SourceResponse),
}

/// An event for the driver to handle.
#[derive(Debug)]
pub enum Input {
    /// The server has registered this node: always the first input.
    Registered(Box<Registered>),
    /// A call to this node. After the deadline, the caller no longer waits.
    Request { call: CallId, request: Request, deadline: Moment },
    /// A call that this node made was answered, or failed.
    Answered { then: CallPurpose, answer: Option<Response> },
    /// The server answered this request, or did not.
    ServerAnswered(RegistryRequest, Option<Box<RegistryResponse>>),
    /// The log was written or shortened.
    LogChanged {
        /// This write and all earlier ones are durable.
        persisted: Option<Ticket>,
        /// The log was shortened and now begins here.
        dropped: Option<EntryId>,
        /// The current size of the log.
        bytes: u64,
    },
    /// A read of the log has finished. `batch` is `None` if the entries could not be read.
    LogRead { then: ReadPurpose, batch: Option<Bytes> },
    /// The result of a step of the checkpoint with this number.
    CheckpointReply(u64, CheckpointReply),
    /// Another node's heartbeat arrived, or its address refuses connections, or a gateway knows of a commit.
    Heard(Event),
    /// The answer to [`Output::ApplyMore`].
    ApplyMore,
    /// Time has passed.
    Tick,
}

/// An action for the shell. It performs them in order.
#[derive(Debug)]
pub enum Output {
    /// Answer a call.
    Answer { call: CallId, response: Response },
    /// Drop a call without an answer.
    Forget(CallId),
    /// Call another node. Calls to one node arrive in the order they were made. Answered by `Answered`.
    Call { to: NodeId, request: ReplicaRequest, then: CallPurpose },
    /// Ask the node with this disk for part of its state. Answered by `Answered`.
    CallBulk { address: String, disk_id: DiskId, request: BulkRequest, then: CallPurpose },
    /// Ask the server. Only a resignation is repeated until a server answers. Answered by `ServerAnswered`.
    AskServer(RegistryRequest),
    /// Use the log, after the jobs before this one.
    Log(LogJob),
    /// Do a step of the checkpoint with this number.
    CheckpointStep(u64, CheckpointStep),
    /// Persist the identity of this node before anything else is done.
    Identify(ClusterId, NodeId),
    /// Send heartbeats to these nodes from now on.
    Peers(Directory),
    /// Answer with the input `ApplyMore`, but only after all inputs that are ready now, so that a long entry does not
    /// delay them.
    ApplyMore,
    /// End the process: going on would break a promise.
    Fail(String),
    /// Restart from what is on disk: something in memory is damaged.
    Reopen(String),
}

/// Something to do with the log.
#[derive(Debug)]
pub enum LogJob {
    /// One durable step: all of it, or nothing. Answered by `LogChanged`.
    Write { ticket: Ticket, ops: Vec<LogOp> },
    /// Read about `bytes_max` of what follows this entry. Answered by `LogRead`.
    Read { after: Index, bytes_max: usize, then: ReadPurpose },
    /// Shorten the log, up to this entry at most. Answered by `LogChanged`.
    Shorten { through: Index, keep: Retention },
}

/// The result of a step of a checkpoint.
#[derive(Debug)]
pub enum CheckpointReply {
    /// The step is done, and the next one may follow.
    More,
    /// The checkpoint is on disk, up to this entry. If it was a copy, this is the loaded state.
    Done { at: EntryId, copied: Option<Box<Store>> },
    /// It was given up, for this reason.
    Failed(String),
}

/// A step of writing a checkpoint. Only one checkpoint is written at a time. Answered by `More` or `Failed`, unless the
/// step says otherwise.
#[derive(Debug)]
pub enum CheckpointStep {
    /// Begin a new checkpoint beside the old one.
    Begin,
    /// Write this part of our own state. `urgent`: the log is nearly full, so other disk accesses must wait.
    Part { part: Part, urgent: bool },
    /// Write these parts of another node's state, and load them.
    Copied(Bytes),
    /// Complete it, and replace the old one. Answered by `Done` or `Failed`.
    End(EntryId),
    /// Give it up. Not answered.
    GiveUp,
    /// Keep the old one under a second name. It is the last of an older history.
    Keep,
    /// Set the old one aside, so that it is never used again. Not answered.
    Discard,
}

/// What a call was made for.
#[derive(Clone, Copy, Debug)]
pub enum CallPurpose {
    /// Nothing depends on the answer.
    Nothing,
    /// A promise.
    Prepared(NodeId, Epoch),
    /// An append.
    Appended(NodeId, Sequence, Epoch),
    /// Entries that we lack.
    Pulled(NodeId, Epoch),
    /// The coordinator's confirmation of nearby reads.
    Confirmed(u64),
    /// The state copy with this number.
    Copy(u64),
}

/// What the log is read for.
#[derive(Debug)]
pub enum ReadPurpose {
    /// To answer a pull.
    Pull(CallId),
    /// To fill this empty append with entries, and send it to a node that lags.
    Feed { to: NodeId, sequence: Sequence, epoch: Epoch, append: Box<Append> },
    /// To answer an observer. The entries after the position in the answer may not be committed.
    Follow { call: CallId, after: Index, answer: Box<Followed> },
    /// To apply the entries between these two.
    Apply { after: EntryId, through: Index },
}

/// An alias that tells the coordinator's events from the node's.
pub(super) type CoordinatorEvent = coordination::Event;

//! The inputs and outputs of a driver.

use bytes::Bytes;
use quorate_coordinator::event::{self as coordination, Sequence};
use quorate_protocol::access::Author;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, Index, NodeId, Revision};
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::bulk::{Applied, BulkRequest, BulkResponse};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{Registered, RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{Append, ReplicaRequest, ReplicaResponse};
use quorate_protocol::rpc::shard_recovery::Claim;
use quorate_protocol::rpc::source::{Followed, SourceRequest, SourceResponse};
use quorate_protocol::time::Moment;
use quorate_protocol::view::Directory;
use quorate_store::{Part, Store};

use crate::core::event::{CallId, Event, Ticket};
use crate::log::{LogOp, PurgeProgress, Retention};

/// A call to a node.
#[derive(Clone, Debug)]
pub enum Request {
    /// From a coordinator, or another node.
    Replica(ReplicaRequest),
    /// From the server.
    Appoint(Box<AppointeeRequest>),
    /// From a client.
    Kv(Author, KvRequest),
    /// From a node that is fetching a snapshot.
    Bulk(BulkRequest),
    /// From an observer. Client requests that an observer forwards arrive as `Kv`.
    Source(SourceRequest),
}

/// The response to a [`Request`].
#[derive(Clone, Debug)]
pub enum Response {
    /// To a coordinator, or another node.
    Replica(ReplicaResponse),
    /// To the server.
    Appoint(AppointeeResponse),
    /// To a client.
    Kv(KvResponse),
    /// To a node that is fetching a snapshot.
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
    /// A call that this node made has completed or failed.
    Answered { then: CallPurpose, answer: Option<Response> },
    /// More bytes of this node's slow calls to a node, or of their responses, have arrived.
    Transferring(NodeId),
    /// More bytes of a slow page of a snapshot have arrived.
    PageArriving,
    /// The server responded to this request, or the call failed.
    ServerAnswered(RegistryRequest, Option<Box<RegistryResponse>>),
    /// The log was written or shortened.
    LogChanged {
        /// This write and all earlier ones are durable.
        persisted: Option<Ticket>,
        /// The log was shortened, and now starts after this entry.
        dropped: Option<EntryId>,
        /// The current size of the log.
        bytes: u64,
    },
    /// A step of a purge has finished.
    LogPurged(PurgeProgress),
    /// A read of the log has finished. `batch` is `None` if the entries could not be read.
    LogRead { then: ReadPurpose, batch: Option<Bytes> },
    /// The result of a step of the checkpoint with this number.
    CheckpointReply(u64, CheckpointReply),
    /// Another node's heartbeat arrived, or its address refuses connections, or a gateway knows of a commit.
    Heard(Event),
    /// Resume applying entries, as requested by [`Output::ApplyMore`].
    ApplyMore,
    /// Time has passed.
    Tick,
}

/// An action for the shell. The shell performs actions in order.
#[derive(Debug)]
pub enum Output {
    /// Respond to a call.
    Answer { call: CallId, response: Response },
    /// Drop a call without a response.
    Forget(CallId),
    /// Call another node. Calls to one node arrive in the order they were made. Answered by `Answered`.
    Call { to: NodeId, request: ReplicaRequest, then: CallPurpose },
    /// Request part of a snapshot from the node with this disk id. Answered by `Answered`.
    CallBulk { address: String, disk_id: DiskId, request: BulkRequest, then: CallPurpose },
    /// Send a request to the server. Only a resignation is retried, a few times. Answered by
    /// `ServerAnswered`.
    AskServer(RegistryRequest),
    /// Run a log job, after all earlier jobs.
    Log(LogJob),
    /// Do a step of the checkpoint with this number.
    CheckpointStep(u64, CheckpointStep),
    /// Persist the identity of this node before anything else is done.
    Identify(ClusterId, NodeId),
    /// Persist whether another cluster owns the keys of this one.
    Displaced(Option<Claim>),
    /// Send heartbeats to these nodes from now on.
    Peers(Directory),
    /// Answer with the input `ApplyMore`, but only after all inputs that are ready now, so that a long entry does not
    /// delay them.
    ApplyMore,
    /// Exit the process. Continuing would violate a guarantee.
    Fail(String),
    /// Restart from the data on disk, because the state in memory is corrupt or missing.
    Reopen(String),
}

/// An operation on the log.
#[derive(Debug)]
pub enum LogJob {
    /// Perform one durable step, atomically. Answered by `LogChanged`.
    Write { ticket: Ticket, ops: Vec<LogOp> },
    /// Read about `bytes_max` bytes of the entries that follow `after`. Answered by `LogRead`.
    Read { after: Index, bytes_max: usize, then: ReadPurpose },
    /// Shorten the log, up to this entry at most. Answered by `LogChanged`.
    Shorten { through: Index, keep: Retention },
    /// Continue a purge, and drop entries up to `through` at most. Answered by `LogPurged`, and then `LogChanged`.
    Purge { revision: Revision, through: Index },
}

/// The result of a step of a checkpoint.
#[derive(Debug)]
pub enum CheckpointReply {
    /// The step is done, and the next one may follow.
    More,
    /// The checkpoint as of entry `at` is on disk. After a snapshot transfer, `copied` is the loaded state.
    Done { at: EntryId, copied: Option<Box<Store>> },
    /// The checkpoint was abandoned for the given reason.
    Failed(String),
}

/// A step of writing a checkpoint. Only one checkpoint is written at a time. Answered by `More` or `Failed`, unless the
/// step says otherwise.
#[derive(Debug)]
pub enum CheckpointStep {
    /// Start a new checkpoint next to the old one.
    Begin,
    /// Write this part of the local state. `urgent` means that the log is nearly full, so other disk accesses must
    /// wait.
    Part { part: Part, urgent: bool },
    /// Write these parts of another node's state, and load them.
    Copied(Bytes),
    /// Complete the new checkpoint, and replace the old one. Answered by `Done` or `Failed`.
    End(EntryId),
    /// Abandon the new checkpoint. Not answered.
    GiveUp,
    /// Set the old checkpoint aside, so that it is never used again. Not answered.
    Discard,
}

/// The purpose of an outgoing call, which determines how its response is handled.
#[derive(Clone, Copy, Debug)]
pub enum CallPurpose {
    /// The response is ignored.
    Nothing,
    /// A request for a promise.
    Prepared(NodeId, Epoch),
    /// An append.
    Appended(NodeId, Sequence, Epoch),
    /// A pull of entries that the local log lacks.
    Pulled(NodeId, Epoch),
    /// The coordinator's confirmation of nearby reads.
    Confirmed(u64),
    /// The snapshot transfer with this number.
    Copy(u64),
}

/// The purpose of a log read.
#[derive(Debug)]
pub enum ReadPurpose {
    /// To answer a pull.
    Pull(CallId),
    /// To fill this empty append with entries, and send it to a lagging node.
    Feed { to: NodeId, sequence: Sequence, epoch: Epoch, append: Box<Append> },
    /// To respond to an observer. Entries after the position in `answer` may be uncommitted.
    Follow { call: CallId, after: Index, answer: Box<Followed> },
    /// To respond to the archive. Entries after the position in `answer` may be uncommitted.
    Applied { call: CallId, after: Index, answer: Box<Applied> },
    /// To apply the entries after `after`, up to `through`.
    Apply { after: EntryId, through: Index },
}

/// An alias that distinguishes the coordinator's events from the node's.
pub(super) type CoordinatorEvent = coordination::Event;

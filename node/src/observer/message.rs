//! The inputs and outputs of an observer.

use quorate_protocol::access::Author;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::source::{News, SourceRequest, SourceResponse};
use quorate_protocol::time::{Millis, Moment};

use crate::core::event::CallId;
use crate::driver::{CheckpointReply, CheckpointStep};
use crate::reader::Answers;

/// An event for an observer to handle.
#[derive(Debug)]
pub enum Input {
    /// A client's call. After the deadline, the caller no longer waits.
    Request { call: CallId, author: Author, request: KvRequest, deadline: Moment },
    /// A call to a node has completed or failed.
    Answered(Purpose, Result<SourceResponse, CallFailed>),
    /// The result of [`Output::Find`]: the addresses of nodes, or the reason why none were found.
    Found(Result<Vec<String>, CallFailed>),
    /// The result of a step of the checkpoint with this number.
    CheckpointReply(u64, CheckpointReply),
    /// Resume applying entries, as requested by [`Output::ApplyMore`].
    ApplyMore,
    /// Time has passed.
    Tick,
}

/// An action for the shell. The shell performs actions in order.
#[derive(Debug)]
pub enum Output {
    /// Respond to a client's call.
    Answer { call: CallId, response: KvResponse },
    /// Call the node at this address. Answered by `Answered`, within the timeout.
    Call { address: String, request: SourceRequest, purpose: Purpose, timeout: Millis },
    /// Ask the configured addresses for the addresses of the nodes. Answered by `Found`.
    Find,
    /// Persist this cluster information before doing anything else. From now on, call only nodes of this cluster.
    Remember(Box<News>),
    /// Do a step of the checkpoint with this number.
    CheckpointStep(u64, CheckpointStep),
    /// Answer with the input `ApplyMore`, after all inputs that are ready now.
    ApplyMore,
    /// End the process.
    Fail(String),
    /// Restart from the data on disk, because data in memory is corrupt.
    Reopen(String),
}

/// The purpose of an outgoing call. An *attempt* is the period during which the observer follows one source. Responses
/// from earlier attempts are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The response is ignored.
    Nothing,
    CheckIn(u64),
    Follow(u64),
    Copy(u64),
    /// The confirmation of reads with this number.
    Confirm(u64),
    /// The forwarding of this client call.
    Forward(CallId),
}

/// The reason why a call has no response, worded for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailed {
    /// The call was not sent, because there is no connection.
    NotSent(String),
    /// The call was not sent, because the other end rejects this observer. Only an operator can fix that.
    Rejected(String),
    /// The call may have been executed.
    Unanswered(String),
}

impl Answers for Vec<Output> {
    fn answer(&mut self, call: CallId, response: KvResponse) {
        self.push(Output::Answer { call, response });
    }
}

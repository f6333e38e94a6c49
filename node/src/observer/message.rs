//! What goes into an observer and what comes out of it.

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
    /// A call to a node was answered, or failed.
    Answered(Purpose, Result<SourceResponse, CallFailed>),
    /// The answer to [`Output::Find`]: addresses of nodes, or why there are none.
    Found(Result<Vec<String>, CallFailed>),
    /// The result of a step of the checkpoint with this number.
    CheckpointReply(u64, CheckpointReply),
    /// The answer to [`Output::ApplyMore`].
    ApplyMore,
    /// Time has passed.
    Tick,
}

/// An action for the shell. It performs them in order.
#[derive(Debug)]
pub enum Output {
    /// Answer a client's call.
    Answer { call: CallId, response: KvResponse },
    /// Call the node at this address. Answered by `Answered`, within the timeout.
    Call { address: String, request: SourceRequest, purpose: Purpose, timeout: Millis },
    /// Ask the addresses that the operator gave for those of the nodes. Answered by `Found`.
    Find,
    /// Make this durable, before anything else is done. From now on, call only nodes of this cluster.
    Remember(Box<News>),
    /// Do a step of the checkpoint with this number.
    CheckpointStep(u64, CheckpointStep),
    /// Answer with the input `ApplyMore`, after all inputs that are ready now.
    ApplyMore,
    /// End the process.
    Fail(String),
    /// Restart from what is on disk: something in memory is damaged.
    Reopen(String),
}

/// What a call was made for. An *attempt* is the time with one source; answers of earlier ones are ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Nothing depends on the answer.
    Nothing,
    CheckIn(u64),
    Follow(u64),
    Copy(u64),
    /// The confirmation of reads with this number.
    Confirm(u64),
    /// This call of a client.
    Forward(CallId),
}

/// Why a call has no answer, in words for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallFailed {
    /// It was not sent, because there is no connection.
    NotSent(String),
    /// It was not sent, because the other end refuses us. That lasts until an operator does something.
    Rejected(String),
    /// It may have been executed.
    Unanswered(String),
}

impl Answers for Vec<Output> {
    fn answer(&mut self, call: CallId, response: KvResponse) {
        self.push(Output::Answer { call, response });
    }
}

//! The outputs of a coordinator.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::kv::{KvResponse, Refused};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{Append, Confirmed, CopyOrder, Prepare, Pull};
use quorate_protocol::view::View;

use super::event::{CallId, Sequence};

/// One thing to do. Calls to this node itself go to its own replica, in the same order.
///
/// Every call is answered by the named event; after a failure or a timeout, by the same event without an answer. Calls
/// run detached: none is dropped before its answer.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Ask for a promise. Answered by `Prepared`.
    Prepare { to: NodeId, prepare: Prepare },
    /// The next element of a member's in-order stream. Answered by `Appended`.
    Append {
        to: NodeId,
        sequence: Sequence,
        append: Append,
        /// The last entry of its batch. If the batch is empty, `append.prev`.
        last: EntryId,
    },
    /// An `Append` for a receiver that lags: the shell reads the batch from our own log, about
    /// `FEED_BYTES_MAX` of what follows `append.prev`. Answered by `Appended`.
    Feed { to: NodeId, sequence: Sequence, append: Append },
    /// Ask the winner of a takeover for entries. Answered by `Pulled`.
    Pull { from: NodeId, pull: Pull },
    /// Order a node to copy a state; the shell fills in the source's address. Answered by `Copied` only if `to` is
    /// this node.
    CopyFrom { to: NodeId, order: CopyOrder },
    /// Our view is active. The server announces it to every node, and our own node's heartbeats tell
    /// those that missed it.
    Activated(View),
    /// Ask the server. A resignation is repeated until the server has received it. Answered by `ServerAnswered`.
    AskServer(RegistryRequest),
    /// Answer a client.
    Reply { call: CallId, reply: KvResponse },
    /// Answer a node that asked us to confirm the reads it serves.
    Confirm { call: CallId, reply: Result<Confirmed, Refused> },
    /// Discard our own state, which is damaged or differs from the majority's. It must not be used
    /// until a copy has replaced it.
    DiscardState,
    /// This coordinator serves from now on.
    Serving { epoch: Epoch, barrier: EntryId },
    /// This node no longer coordinates.
    SteppedDown { epoch: Epoch },
}

//! The outputs of a coordinator.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::kv::{KvResponse, Refused};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{Append, Confirmed, Prepare, Pull, TransferOrder};
use quorate_protocol::view::View;

use super::event::{CallId, Sequence};

/// An action that the coordinator asks the shell to perform. Calls to this node itself go to its own replica, in the
/// same order.
///
/// Each call produces the event that is named in its variant's documentation. If the call fails or times out, that
/// event has no `answer`. Calls run in the background, and are never cancelled.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Ask a node to promise to follow this coordinator. Answered by `Prepared`.
    Prepare { to: NodeId, prepare: Prepare },
    /// Send the next append of a member's in-order stream. Answered by `Appended`.
    Append {
        to: NodeId,
        sequence: Sequence,
        append: Append,
        /// The last entry of the batch, or `append.prev` if the batch is empty.
        last: EntryId,
    },
    /// Send an `Append` to a lagging receiver. The shell reads the batch from the local log: about `FEED_BYTES_MAX`
    /// bytes of the entries after `append.prev`. Answered by `Appended`.
    Feed { to: NodeId, sequence: Sequence, append: Append },
    /// During a takeover, request entries from the node with the most up-to-date log. Answered by `Pulled`.
    Pull { from: NodeId, pull: Pull },
    /// Tell a node to start a snapshot transfer. The shell fills in the source's address. Answered by `Copied` only if
    /// `to` is this node.
    TransferFrom { to: NodeId, order: TransferOrder },
    /// This coordinator's view is now active. The server announces the view to every node, and this node's heartbeats
    /// carry it to nodes that missed the announcement.
    Activated(View),
    /// Send a request to the server. Only a resignation is retried, a few times. Answered by `ServerAnswered`.
    AskServer(RegistryRequest),
    /// Send a response to a client.
    Reply { call: CallId, reply: KvResponse },
    /// Respond to a node that asked the coordinator to confirm the reads that the node serves.
    Confirm { call: CallId, reply: Result<Confirmed, Refused> },
    /// Discard the local state, which is corrupt or differs from the majority's. The state must not be used until a
    /// snapshot transfer has replaced it.
    DiscardState,
    /// This coordinator accepts requests from now on.
    Serving { epoch: Epoch, barrier: EntryId },
    /// This node is no longer the coordinator.
    SteppedDown { epoch: Epoch },
}

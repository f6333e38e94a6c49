//! The inputs and outputs of a machine.

use super::voting::Input;
use crate::format::{Ask, Decided, Evidence, Height, Message, PublicKey, Reply};

/// The id that the shell assigns to a call that is waiting for its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

#[derive(Clone, Debug)]
pub enum Event {
    /// A message from another machine. TLS has authenticated the key `from`.
    Message { from: PublicKey, message: Message },
    /// A call from any client. Each call gets exactly one [`Effect::Reply`].
    Ask { call: CallId, ask: Ask },
    /// The result of an [`Effect::Fetch`]. Every fetch produces exactly one such event. `blocks` is empty if the call
    /// failed.
    Fetched { from: PublicKey, blocks: Vec<Decided> },
    /// A call that asks for blocks ([`Ask::Blocks`]). The shell reads the requested blocks from disk, and passes them
    /// in this event instead of passing the call itself.
    Loaded { call: CallId, blocks: Vec<Decided> },
}

/// An action for the shell to perform. The shell completes all writes of a batch, blocks first, before it sends
/// anything from that batch (INV-18).
#[derive(Clone, Debug)]
pub enum Effect {
    /// Append the block durably to the block file.
    Keep(Decided),
    /// Append the input to the vote log. Inputs are no longer needed once the block at their height is stored.
    Log(Height, Input),
    /// Make the vote log durable, because this machine has signed something.
    Sync,
    /// Store the evidence, and pass it back to the machine at the next start.
    Accuse(Evidence),
    Send {
        to: PublicKey,
        message: Message,
    },
    /// Ask a machine for blocks from this height on.
    Fetch {
        from: PublicKey,
        height: Height,
    },
    Reply {
        call: CallId,
        reply: Reply,
    },
    /// The results that this machine computed differ from the results that a decided block certifies. Discard the
    /// checkpoint, and replay all blocks.
    Diverged,
}

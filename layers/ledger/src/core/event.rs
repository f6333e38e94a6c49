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
    /// A call that [needs stored blocks](Ask::blocks_needed). The shell reads them from disk, and sends this event
    /// instead of `Ask`.
    Loaded { call: CallId, ask: Ask, blocks: Vec<Decided> },
}

/// The place of a machine's last signature.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Voted {
    pub height: Height,
    /// The number of inputs at that height that the machine had logged.
    pub inputs: u32,
}

impl Voted {
    /// Returns whether a vote log has everything that the signature depends on.
    #[must_use]
    pub fn is_covered_by(&self, log: &[(Height, Input)]) -> bool {
        log.iter().filter(|(height, _)| *height >= self.height).count() >= self.inputs as usize
            || log.iter().any(|(height, _)| *height > self.height)
    }
}

/// An action for the shell to perform. The shell completes all writes of a batch, blocks first, before it sends
/// anything from that batch (INV-18).
#[derive(Clone, Debug)]
pub enum Effect {
    /// Append the block durably to the block file.
    Keep(Decided),
    /// Append the input to the vote log. The inputs of the last height with a signature must be kept.
    Log(Height, Input),
    /// This machine has signed something. Make the vote log durable, and then store the place separately.
    Sync(Voted),
    /// Store the evidence, and pass it back to the machine at the next start.
    Accuse(Evidence),
    Send {
        to: PublicKey,
        message: Message,
    },
    /// Ask a machine for blocks.
    Fetch {
        from: PublicKey,
        ask: Ask,
    },
    Reply {
        call: CallId,
        reply: Reply,
    },
    /// The results that this machine computed differ from the results that a decided block certifies. Discard the
    /// checkpoint, and replay all blocks.
    Diverged,
}

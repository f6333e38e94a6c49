//! What goes into a machine, and what comes out.

use super::voting::Input;
use crate::format::{Ask, Decided, Evidence, Height, Message, PublicKey, Reply};

/// The shell's number for a call that waits for its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

#[derive(Clone, Debug)]
pub enum Event {
    /// TLS has shown that it is from this key.
    Message { from: PublicKey, message: Message },
    /// From anybody. It gets exactly one [`Effect::Reply`].
    Ask { call: CallId, ask: Ask },
    /// Ends each [`Effect::Fetch`]. It is empty if the call failed.
    Fetched { from: PublicKey, blocks: Vec<Decided> },
    /// In place of an [`Ask::Blocks`]: what the shell has read for it from the disk.
    Loaded { call: CallId, blocks: Vec<Decided> },
}

/// The shell does all writes of a batch before anything of it leaves the machine (INV-18). Blocks come first.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Append it to the blocks, durably.
    Keep(Decided),
    /// Append it to the log of votes. Inputs of a height that is kept are no longer needed.
    Log(Height, Input),
    /// Make that log durable: something was signed.
    Sync,
    /// Keep it, and pass it back at the next start.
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
    /// A decided block vouches for other answers than ours. Drop the checkpoint, and replay all blocks.
    Diverged,
}

//! The network messages. TLS authenticates the sender, and ties each reply to its call. Every list has a maximum
//! length. Decoding a message computes no hash and verifies no signature.

use bytes::Bytes;
use quorate_protocol::command::{
    CommandError, ITEMS_MAX, KeyChange, Range, Txn, TxnResult, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::list;
use quorate_protocol::time::Millis;
use serde::{Deserialize, Serialize};

use super::block::{Decided, Polka, Proposal, Vote};
use super::file::{Amendments, MACHINES_MAX};
use super::hash::Hash;
use super::ids::Height;
use super::keys::{PublicKey, Signature};
use super::motion::{ADMINISTRATORS_MAX, LastMotion, Member};
use super::request::{Anchor, Request, WRITERS_MAX, Writer};
use super::statement::Evidence;
use super::tree::TreeHead;

/// The maximum number of blocks in one reply, and the size at which a reply takes no further blocks.
pub const BLOCKS_AT_ONCE_MAX: usize = 256;
pub const BLOCKS_AT_ONCE_BYTES: usize = 1 << 20;

/// The approximate size of one page of a list, or of the changes of a watch.
pub const PAGE_BYTES: u32 = 1 << 20;

/// The maximum number of requests that a machine forwards in one message.
pub const FORWARDED_MAX: usize = 16;

/// A message from one machine to another. Any message may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The height that the sender is deciding. The sender has all earlier blocks.
    pub height: Height,
    pub gossip: Gossip,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gossip {
    /// A heartbeat, sent five times a second. If the current block is taking a long time to decide, the receiver
    /// resends the messages that the sender might be missing.
    Heartbeat {
        round: u32,
        /// The blocks for which the sender has proposals in that round.
        #[serde(deserialize_with = "list::at_most::<_, _, 2>")]
        proposals: Vec<Hash>,
    },
    /// A proposal, sent by its proposer, or by any machine together with a polka.
    Proposal(Proposal, Option<Polka>),
    /// Either one new vote, or all votes of two rounds when votes are resent. A precommit for a block comes with the
    /// polka for that block.
    Votes(
        #[serde(deserialize_with = "list::at_most::<_, _, { 4 * MACHINES_MAX }>")] Vec<Vote>,
        Option<Polka>,
    ),
    /// Requests that have waited too long in the sender's pool. They start the receiver's timer.
    Requests(#[serde(deserialize_with = "list::at_most::<_, _, FORWARDED_MAX>")] Vec<Request>),
}

/// A call to a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// A consensus message. Only the ledger's machines are allowed to send one.
    Tell(Message),
    /// Submits a request. The reply is sent once the request is in a block. `file` is the digest of the caller's ledger
    /// file.
    Submit {
        file: Hash,
        request: Request,
    },
    Query {
        file: Hash,
        query: Query,
    },
    Status,
    /// Requests a batch of blocks. `replacement` is the [last](super::LedgerFile::last_replacement) in the caller's ledger
    /// file. A machine whose confirmed file lacks it does not answer, because retired keys may have misled it
    /// (INV-22).
    Blocks {
        replacement: Option<Hash>,
        first: Height,
    },
    /// Requests the machine's signature on the tree after this block. `replacement` works as for `Blocks`.
    TreeHead {
        replacement: Option<Hash>,
        height: Height,
    },
}

impl Ask {
    /// Returns the first height and the maximum number of the stored blocks that the reply needs, if any.
    #[must_use]
    pub fn blocks_needed(&self) -> Option<(Height, usize)> {
        match *self {
            Self::Blocks { first, .. } => Some((first, BLOCKS_AT_ONCE_MAX)),
            Self::TreeHead { height, .. } => Some((height.next(), 1)),
            Self::Tell(_) | Self::Submit { .. } | Self::Query { .. } | Self::Status => None,
        }
    }
}

/// A read-only question, which a machine answers without including it in a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// Requests the terms (anchor and `since` height) that a writer with this key must include in a signed request.
    Terms(PublicKey),
    Permissions {
        with_usage: bool,
    },
    StrongRead(Txn),
    /// A weak read. If a revision is given and the transaction has no conditions, the machine reads at that revision.
    WeakRead(Txn, Option<Revision>),
    /// Requests the changes of a watch. If a revision is given, the machine replies immediately with the changes up to
    /// that revision. Otherwise it waits for a change.
    Changes(WatchQuery, Option<Revision>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchQuery {
    pub range: Range,
    pub after: WatchPosition,
    pub with_previous: bool,
    pub with_events: bool,
    pub wait: Millis,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The reply to `Tell`.
    Heard,
    /// The machine is behind, busy, or not a member, or a waiting watch has changes. Ask again.
    Later,
    Denied(Denial),
    /// The machine has applied an amendment that the caller's file lacks.
    NewerFile(Amendments),
    Executed(Executed),
    Refused(Refusal),
    /// The reply to a query. Only `found` must be equal across machines. `revision` is the machine's newest revision.
    Found {
        revision: Revision,
        found: Found,
    },
    Status(Box<Status>),
    Blocks(#[serde(deserialize_with = "list::at_most::<_, _, BLOCKS_AT_ONCE_MAX>")] Vec<Decided>),
    TreeHead(TreeHead, Signature),
}

/// The reason why a machine does not answer a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    #[error("without a listed key, a read can have only one key, or one page of a list")]
    Expensive,
}

/// One machine's contribution to a receipt: the outcomes of a request, their inclusion proof, and the machine's
/// signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    pub height: Height,
    pub outcomes: Bytes,
    pub index: u64,
    #[serde(deserialize_with = "list::at_most::<_, _, 64>")]
    pub proof: Vec<Hash>,
    /// The tree head immediately after the block that contains the request. All machines therefore sign the same tree
    /// head, even if they are at different heights.
    pub head: TreeHead,
    pub signature: Signature,
}

/// The reason why a request will not be included in any later block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The request's signature or anchor is invalid. Except after `Expired` and `Forgotten`, it is certain that the
    /// request was not applied.
    Invalid,
    /// The writer's permissions have changed since the request was signed.
    Outdated,
    OverQuota,
    /// An administrator has signed something other than a motion.
    Administrator,
    /// The request's anchor is too old. The machines no longer know whether the request was applied.
    Expired,
    /// The request was applied in this block, but its answer is no longer kept.
    Forgotten(Height),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Found {
    /// `since` is `None` if the key is not a writer.
    Terms {
        anchor: Anchor,
        since: Option<Height>,
    },
    Permissions(Permissions),
    /// The result of a read, and the revision at which it was read.
    Read(Revision, Result<TxnResult, CommandError>),
    Changes(
        #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")] Vec<KeyChange>,
        WatchPosition,
    ),
    /// The history starts at this revision, which is after the position of the watch.
    Compacted(Revision),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permissions {
    /// The keys that may sign requests, including the administrators.
    #[serde(deserialize_with = "list::at_most::<_, _, { WRITERS_MAX + ADMINISTRATORS_MAX }>")]
    pub writers: Vec<(PublicKey, Writer)>,
    pub last_motion: LastMotion,
}

/// The status that a machine reports. Only the tree head is signed, so the other fields prove nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The amendments of the machine's confirmed ledger file.
    pub amendments: Amendments,
    /// The height of the machine's last block.
    pub height: Height,
    pub head: TreeHead,
    pub signature: Signature,
    pub revision: Revision,
    pub keys: u64,
    pub state_bytes: u64,
    /// The total size of all requests in the machine's blocks.
    pub chain_bytes: u64,
    /// The machine's current round for the next block, or `None` if it does not vote.
    pub round: Option<u32>,
    /// The number of requests that wait for a block.
    pub waiting: u64,
    /// The other machines that this machine has heard from recently.
    #[serde(deserialize_with = "list::at_most::<_, _, MACHINES_MAX>")]
    pub hears: Vec<PublicKey>,
    /// The new machine of a replacement that is decided, but not confirmed. The ledger answers nothing meanwhile.
    pub incoming: Option<Member>,
    /// Whether `f + 1` other machines are more than one block ahead.
    pub is_behind: bool,
    /// Whether no block has been decided for many round timeouts, although requests are waiting.
    pub is_stalled: bool,
    /// Whether the machine has received a decided block that does not extend its own chain. If so, more than `f`
    /// machines have failed.
    pub has_seen_fork: bool,
    /// The evidence against current machines.
    #[serde(deserialize_with = "list::at_most::<_, _, { 4 * MACHINES_MAX }>")]
    pub evidence: Vec<Evidence>,
}

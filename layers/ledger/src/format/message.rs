//! What is sent. TLS says who sends it, and ties each reply to its call. Every list has a bound.

use bytes::Bytes;
use quorate_protocol::command::{
    CommandError, ITEMS_MAX, KeyChange, Range, Txn, TxnResult, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::list;
use quorate_protocol::time::Millis;
use serde::{Deserialize, Serialize};

use super::block::{Decided, Polka, Proposal, Vote};
use super::file::{LedgerFile, MACHINES_MAX};
use super::hash::Hash;
use super::ids::Height;
use super::keys::{PublicKey, Signature};
use super::request::{Anchor, Request, WRITERS_MAX, Writer};
use super::statement::Evidence;
use super::tree::TreeHead;

/// A reply with blocks ends at so many, or once it has this size.
pub const BLOCKS_AT_ONCE_MAX: usize = 256;
pub const BLOCKS_AT_ONCE_BYTES: usize = 1 << 20;

/// The most requests that a machine passes on in one message.
pub const FORWARDED_MAX: usize = 16;

/// From one machine to another. Any may be lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The block that the sender is deciding. It has all before.
    pub height: Height,
    pub gossip: Gossip,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gossip {
    /// Five times a second. If the height takes long, the receiver answers with what the sender may lack.
    Heartbeat {
        round: u32,
        /// The blocks whose proposals it has for that round.
        #[serde(deserialize_with = "list::at_most::<_, _, 2>")]
        proposals: Vec<Hash>,
    },
    /// From its proposer, or with a polka from anybody.
    Proposal(Proposal, Option<Polka>),
    /// A new vote, or all votes of two rounds. A precommit for a block comes with its polka.
    Votes(
        #[serde(deserialize_with = "list::at_most::<_, _, { 4 * MACHINES_MAX }>")] Vec<Vote>,
        Option<Polka>,
    ),
    /// Requests that have waited. They start the receiver's timer.
    Requests(#[serde(deserialize_with = "list::at_most::<_, _, FORWARDED_MAX>")] Vec<Request>),
}

/// A call to a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Only from machines.
    Tell(Message),
    /// The reply comes once the request is in a block. `file` is the number of the caller's.
    Submit {
        file: u32,
        request: Request,
    },
    Query {
        file: u32,
        query: Query,
    },
    Status,
    /// Some blocks from this one on.
    Blocks(Height),
}

/// A question that is not ordered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Query {
    /// What a key needs to sign a request.
    Terms(PublicKey),
    Writers,
    StrongRead(Txn),
    /// As of a revision, if there is one and the transaction has no conditions.
    WeakRead(Txn, Option<Revision>),
    /// Up to a revision and at once. Without one, the reply waits for a change.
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
    /// To `Tell`.
    Heard,
    /// The machine is behind, busy, or not a member. Ask again.
    Later,
    /// The machine has applied a replacement that the caller's file lacks.
    NewerFile(LedgerFile),
    Executed(Executed),
    Refused(Refusal),
    /// Only `found` has to agree. `revision` is the machine's newest.
    Found {
        revision: Revision,
        found: Found,
    },
    Status(Box<Status>),
    Blocks(#[serde(deserialize_with = "list::at_most::<_, _, BLOCKS_AT_ONCE_MAX>")] Vec<Decided>),
}

/// One machine's share of a receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Executed {
    pub height: Height,
    pub outcomes: Bytes,
    pub index: u64,
    #[serde(deserialize_with = "list::at_most::<_, _, 64>")]
    pub proof: Vec<Hash>,
    /// The tree after the request's own block, so that all machines sign the same one.
    pub head: TreeHead,
    pub signature: Signature,
}

/// Why a request will be in no later block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// Its signature or its anchor is false. It was not applied, nor were those of the next two.
    Invalid,
    /// The writer's rights have changed since.
    Outdated,
    OverQuota,
    /// Its anchor is too old. Nobody remembers whether it was applied.
    Expired,
    /// It is in this block, and its answer is no longer kept.
    Forgotten(Height),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Found {
    /// `since` is `None` if the key is not a writer.
    Terms { anchor: Anchor, since: Option<Height> },
    Writers(
        #[serde(deserialize_with = "list::at_most::<_, _, WRITERS_MAX>")] Vec<(PublicKey, Writer)>,
    ),
    /// A result, and the revision that it is of.
    Read(Revision, Result<TxnResult, CommandError>),
    Changes(
        #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")] Vec<KeyChange>,
        WatchPosition,
    ),
    /// The history begins at this revision, after the position of the watch.
    Compacted(Revision),
}

/// What a machine says of itself. Only the signatures prove anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub file: LedgerFile,
    /// Its last block.
    pub height: Height,
    pub head: TreeHead,
    pub signature: Signature,
    pub revision: Revision,
    pub keys: u64,
    pub state_bytes: u64,
    /// The bytes of all requests in its blocks.
    pub chain_bytes: u64,
    /// Its round of the next block; `None` if it does not vote.
    pub round: Option<u32>,
    /// The requests that wait for a block.
    pub waiting: u64,
    /// How many other machines it has heard lately.
    pub hears: u8,
    /// Whether `f + 1` of them are more than a block ahead.
    pub is_behind: bool,
    /// Whether requests have waited for the next block for many timeouts.
    pub is_stalled: bool,
    /// Whether it was sent a decided block that does not follow its own. Then more than `f` have failed.
    pub has_seen_fork: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, { 4 * MACHINES_MAX }>")]
    pub evidence: Vec<Evidence>,
}

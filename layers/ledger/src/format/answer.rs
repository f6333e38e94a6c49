//! The outcomes of a request. Outcomes contain no message text, because the Merkle tree includes the hash of their
//! encoding, which must never change.

use quorate_protocol::command::{CommandError, Range, TxnResult};
use quorate_protocol::list;
use serde::{Deserialize, Serialize};

use super::hash::Hash;
use super::ids::Height;
use super::motion::{PREFIX_BYTES_MAX, PREFIXES_MAX};
use super::request::{ACTIONS_MAX, WRITERS_MAX};

/// One outcome for each action. A request whose actions are malformed gets a single failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes(
    #[serde(deserialize_with = "list::at_most::<_, _, ACTIONS_MAX>")] pub Vec<Outcome>,
);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    Txn(TxnResult),
    /// The action has changed nothing.
    Failed(Failure),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Failure {
    #[error(transparent)]
    Store(CommandError),
    #[error(
        "the request is malformed, or has an empty key, a system key, or a put without a value"
    )]
    Malformed,
    #[error("a ledger does not support leases or cursors, because it trusts no machine's clock")]
    NeedsClock,
    #[error(
        "this writer may not change {0}; the administrators can grant the permission with `quorate \
         ledger allow`"
    )]
    Denied(Range),
    #[error(
        "this request requires an administrator's key in --identity; `quorate ledger show` lists the current administrators"
    )]
    NotAdministrator,
    #[error("the ledger's keys and values have reached their size limit; delete some keys")]
    Full,
    /// The writer's earlier requests have used up the writer's share of this block.
    #[error("this writer has used up its share of the block; try again")]
    Busy,
    #[error("that key is not a writer; `quorate ledger writers` lists the writers")]
    NoWriter,
    #[error(
        "a ledger can have at most {WRITERS_MAX} writers, each with a valid key, a unique name and at \
         most {PREFIXES_MAX} prefixes of up to {PREFIX_BYTES_MAX} bytes; a key cannot be both a writer \
         and an administrator"
    )]
    BadWriter,
    #[error("the motion would make the ledger file invalid")]
    BadAmendment,
    #[error("the motion lacks the approval of enough administrators; see `quorate ledger sign`")]
    NotApproved,
    #[error("another motion was applied after this one was drafted; draft it again")]
    Superseded,
    #[error(
        "this request would exceed the writer's quota; the administrators can raise it with `quorate \
         ledger allow --quota`"
    )]
    OverQuota,
}

impl Failure {
    /// Returns whether a motion that fails in this way has taken its place in the chain of motions.
    #[must_use]
    pub fn ends_motion(&self) -> bool {
        matches!(self, Self::NoWriter | Self::BadWriter | Self::BadAmendment)
    }
}

/// Returns the Merkle tree leaf for an ordered request.
#[must_use]
pub fn leaf(height: Height, request: &Hash, outcomes: &[u8]) -> Vec<u8> {
    [&height.0.to_be_bytes()[..], &request.0, &Hash::of(&[outcomes]).0].concat()
}

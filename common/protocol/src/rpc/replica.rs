//! Calls between a coordinator and the other nodes: prepare, append, pull, confirm.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{Epoch, Fingerprint, Incarnation, NodeId};
use crate::rpc::ReplicaRefused;
use crate::rpc::kv::{Agreement, Refused};

/// The calls that nodes answer for one another.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Replica {
    /// From a coordinator: the first step of a takeover.
    async fn prepare(prepare: Prepare) -> Result<Prepared, ReplicaRefused>;
    /// From the coordinator: entries, a read round, or just the newest committed entry.
    async fn append(append: Append) -> Appended;
    /// From a coordinator during its takeover: asks for entries that it lacks.
    async fn pull(pull: Pull) -> Pulled;
    /// From the coordinator, if its log no longer has what the receiver lacks: copy a state.
    async fn copy_from(order: CopyOrder) -> Result<(), ReplicaRefused>;
    /// From any node to the coordinator: confirms the state of the majority. The node can then answer
    /// majority reads from its own state. `follower` is the node itself, with its promise at the time of the call, if it
    /// may count in a quorum.
    async fn confirm(follower: Option<(NodeId, Promise)>) -> Result<Confirmed, Refused>;
    /// From any node to the coordinator: another node is silent.
    async fn report_node(report: NodeReport);
}

/// Asks for a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    pub incarnation: Incarnation,
    /// The epoch to promise, and its coordinator.
    pub promise: Promise,
}

/// The promise is durable. Describes the node's log and state, which are empty if its data is of an older incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The last entry of its durable log.
    pub position: EntryId,
    /// Where its log starts: it has the entries after this one.
    pub log_base: EntryId,
    pub applied: EntryId,
    /// The newest state machine version that the node knows. Zero from release 1.0, which knows version 1.
    #[serde(with = "crate::since::Since::<22>")]
    pub rules_known: u32,
}

/// One message of the ordered stream to a member.
///
/// The receiver checks that it may accept it (else `ReplicaRefused`) and that its log has `prev` (else `Gap`).
/// It cuts off entries after `prev` that differ, writes the new ones and the promise in one durable step,
/// and only then answers `Held`. It applies entries up to `committed` afterwards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    pub incarnation: Incarnation,
    /// The sender and its epoch.
    pub promise: Promise,
    /// The entry before the batch. The receiver must have it.
    pub prev: EntryId,
    /// The frames of the entries, exactly as they go into the log; may be empty.
    pub batch: Bytes,
    /// The newest entry that the sender may declare committed.
    pub committed: EntryId,
    /// The number of the read round, if this is one. It rises within an epoch. The receiver answers once
    /// it has applied `committed`.
    pub round: Option<u64>,
}

/// A member's answer to an append.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// The entries up to `last` are durable. That is the whole batch, unless the log is full.
    Held {
        /// The last durable entry of the batch; `prev` if the batch is empty.
        last: EntryId,
        /// The answer to the read round, if this was one.
        round: Option<RoundReply>,
        /// Whether the log has room for more. If not, the coordinator tries again later. The member still
        /// counts as alive.
        room: bool,
    },
    /// The log lacks `prev`, or, in a read round, `committed`. Counts in no quorum. The hint is the newest
    /// entry that both logs may have: neither its epoch nor its index is above `prev`.
    Gap { hint: EntryId },
    /// The node refuses.
    Refused(ReplicaRefused),
}

/// A member's answer to a read round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundReply {
    pub epoch: Epoch,
    pub number: u64,
    /// Its state as of the round's `committed`.
    pub holds: Holds,
}

/// A member's state as of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holds {
    /// The fingerprint of that state.
    State(Fingerprint),
    /// The state has moved on, and the old fingerprint is gone. Start a new round.
    Unknown,
    /// The state is missing or damaged, and needs a copy.
    Nothing,
}

impl Holds {
    /// Whether this is a state with another fingerprint.
    #[must_use]
    pub fn differs(&self, from: Fingerprint) -> bool {
        matches!(self, Self::State(theirs) if *theirs != from)
    }
}

/// The state that a majority holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmed {
    pub applied: EntryId,
    pub fingerprint: Fingerprint,
    pub agreement: Agreement,
}

/// Asks for the entries after one. Answered only for the coordinator whose epoch was promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    pub incarnation: Incarnation,
    /// The caller and its epoch.
    pub promise: Promise,
    /// The last entry that the caller has.
    pub after: EntryId,
    /// About how many bytes to return at most, but at least one entry. The receiver never returns more than the
    /// coordinator's own `PULL_BYTES_MAX`.
    pub bytes_max: u32,
}

/// The answer to a pull.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pulled {
    /// The frames of the entries after `after`; empty at the end of the log.
    Entries { batch: Bytes },
    /// The log lacks `after`. The hint is the newest entry that both logs may have.
    Gap { hint: EntryId },
    /// The log starts at `base`, after `after`: the caller needs a copy of the state.
    TooOld { base: EntryId },
    /// The node refuses.
    Refused(ReplicaRefused),
}

/// Tells a node to copy another node's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOrder {
    pub incarnation: Incarnation,
    /// The sender and its epoch.
    pub promise: Promise,
    /// The node to copy from.
    pub source: NodeId,
    pub address: String,
    /// The receiver's state differs from the majority's and must no longer be used.
    pub differs: bool,
}

/// A report that a node other than the coordinator is silent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The epoch that the reporter knows.
    pub epoch: Epoch,
    pub reporter: NodeId,
    pub silent: NodeId,
}

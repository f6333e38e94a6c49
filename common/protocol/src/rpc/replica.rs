//! Calls between a coordinator and the other nodes: prepare, append, pull, confirm.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::{EntryId, Promise};
use crate::ids::{Epoch, Fingerprint, NodeId};
use crate::rpc::ReplicaRefused;
use crate::rpc::kv::{Agreement, Refused};

/// The calls that nodes answer for one another.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Replica {
    /// Sent by a coordinator as the first step of a takeover.
    async fn prepare(prepare: Prepare) -> Result<Prepared, ReplicaRefused>;
    /// Sent by the coordinator to deliver entries, a read round, or just the id of the newest committed entry.
    async fn append(append: Append) -> Appended;
    /// Sent by a coordinator during its takeover, to fetch entries that it lacks.
    async fn pull(pull: Pull) -> Pulled;
    /// Tells the receiver to fetch a snapshot. The coordinator sends this if its log no longer has the entries that the
    /// receiver lacks.
    async fn transfer_from(order: TransferOrder) -> Result<(), ReplicaRefused>;
    /// Sent by any node to the coordinator, to learn which state a majority holds. The node can then answer majority
    /// reads from its own state. If the calling node is eligible to count towards a quorum, `follower` is its id and
    /// its promise at the time of the call.
    async fn confirm(follower: Option<(NodeId, Promise)>) -> Result<Confirmed, Refused>;
    /// Sent by any node to the coordinator, to report that another node is unresponsive.
    async fn report_node(report: NodeReport);
    /// Sent by `node` to the source of its snapshot while a slow page is arriving, so that the source sees the progress.
    async fn receiving(node: NodeId);
}

/// Asks for a promise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The epoch to promise, and its coordinator.
    pub promise: Promise,
}

/// The response to a prepare call, sent once the promise is durable. It describes the node's log and state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// The last entry in the node's durable log.
    pub position: EntryId,
    /// The base of the node's log. The log contains the entries after this one.
    pub log_base: EntryId,
    pub applied: EntryId,
    /// The newest state machine version that the node supports.
    pub supported_version: u32,
}

/// One message of the ordered stream to a member.
///
/// The receiver checks that it may accept the message (otherwise it responds with `ReplicaRefused`) and that its log
/// contains `prev` (otherwise `Gap`). It truncates any conflicting entries after `prev`, writes the new entries and the
/// promise in one durable step, and only then responds with `Held`. Afterwards it applies the entries up to
/// `committed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// The sender and its epoch.
    pub promise: Promise,
    /// The entry before the batch. The receiver must have it.
    pub prev: EntryId,
    /// The frames of the entries, exactly as they go into the log; may be empty.
    pub batch: Bytes,
    /// The newest entry that the sender can safely declare committed.
    pub committed: EntryId,
    /// The number of the read round, if this message is a read round. The number increases within an epoch. The
    /// receiver responds once it has applied `committed`.
    pub round: Option<u64>,
}

/// A member's answer to an append.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// The entries up to `last` are durable. This covers the whole batch, unless the log is full.
    Held {
        /// The last durable entry of the batch; `prev` if the batch is empty.
        last: EntryId,
        /// The response to the read round, if the append was one.
        round: Option<RoundReply>,
        /// Whether the log has space for more entries. If not, the coordinator tries again later. The member still
        /// counts as alive.
        room: bool,
    },
    /// The log does not contain `prev` or, in a read round, `committed`. This response does not count towards any
    /// quorum. `hint` is the newest entry that the two logs could have in common. Its epoch and index are both at most
    /// those of `prev`.
    Gap { hint: EntryId },
    /// The node refuses.
    Refused(ReplicaRefused),
}

/// A member's answer to a read round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoundReply {
    pub epoch: Epoch,
    pub number: u64,
    /// The member's state as of the round's `committed` entry.
    pub holds: Holds,
}

/// A member's state as of one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holds {
    /// The fingerprint of that state.
    State(Fingerprint),
    /// The state has advanced, and the fingerprint for that entry is no longer kept. The coordinator should start a new
    /// round.
    Unknown,
    /// The state is missing or damaged, and the member needs a snapshot transfer.
    Nothing,
}

impl Holds {
    /// Returns whether this is a state whose fingerprint differs from `from`.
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

/// Requests the entries after a given entry. The receiver only answers the coordinator whose epoch it has promised.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    /// The caller and its epoch.
    pub promise: Promise,
    /// The last entry that the caller has.
    pub after: EntryId,
    /// The approximate maximum number of bytes to return. At least one entry is returned regardless. The receiver never
    /// returns more than the coordinator's own `PULL_BYTES_MAX`.
    pub bytes_max: u32,
}

/// The answer to a pull.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pulled {
    /// The frames of the entries after `after`; empty at the end of the log.
    Entries { batch: Bytes },
    /// The log does not contain `after`. `hint` is the newest entry that the two logs could have in common.
    Gap { hint: EntryId },
    /// The log starts at `base`, which is later than `after`. The caller needs a snapshot transfer.
    TooOld { base: EntryId },
    /// The node refuses.
    Refused(ReplicaRefused),
}

/// Tells a node to copy another node's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferOrder {
    /// The sender and its epoch.
    pub promise: Promise,
    /// The node to copy from.
    pub source: NodeId,
    pub address: String,
    /// If set, the receiver's state differs from the majority's and must no longer be used.
    pub differs: bool,
}

/// A report that a node other than the coordinator is unresponsive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The epoch that the reporter knows.
    pub epoch: Epoch,
    pub reporter: NodeId,
    pub silent: NodeId,
}

//! The information that a node reports about its shard, to clients and to the *shard recovery task*. That task runs
//! beside the coordinator. It finishes transactions, moves ranges and distributes the shard map.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::Name;
use crate::command::{
    ATTEMPTS_MAX, Attempt, GetResult, Plan, RANGES_MAX, ShardError, Slice, UserCopy,
};
use crate::ids::{AttemptId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::shard::{SHARDS_MAX, ShardMap, Tenure};
use crate::time::Millis;

/// The maximum number of entries in each list of lock holders.
pub const LOCK_HOLDERS_MAX: usize = 64;

/// The status of a shard, according to one node's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    pub id: ShardId,
    pub revision: Revision,
    /// The shard's copy of the shard map.
    pub map: ShardMap,
    /// The ranges that the shard actually owns.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub owned: Vec<Range>,
    /// The first shard's revision at the time when this shard copied the users from it. On the first shard itself, this
    /// is the revision of the last change to the users.
    pub users_at: Revision,
    /// The range that an operator has ordered the shard to move, and the target shard.
    pub order: Option<(Range, ShardId)>,
    /// The reason why the last move was abandoned, if it was.
    pub failure: Option<String>,
    /// The slice that the shard has handed over, but that the target may not have received yet.
    pub outgoing: Option<(Range, ShardId)>,
    /// For each deciding shard, the number of prepared transactions that wait for its decision.
    #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
    pub prepared: Vec<(ShardId, u32)>,
    pub decisions: u32,
    /// Whether the shard has lost data. If so, it serves no keys until an operator resumes it.
    pub is_suspended: bool,
    pub is_retired: bool,
    pub recovery: RecoveryStatus,
    pub stalls: Stalls,
}

impl ShardStatus {
    /// Returns whether the shard has lost its whole state, and has not received the map and the users again.
    #[must_use]
    pub fn awaits_map(&self) -> bool {
        self.is_suspended && self.map.shards.is_empty()
    }
}

/// The part of a shard's state that decides how shards continue after data loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatus {
    /// For a suspended shard, the ranges of which it holds a copy, and since when it owned each of them.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub copies: Vec<(Range, Tenure)>,
    /// The number of the last slice that the shard has sent.
    pub last_slice: u64,
    /// For each source, the number up to which the shard ignores its slices.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub taken: Vec<(ShardId, u64)>,
    /// For each source, the number of the slice that the shard expects.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub reserved: Vec<(ShardId, u64)>,
}

/// The conditions that hold up cross-shard transactions or writers, as the answering node has observed them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stalls {
    /// The shards that this shard cannot reach. Only the coordinator knows them.
    #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
    pub unreachable: Vec<ShardId>,
    /// The prepared transactions that should have been finished by now.
    #[serde(deserialize_with = "list::at_most::<_, _, LOCK_HOLDERS_MAX>")]
    pub overdue: Vec<OverdueLocks>,
    /// The users whose locks have recently held up the writes of other users for a long time. Only the coordinator
    /// knows them, and only an administrator is told.
    #[serde(deserialize_with = "list::at_most::<_, _, LOCK_HOLDERS_MAX>")]
    pub blocking_users: Vec<Name>,
}

/// One user's prepared transactions that have been waiting for one deciding shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OverdueLocks {
    pub deciding_shard: ShardId,
    /// `None` without access control, or if the caller is not an administrator.
    pub user: Option<Name>,
    pub transactions: u32,
    /// The age of the oldest of these transactions.
    pub age: Millis,
}

/// A query to the coordinator of a shard. It comes from a shard recovery task, except that an administrator may send
/// `Plan` and `Held`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryQuery {
    /// Requests the pending work. The node waits briefly if [`RecoveryWork::version`] still equals `seen`.
    Work {
        seen: u64,
    },
    Plan,
    /// Requests the users to send to a shard whose copy is current as of revision `after`.
    Users {
        after: Option<Revision>,
    },
    /// Reports the shards that the task cannot reach.
    Unreachable(#[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")] Vec<ShardId>),
    /// Sent by an operator: requests one page of the keys that the shard holds in a range, even if it is suspended.
    Held(Range),
    /// Tells a node that its cluster must serve no keys.
    Displaced(Claim),
}

/// Says that the receiver's cluster runs at the addresses of a shard of the sender's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub shard: ShardId,
    /// An address of the sender's shard.
    pub from: String,
    /// Whether the receiver has a shard map of its own. Otherwise the claim ends when the receiver becomes a shard.
    pub is_on_shards: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryReply {
    Work(Box<RecoveryWork>),
    Next(NextStep),
    Users(UserCopy),
    Done,
    Held(GetResult),
}

/// The pending work of a shard recovery task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryWork {
    /// A number that changes when there is new work to do immediately.
    pub version: u64,
    pub status: ShardStatus,
    /// Whether the shard must send a claim to the first shard, because the shard map does not yet list it as the owner
    /// of a range that it has acquired.
    pub must_claim: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
    pub prepared: Vec<Attempt>,
    #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
    pub decisions: Vec<Decision>,
}

/// The record that an attempt has committed. The shards in `others` may not have finished their parts yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub attempt: AttemptId,
    #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
    pub others: Vec<ShardId>,
}

/// The next step of a range move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NextStep {
    Nothing,
    Give(Plan),
    Deliver(Arc<Slice>),
    /// The slice with this number cannot be handed over.
    Impossible(u64, ShardError),
}

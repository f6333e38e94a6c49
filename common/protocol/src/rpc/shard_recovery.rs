//! The information that a node reports about its shard, to clients and to the *shard recovery task*. That task runs
//! beside the coordinator. It finishes transactions, moves ranges and distributes the shard map.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::{ATTEMPTS_MAX, Attempt, Plan, RANGES_MAX, ShardError, Slice, UserCopy};
use crate::ids::{AttemptId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::shard::{SHARDS_MAX, ShardMap};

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
    pub parts: Vec<(ShardId, u32)>,
    pub decisions: u32,
    /// Whether the shard has lost data. If so, it serves no keys until an operator resumes it.
    pub is_suspended: bool,
    pub is_retired: bool,
}

/// A query from the shard recovery task to its own node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StewardQuery {
    /// Requests the pending work. The node waits briefly if [`Chores::version`] still equals `seen`.
    Chores {
        seen: u64,
    },
    Plan,
    /// Requests the users to send to a shard whose copy is current as of revision `after`.
    Users {
        after: Option<Revision>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StewardReply {
    Chores(Box<Chores>),
    Next(NextStep),
    Users(UserCopy),
}

/// The pending work of a shard recovery task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chores {
    /// A number that changes when there is new work to do immediately.
    pub version: u64,
    pub status: ShardStatus,
    /// Whether the shard must send a claim to the first shard, because the shard map does not yet list it as the owner
    /// of a range that it has acquired.
    pub must_claim: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
    pub parts: Vec<Attempt>,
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

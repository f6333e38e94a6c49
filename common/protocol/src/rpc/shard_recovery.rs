//! What a node tells about its shard: to clients, and to the *steward*, the task beside the coordinator that finishes
//! transactions, moves ranges and spreads the map.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::command::{ATTEMPTS_MAX, Attempt, Plan, RANGES_MAX, ShardError, Slice, UserCopy};
use crate::ids::{AttemptId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::shard::{SHARDS_MAX, ShardMap};

/// A shard, by one node's state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStatus {
    pub id: ShardId,
    pub revision: Revision,
    /// Its copy of the map.
    pub map: ShardMap,
    /// What it really owns.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub owned: Vec<Range>,
    /// It has the first shard's users as of this revision. The first shard gives that of their last change.
    pub users_at: Revision,
    /// What an operator has told it to give away, and to whom.
    pub order: Option<(Range, ShardId)>,
    /// Why the last order was given up, if it was.
    pub failure: Option<String>,
    /// The slice that it has given, and that the target may lack.
    pub outgoing: Option<(Range, ShardId)>,
    /// How many prepared parts wait for each home.
    #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
    pub parts: Vec<(ShardId, u32)>,
    pub decisions: u32,
    /// It has lost data, and serves no key until an operator says so.
    pub is_suspended: bool,
    pub is_retired: bool,
}

/// A steward's question to its own node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StewardQuery {
    /// Waits a moment if [`Chores::version`] is still this one.
    Chores {
        seen: u64,
    },
    Plan,
    /// The users for a shard that has them as of this revision.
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

/// What a steward has to look after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chores {
    /// Changes when there is something new to do at once.
    pub version: u64,
    pub status: ShardStatus,
    /// The map does not show yet that the shard has taken one of its ranges.
    pub must_claim: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
    pub parts: Vec<Attempt>,
    #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
    pub decisions: Vec<Decision>,
}

/// An attempt has committed, and these shards may still have a part of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    pub attempt: AttemptId,
    #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
    pub others: Vec<ShardId>,
}

/// How a move goes on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NextStep {
    Nothing,
    Give(Plan),
    Deliver(Arc<Slice>),
    /// The slice with this number cannot be given.
    Impossible(u64, ShardError),
}

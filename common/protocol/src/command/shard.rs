//! The commands of shards: transactions across them, moves of ranges, and the map.

use std::sync::Arc;

use postcard::ser_flavors::Size;
use serde::{Deserialize, Serialize};

use super::answer::Item;
use super::txn::Txn;
use crate::access::Name;
use crate::entry_id::EntryId;
use crate::ids::{AttemptId, LeaseId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::record::{Key, Value};
use crate::shard::{SHARDS_MAX, ShardMap, Site};
use crate::time::Millis;

/// The most prepared parts of one shard, and the most decisions. Beyond that, new ones are answered with `Locked`.
pub const ATTEMPTS_MAX: usize = 16_384;

/// The most keys of a slice, and the most leases.
pub const SLICE_KEYS_MAX: usize = 100_000;

/// The most users and roles that can be copied to a shard.
pub const USERS_MAX: usize = 200_000;

/// The most ranges in one command.
pub const RANGES_MAX: usize = 65_536;

/// One try of a transaction across shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub id: AttemptId,
    /// The shard that decides.
    pub home: ShardId,
    /// An entry that the home has committed. Its epoch tells the home's history.
    pub born: EntryId,
}

/// A command that only a shard takes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardCommand {
    /// From a client, to each shard but the home. Runs the part and undoes it. If its conditions hold, its writes are
    /// kept, and what it touches is locked.
    Prepare { attempt: Attempt, txn: Txn },
    /// From the client to the home, once every other part is prepared. If the conditions hold, it leaves a decision.
    Commit {
        attempt: Attempt,
        txn: Txn,
        #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
        others: Vec<ShardId>,
    },
    /// Applies a part or drops it, and unlocks. Only a machine may commit.
    Finish { attempt: AttemptId, commit: bool },
    /// To the home, from a shard whose part has waited long. Without a decision, there will never be one.
    Resolve { attempt: Attempt },
    /// From the home's steward: every part of these attempts is finished.
    Forget {
        #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
        attempts: Vec<AttemptId>,
    },

    /// From an operator: give what this shard owns of a range to another one.
    Order { range: Range, to: ShardId },
    /// Ends the order after the slice under way. The steward says why, if the order cannot be carried out.
    Cancel { number: Option<u64>, why: Option<String> },
    /// To the target, before `Give`: keep room and lease ids for a slice, so that `Take` cannot fail.
    Reserve(Plan),
    /// At the source: takes a slice out of the state, and keeps it until `Drop`.
    Give(Plan),
    /// To the target. It ignores a number that it has passed.
    Take(Arc<Slice>),
    /// At the source: the target has the slice with this number.
    Drop { number: u64 },

    /// From an operator, to the first shard: adds a shard, or changes its addresses. A cluster that is no shard yet
    /// becomes the first, at `own`.
    Add { own: Site, new: Site },
    /// From an operator, to a shard that owns nothing: take nothing from now on.
    Retire,
    /// From an operator, to the first shard, after `Retire`.
    Remove { shard: ShardId },
    /// From a steward to the first shard: at this revision, its shard has owned these ranges.
    Claim {
        shard: ShardId,
        revision: Revision,
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        ranges: Vec<Range>,
    },
    /// From the first shard's steward to each other shard. An empty cluster becomes the shard `you` by it.
    Sync { you: ShardId, map: ShardMap, users: Option<UserCopy> },
    /// From an operator, to a shard that has lost data: it owns these ranges, and serves again.
    Resume {
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        owned: Vec<Range>,
    },
}

/// The next slice of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub from: ShardId,
    pub to: ShardId,
    /// A source numbers its slices.
    pub number: u64,
    pub range: Range,
    /// The slice is not given if it has grown beyond this.
    pub bytes_max: u64,
    #[serde(deserialize_with = "list::at_most::<_, _, SLICE_KEYS_MAX>")]
    pub leases: Vec<LeaseId>,
}

/// Keys on their way from one shard to another. One with an empty range only frees what was reserved for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub from: ShardId,
    pub to: ShardId,
    pub number: u64,
    pub range: Range,
    /// The source's last revision as its owner.
    pub revision: Revision,
    #[serde(deserialize_with = "list::at_most::<_, _, SLICE_KEYS_MAX>")]
    pub items: Vec<Item>,
    #[serde(deserialize_with = "list::at_most::<_, _, SLICE_KEYS_MAX>")]
    pub leases: Vec<MovedLease>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedLease {
    pub id: LeaseId,
    pub ttl: Millis,
    pub owner: Option<Name>,
    pub key: Key,
}

/// The first shard's users and roles at one of its revisions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCopy {
    /// It has what has changed after this revision. `None`: it has all of them.
    pub after: Option<Revision>,
    pub at: Revision,
    /// System keys, each with its value; `None` deletes it.
    #[serde(deserialize_with = "list::at_most::<_, _, USERS_MAX>")]
    pub records: Vec<(Key, Option<Value>)>,
}

impl ShardCommand {
    /// A client's part of a transaction, if it is one.
    #[must_use]
    pub fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Prepare { txn, .. } | Self::Commit { txn, .. } => Some(txn),
            _ => None,
        }
    }

    /// Whether only the steward of a shard sends it.
    #[must_use]
    pub fn is_from_recovery_task(&self) -> bool {
        match self {
            Self::Finish { commit, .. } => *commit,
            Self::Resolve { .. } | Self::Forget { .. } | Self::Claim { .. } | Self::Sync { .. } => {
                true
            }
            Self::Reserve(_) | Self::Give(_) | Self::Take(_) | Self::Drop { .. } => true,
            Self::Prepare { .. }
            | Self::Commit { .. }
            | Self::Order { .. }
            | Self::Cancel { .. } => false,
            Self::Add { .. } | Self::Retire | Self::Remove { .. } | Self::Resume { .. } => false,
        }
    }

    /// About how many bytes it has.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let encoded =
            || postcard::serialize_with_flavor(self, Size::default()).unwrap_or(usize::MAX);
        self.txn().map_or_else(encoded, Txn::bytes)
    }

    /// About how much memory it takes when it is decoded, besides its keys and values.
    #[must_use]
    pub fn overhead(&self) -> usize {
        match self {
            Self::Prepare { txn, .. } | Self::Commit { txn, .. } => txn.overhead(),
            Self::Take(slice) => (slice.items.len() + slice.leases.len()) * size_of::<Item>(),
            Self::Claim { ranges, .. } | Self::Resume { owned: ranges } => size_of_val(&ranges[..]),
            Self::Sync { map, users, .. } => {
                let users = users.as_ref().map_or(0, |users| size_of_val(&users.records[..]));
                users + map.owners.iter().count() * size_of::<Range>()
            }
            _ => size_of::<Self>(),
        }
    }

    /// Its name in traces.
    #[must_use]
    pub fn traced_as(&self) -> &'static str {
        match self {
            Self::Prepare { .. } => "shard.prepare",
            Self::Commit { .. } => "shard.commit",
            Self::Finish { .. } => "shard.finish",
            Self::Resolve { .. } => "shard.resolve",
            Self::Forget { .. } => "shard.forget",
            Self::Reserve(_) => "shard.reserve",
            Self::Give(_) => "shard.give",
            Self::Take(_) => "shard.take",
            Self::Drop { .. } => "shard.drop",
            Self::Claim { .. } | Self::Sync { .. } => "shard.map",
            Self::Order { .. } | Self::Cancel { .. } | Self::Add { .. } => "shard.admin",
            Self::Retire | Self::Remove { .. } | Self::Resume { .. } => "shard.admin",
        }
    }
}

//! Shard commands: cross-shard transactions, range moves, and changes to the shard map.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::answer::Item;
use super::txn::Txn;
use crate::access::Name;
use crate::entry_id::EntryId;
use crate::ids::{AttemptId, ClusterId, Epoch, LeaseId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::record::{Key, Value};
use crate::shard::{SHARDS_MAX, ShardMap, Site};
use crate::time::Millis;

/// The maximum number of prepared transactions in one shard. The same limit applies to commit decisions. At the limit,
/// a further prepare or commit fails with `Locked`.
pub const ATTEMPTS_MAX: usize = 16_384;

/// The maximum number of keys in a slice. The same limit applies to the slice's leases.
pub const SLICE_KEYS_MAX: usize = 100_000;

/// The maximum number of users, roles, attributes and quotas that can be copied to a shard at once.
pub const USERS_MAX: usize = 200_000;

/// The maximum number of ranges in one command.
pub const RANGES_MAX: usize = 65_536;

/// One attempt at a cross-shard transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub id: AttemptId,
    /// The deciding shard.
    pub deciding_shard: ShardId,
    /// The start of the attempt: an entry that the deciding shard has committed. The entry's epoch identifies that
    /// shard's history.
    pub start_index: EntryId,
}

/// A command that only a shard accepts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardCommand {
    /// Sent by a client to each participant other than the deciding shard. The participant executes its part of the
    /// transaction to get the result, and then rolls the writes back. If the conditions held, it saves the writes until
    /// the commit, and locks the keys that the part uses.
    Prepare { attempt: Attempt, txn: Txn },
    /// Sent by the client to the deciding shard once all other participants are prepared. If the conditions hold, the
    /// shard records a commit decision.
    Commit {
        attempt: Attempt,
        txn: Txn,
        #[serde(deserialize_with = "list::at_most::<_, _, SHARDS_MAX>")]
        others: Vec<ShardId>,
    },
    /// Commits or aborts a prepared transaction, and releases its locks. Only a machine may commit.
    Finish { attempt: AttemptId, commit: bool },
    /// Sent to the deciding shard by a participant that has been prepared for a long time, to learn the outcome. If
    /// there is no commit decision yet, this command ensures that the attempt never commits.
    Resolve { attempt: Attempt },
    /// Sent by the deciding shard's recovery task once all participants have finished these attempts.
    Forget {
        #[serde(deserialize_with = "list::at_most::<_, _, ATTEMPTS_MAX>")]
        attempts: Vec<AttemptId>,
    },

    /// Sent by an operator: moves the keys that this shard owns within a range to another shard.
    Order { range: Range, to: ShardId },
    /// Cancels the move after the current slice. If the move cannot be carried out, the shard recovery task gives the
    /// reason in `why`.
    Cancel { number: Option<u64>, why: Option<String> },
    /// Sent to the target before `Give`: reserves space and lease ids for a slice, so that `Take` cannot fail.
    Reserve(Plan),
    /// Applied at the source: removes a slice from the state, and keeps the slice until `Drop`.
    Give(Plan),
    /// Delivers a slice to the target. The target ignores the slice if it is already past that slice number.
    Take(Arc<Slice>),
    /// Applied at the source once the target has the slice with this number.
    Drop { number: u64 },

    /// Sent by an operator to the first shard: adds a shard, or changes its addresses. A cluster that is not sharded
    /// yet becomes the first shard, located at `own`. An id is used only once, so a delayed command cannot bring back a
    /// shard that was removed.
    Add { own: Site, id: ShardId, new: Site },
    /// Sent by an operator to each shard: the cluster at `site` has replaced the cluster `old` as this shard.
    Succeed { shard: ShardId, old: ClusterId, site: Site },
    /// Sent by an operator to a shard that owns no keys: the shard accepts no ranges from now on.
    Retire,
    /// Sent by an operator to the first shard after `Retire`: removes the shard from the map.
    Remove { shard: ShardId },
    /// Sent by a shard recovery task to the first shard: reports that `shard` owned these ranges at this revision.
    Claim {
        shard: ShardId,
        revision: Revision,
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        ranges: Vec<Range>,
    },
    /// Sent by the first shard's recovery task to every other shard. An empty cluster that applies it becomes the shard
    /// `you`. The other shards also send it to a first shard that has lost data.
    Sync { you: ShardId, map: ShardMap, users: Option<UserCopy> },
    /// Sent by an operator to a shard that has lost data: the shard now owns these ranges, and accepts requests again.
    Resume {
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        owned: Vec<Range>,
    },

    /// Makes the state that of the suspended shard `id`. A coordinator orders this command if its registry belongs to a
    /// shard but its state does not. A recovery task sends it to its own shard if that shard was replaced.
    Suspend { id: ShardId },
    /// Sent by an operator before `Resume`: the slices of shard `from` up to this number must never be accepted. At the
    /// shard `from` itself, the command makes later slices use higher numbers.
    Fence { from: ShardId, number: u64 },
    /// Sent by a shard recovery task to the first shard: the machines of `shard` have changed in this epoch. An operator
    /// sends it to the other shards when the first shard has moved to a new cluster.
    Relocate { shard: ShardId, site: Site, epoch: Epoch },
    /// Sent by an operator before `Resume`: deletes the outdated keys of a range. Only a suspended shard does that.
    Discard { range: Range },
}

/// The next slice of a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub from: ShardId,
    pub to: ShardId,
    /// The slice's sequence number, assigned by the source.
    pub number: u64,
    pub range: Range,
    /// The source does not hand over the slice if it has grown beyond this size.
    pub bytes_max: u64,
    #[serde(deserialize_with = "list::at_most::<_, _, SLICE_KEYS_MAX>")]
    pub leases: Vec<LeaseId>,
}

/// Keys in transit from one shard to another. A slice with an empty range carries no keys, and only releases the space
/// that the target reserved for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slice {
    pub from: ShardId,
    pub to: ShardId,
    pub number: u64,
    pub range: Range,
    /// The last revision at which the source owned the range.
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
    /// The copy contains the records that changed after this revision. With `None`, it contains all records.
    pub after: Option<Revision>,
    pub at: Revision,
    /// System keys and their values. A value of `None` deletes the key.
    #[serde(deserialize_with = "list::at_most::<_, _, USERS_MAX>")]
    pub records: Vec<(Key, Option<Value>)>,
}

impl ShardCommand {
    /// Returns this shard's part of a client's transaction, if the command contains one.
    #[must_use]
    pub fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Prepare { txn, .. } | Self::Commit { txn, .. } => Some(txn),
            _ => None,
        }
    }

    /// Returns whether only a shard recovery task sends this command.
    #[must_use]
    pub fn is_from_recovery_task(&self) -> bool {
        match self {
            Self::Finish { commit, .. } => *commit,
            Self::Resolve { .. } | Self::Forget { .. } | Self::Claim { .. } | Self::Sync { .. } => {
                true
            }
            Self::Reserve(_) | Self::Give(_) | Self::Take(_) | Self::Drop { .. } => true,
            Self::Suspend { .. } => true,
            Self::Fence { .. } | Self::Relocate { .. } | Self::Discard { .. } => false,
            Self::Prepare { .. }
            | Self::Commit { .. }
            | Self::Order { .. }
            | Self::Cancel { .. } => false,
            Self::Add { .. }
            | Self::Succeed { .. }
            | Self::Retire
            | Self::Remove { .. }
            | Self::Resume { .. } => false,
        }
    }

    /// Returns the approximate size of the command.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let encoded = || postcard::serialized_size(self).unwrap_or(usize::MAX);
        self.txn().map_or_else(encoded, Txn::bytes)
    }

    /// Returns the approximate memory use of the decoded command, excluding its keys and values.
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

    /// Returns the name of the command in traces.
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
            Self::Claim { .. } | Self::Sync { .. } | Self::Relocate { .. } => "shard.map",
            Self::Suspend { .. } | Self::Fence { .. } | Self::Discard { .. } => "shard.admin",
            Self::Order { .. } | Self::Cancel { .. } | Self::Add { .. } | Self::Succeed { .. } => {
                "shard.admin"
            }
            Self::Retire | Self::Remove { .. } | Self::Resume { .. } => "shard.admin",
        }
    }
}

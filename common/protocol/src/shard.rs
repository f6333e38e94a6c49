//! Shards: ordinary clusters that each own some ranges of keys.
//!
//! Each shard's own state is the authority on which ranges it owns: see [`Tenure`]. The [`ShardMap`] is only a hint,
//! which clients cache.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::entry_id::EntryId;
use crate::ids::{ClusterId, LeaseId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::range_map::RangeMap;
use crate::record::Key;

/// The maximum number of shards in a shard map.
pub const SHARDS_MAX: usize = 256;

/// The maximum number of addresses per shard.
pub const ADDRESSES_MAX: usize = 16;

/// The key in which Kubernetes records its compactions.
pub const COMPACTION_KEY: &str = "compact_rev_key";

/// Returns whether every shard has its own independent copy of this key. That applies to system keys, and to
/// [`COMPACTION_KEY`].
#[must_use]
pub fn is_of_each_shard(key: &Key) -> bool {
    key.is_system() || key.as_bytes() == COMPACTION_KEY.as_bytes()
}

/// Returns whether every shard has its own independent copy of this range, so that the shard map does not apply to it.
#[must_use]
pub fn is_in_no_map(range: &Range) -> bool {
    match range {
        Range::Key(key) => is_of_each_shard(key),
        Range::Span(first, _) => first.is_system(),
    }
}

/// If `key` is an entry in the queue of a lock, returns the prefix that all entries of that queue share. An entry's
/// last path segment is the id of its own lease. A lock works only while one shard owns the whole prefix.
#[must_use]
pub fn lock_queue_of(key: &Key, lease: LeaseId) -> Option<&[u8]> {
    let bytes = key.as_bytes();
    let (prefix, id) = bytes.split_at(bytes.iter().rposition(|byte| *byte == b'/')? + 1);
    let id = u64::from_str_radix(std::str::from_utf8(id).ok()?, 16).ok()?;
    (lease != LeaseId::NONE && id == lease.0).then_some(prefix)
}

/// The facts about a shard that its registry keeps, so that they survive the loss of the shard's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardIdentity {
    pub id: ShardId,
    /// The shard's state machine version, which is at least 2.
    pub state_machine_version: u32,
}

/// The list of shards, and the last known owner of each range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    /// The entry in the first shard's log that last changed the map.
    pub version: EntryId,
    #[serde(serialize_with = "write_shards", deserialize_with = "read_shards")]
    pub shards: BTreeMap<ShardId, Site>,
    /// The highest shard id so far. Ids are never reused.
    pub last: ShardId,
    pub owners: RangeMap<Owner>,
}

fn write_shards<S: Serializer>(shards: &BTreeMap<ShardId, Site>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(shards)
}

fn read_shards<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<ShardId, Site>, D::Error> {
    Ok(list::at_most::<_, (ShardId, Site), SHARDS_MAX>(from)?.into_iter().collect())
}

/// The cluster id and addresses of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub cluster: ClusterId,
    /// The addresses of the shard's machines.
    #[serde(deserialize_with = "list::at_most::<_, _, ADDRESSES_MAX>")]
    pub addresses: Vec<String>,
}

/// A claim that `shard` owned a key at its revision `revision`. Each later owner uses higher revisions, so the claim
/// with the higher revision is the newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub shard: ShardId,
    pub revision: Revision,
}

impl Default for Owner {
    fn default() -> Self {
        Self { shard: ShardId::FIRST, revision: Revision(0) }
    }
}

impl ShardMap {
    #[must_use]
    pub fn shard_of(&self, key: &Key) -> ShardId {
        self.owners.get(key).shard
    }

    /// Returns the cluster id of a shard.
    #[must_use]
    pub fn cluster_of(&self, shard: ShardId) -> Option<ClusterId> {
        self.shards.get(&shard).map(|site| site.cluster)
    }

    /// Returns whether a shard was removed. A shard with a number above `last` may simply be newer than this map.
    #[must_use]
    pub fn has_removed(&self, shard: ShardId) -> bool {
        shard <= self.last && !self.shards.contains_key(&shard)
    }

    /// Splits a range at the points where its owner changes.
    #[must_use]
    pub fn split(&self, range: &Range) -> Vec<(Range, ShardId)> {
        match range.is_empty() {
            true => vec![(range.clone(), self.shard_of(range.first()))],
            false => self.owners.runs(range, |owner| owner.shard),
        }
    }

    /// Applies a claim to all keys for which it is newer than the known claim. Returns whether the owner of any key
    /// changed.
    pub fn claim(&mut self, range: &Range, owner: Owner) -> bool {
        let mut has_moved = false;
        self.owners.update(range, |known| {
            if owner.revision > known.revision {
                has_moved |= known.shard != owner.shard;
                *known = owner;
            }
        });
        has_moved
    }

    /// Merges the newer information from another copy of the map.
    pub fn merge(&mut self, other: &Self) {
        if other.version > self.version {
            self.version = other.version;
            self.last = other.last;
            self.shards.clone_from(&other.shards);
        }
        for (range, owner) in other.owners.iter() {
            self.claim(&range, *owner);
        }
    }
}

/// The most recent period during which a shard owned a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The last revision of the previous owner. That shard holds the changes up to this revision.
    pub after: Revision,
    /// The revision at which this shard acquired the range. No key in the range changed between `after` and this
    /// revision.
    pub from: Revision,
    pub end: TenureEnd,
    /// The revision at which this tenure last changed.
    pub changed: Revision,
}

/// Whether a shard still owns a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenureEnd {
    /// The shard does not own the range, and does not know which shard does.
    #[default]
    Unknown,
    /// The shard still owns the range.
    Open,
    /// The shard has handed the range over to shard `to`, and holds all changes up to revision `at`.
    Given { to: ShardId, at: Revision },
}

impl Tenure {
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.end == TenureEnd::Open
    }

    /// The next owner, as far as this shard knows.
    #[must_use]
    pub fn successor(&self) -> Option<Owner> {
        let TenureEnd::Given { to, at } = self.end else { return None };
        Some(Owner { shard: to, revision: Revision(at.0.saturating_add(1)) })
    }
}

/// The error for a request with a key that the shard does not own. The request was not executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    pub key: Key,
    /// The shard that answers.
    pub from: ShardId,
    /// The range around `key` and its owner, as far as the responding shard knows.
    pub hint: Option<(Range, Owner)>,
}

impl fmt::Display for Moved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, from, hint } = self;
        match hint {
            Some((_, owner)) => {
                write!(f, "the key '{key}' belongs to {}, but this is {from}", owner.shard)?;
            }
            None => write!(f, "the key '{key}' is being moved to or from {from}")?,
        }
        f.write_str("; see `quorate shard list`")
    }
}

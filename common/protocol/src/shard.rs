//! Shards: ordinary clusters that each own some ranges of keys.
//!
//! Each shard's own state says what it owns: see [`Tenure`]. The [`ShardMap`] is a hint, which clients cache.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::entry_id::EntryId;
use crate::ids::{ClusterId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::range_map::RangeMap;
use crate::record::Key;

/// The most shards of a map.
pub const SHARDS_MAX: usize = 256;

/// The most addresses of one shard.
pub const ADDRESSES_MAX: usize = 16;

/// Whether each shard has a key of this name for itself. Kubernetes notes its compactions there.
#[must_use]
pub fn is_of_each_shard(key: &Key) -> bool {
    key.is_system() || key.as_bytes() == b"compact_rev_key"
}

/// The same for a range.
#[must_use]
pub fn is_in_no_map(range: &Range) -> bool {
    match range {
        Range::Key(key) => is_of_each_shard(key),
        Range::Span(first, _) => first.is_system(),
    }
}

/// Which shards there are, and who probably owns which keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMap {
    /// The entry of the first shard that changed it last.
    pub version: EntryId,
    #[serde(serialize_with = "write_shards", deserialize_with = "read_shards")]
    pub shards: BTreeMap<ShardId, Site>,
    /// The highest id so far. None is used twice.
    pub last: ShardId,
    pub owners: RangeMap<Owner>,
}

fn write_shards<S: Serializer>(shards: &BTreeMap<ShardId, Site>, to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(shards)
}

fn read_shards<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<ShardId, Site>, D::Error> {
    Ok(list::at_most::<_, (ShardId, Site), SHARDS_MAX>(from)?.into_iter().collect())
}

/// Where a shard runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    pub cluster: ClusterId,
    /// The addresses of its machines.
    #[serde(deserialize_with = "list::at_most::<_, _, ADDRESSES_MAX>")]
    pub addresses: Vec<String>,
}

/// A shard has owned a key at one of its revisions. Each later owner has higher ones, so the higher claim is the newer.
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

    /// A range, cut where its owner changes.
    #[must_use]
    pub fn split(&self, range: &Range) -> Vec<(Range, ShardId)> {
        match range.is_empty() {
            true => vec![(range.clone(), self.shard_of(range.first()))],
            false => self.owners.runs(range, |owner| owner.shard),
        }
    }

    /// Takes a claim, wherever it is the newer one. Returns whether any key has another owner now.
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

    /// Takes what is newer in another copy.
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

/// The last time during which a shard has owned a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenure {
    /// The last revision of the owner before. The changes up to it are there.
    pub after: Revision,
    /// The revision at which this shard has taken the range. Nothing has changed in it between the two.
    pub from: Revision,
    pub end: TenureEnd,
    /// The revision at which this last changed.
    pub changed: Revision,
}

/// Whether a shard still owns a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TenureEnd {
    /// It does not, and does not know who does.
    #[default]
    Unknown,
    /// It does.
    Open,
    /// It has given the range to this shard, and has all changes up to this revision.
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

/// A shard does not own a key of a request. Nothing was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moved {
    pub key: Key,
    /// The shard that answers.
    pub from: ShardId,
    /// The owner as far as it knows, and for which keys around `key`.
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

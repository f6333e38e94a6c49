//! The results of commands and watches.

use serde::{Deserialize, Serialize};

use super::cursor::{CursorError, CursorName};
use super::nesting::bounded;
use crate::access::{AccessError, Name};
use crate::entry_id::EntryId;
use crate::ids::{LeaseId, Revision, ShardId};
use crate::list;
use crate::range::Range;
use crate::record::{Headers, Key, Value};
use crate::shard::Moved;
use crate::time::{Millis, Timestamp};
use crate::units::{self, SIZES};

/// The approximate size limit of an answer. A transaction whose answer is longer fails and changes
/// nothing.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;

/// The approximate limit on the record bytes that the conditions and reads of one transaction scan, including records
/// that are not returned. Each record lookup also counts towards the limit: see G-10 in `docs/internals/guarantees.md`.
pub const SCANNED_BYTES_MAX: u64 = 256 << 20;

/// The maximum number of leases per user. Root has no limit.
pub const LEASES_OF_USER_MAX: usize = 100_000;

/// The maximum number of keys that a user without full permissions can delete in one request, or attach to one lease.
pub const USER_KEYS_MAX: usize = 20_000;

/// A stored key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "EncodedItem")]
pub struct Item {
    pub key: Key,
    /// The value. Empty if the read was `keys_only`.
    pub value: Value,
    pub headers: Headers,
    /// The revision that created the key.
    pub created: Revision,
    /// The revision of the key's last change.
    pub modified: Revision,
    /// The number of changes to the key since it was created, including the creation.
    pub changes: u64,
    pub lease: LeaseId,
    /// The TTL that the key was given, if `lease` is [its own](super::Lifetime::Ttl). It is not the remaining time.
    pub ttl: Option<Millis>,
    /// The time of the key's last change, by the coordinator's clock.
    pub time: Timestamp,
}

/// The lease of a key together with its TTL. Both are encoded as one number, whose upper half is the TTL. Most keys have
/// no TTL, and spend no byte on it. This also preserves an encoding that a layer has signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u128", into = "u128")]
pub struct Expiry {
    pub lease: LeaseId,
    pub ttl: Option<Millis>,
}

impl Expiry {
    pub const NEVER: Self = Self { lease: LeaseId::NONE, ttl: None };
}

impl From<u128> for Expiry {
    fn from(both: u128) -> Self {
        let ttl = Millis((both >> 64) as u64);
        Self { lease: LeaseId(both as u64), ttl: (ttl.0 > 0).then_some(ttl) }
    }
}

impl From<Expiry> for u128 {
    fn from(Expiry { lease, ttl }: Expiry) -> Self {
        Self::from(ttl.unwrap_or_default().0) << 64 | Self::from(lease.0)
    }
}

#[derive(Serialize, Deserialize)]
struct EncodedItem<K = Key, V = Value, H = Headers> {
    key: K,
    value: V,
    headers: H,
    created: Revision,
    modified: Revision,
    changes: u64,
    expiry: Expiry,
    time: Timestamp,
}

impl Serialize for Item {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let &Self { ref key, ref value, ref headers, created, modified, changes, time, .. } = self;
        let expiry = Expiry { lease: self.lease, ttl: self.ttl };
        EncodedItem { key, value, headers, created, modified, changes, expiry, time }.serialize(to)
    }
}

impl From<EncodedItem> for Item {
    fn from(item: EncodedItem) -> Self {
        let EncodedItem { key, value, headers, created, modified, changes, expiry, time } = item;
        let Expiry { lease, ttl } = expiry;
        Self { key, value, headers, created, modified, changes, lease, ttl, time }
    }
}

impl Item {
    /// Returns the approximate size of this item in a response.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.headers.len() + ITEM_BYTES
    }
}

/// The maximum size of an encoded item, excluding its key and value.
const ITEM_BYTES: usize = 48;

/// The maximum number of items in a response.
pub const ITEMS_MAX: usize = ANSWER_BYTES_MAX / ITEM_BYTES;

/// The result of a command: the same on every node, and for every retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Success without data: a barrier, a grant, a compaction.
    Done,
    /// The result of a transaction, or the number of keys that a revoked lease deleted.
    Txn(TxnResult),
    /// An error. Nothing has changed.
    Failed(CommandError),
    Shard(ShardAnswer),
}

/// The result of a shard command that returns data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardAnswer {
    /// Whether an attempt at a cross-shard transaction has committed.
    Resolved {
        commit: bool,
    },
    Added(ShardId),
    /// The shard's current versions of the shard map and of the users.
    Synced {
        map: EntryId,
        users_at: Revision,
    },
}

/// The result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// The store's revision after the transaction.
    pub revision: Revision,
    /// Whether all compares held. If true, `then` ran. If false, `otherwise` ran.
    pub succeeded: bool,
    /// One result for each operation that ran.
    #[serde(deserialize_with = "bounded")]
    pub results: Vec<OperationResult>,
}

impl TxnResult {
    /// Returns the item that the first operation read, if it read a key that exists.
    #[must_use]
    pub fn item(&self) -> Option<&Item> {
        match self.results.first()? {
            OperationResult::Get(got) => got.items.first(),
            _ => None,
        }
    }

    /// Returns the number of keys that the first operation deleted.
    #[must_use]
    pub fn deleted(&self) -> u64 {
        match self.results.first() {
            Some(OperationResult::Delete { count, .. }) => *count,
            _ => 0,
        }
    }
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The result of a `Get`.
    Get(GetResult),
    /// The key was written. Contains the previous item, if it was requested.
    Put {
        previous: Option<Box<Item>>,
    },
    /// The keys were deleted.
    Delete {
        count: u64,
        /// The deleted items, if asked for.
        #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")]
        previous: Vec<Item>,
    },
    /// The result of a nested transaction.
    Txn {
        /// Whether the compares of the nested transaction held.
        succeeded: bool,
        /// One result for each operation that ran.
        #[serde(deserialize_with = "bounded")]
        results: Vec<Self>,
    },
    Publish,
    /// The cursor's revision. For a removed cursor, this is the revision that it had when it was removed.
    Cursor(Revision),
    /// The new value of a counter.
    Add(i64),
}

/// The keys that a `Get` found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetResult {
    /// The items, in the requested order.
    #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")]
    pub items: Vec<Item>,
    /// Whether a key was found beyond the limit.
    pub more: bool,
    /// The number of keys in the range, if requested. A page counts only the keys before `next`.
    pub count: Option<u64>,
    /// The key from which to continue, if this is a page that ended before the end of the range. The page may be empty.
    pub next: Option<Key>,
}

/// A change to one key, as delivered to watchers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The revision that made the change.
    pub revision: Revision,
    /// The time of the change, by the coordinator's clock.
    pub time: Timestamp,
    /// The user who made the change. `None` if an unauthenticated client, a machine, or the end of a lease caused it.
    pub user: Option<Name>,
    pub key: Key,
    /// The new state; `None` if the key was deleted.
    pub item: Option<Item>,
    /// The previous state of the key, if requested.
    pub previous: Option<Item>,
    /// If set, the key did not change, and `item` is a published event.
    pub is_event: bool,
}

/// Selects what a watch returns. Each variant also includes everything that the previous variant returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WatchScope {
    /// The changes in the watched range.
    #[default]
    Changes,
    /// The events in the watched range.
    Events,
    /// The changes to all layer keys. For machines only.
    Layers,
}

/// The position up to which a watcher has read. It may be in the middle of a revision, because one revision can change
/// more keys than fit in a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchPosition {
    /// The watcher has all changes up to this revision.
    pub revision: Revision,
    /// The number of changes that the watcher has read from the next revision, counting changes to all keys.
    pub changes: u64,
}

/// The reason why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandError {
    #[error(
        "the transaction is too large: it may return at most {answer} MiB and scan at most \
         {scanned} MiB; use a smaller range, a limit or a newer revision, or omit the values",
        answer = ANSWER_BYTES_MAX >> 20,
        scanned = SCANNED_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error(
        "that part of the history was compacted, and the oldest available revision is {oldest}; \
         to keep more history, raise the settings history_keep and history_bytes, or make room if the store is nearly full"
    )]
    Compacted { oldest: Revision },
    #[error("that revision does not exist yet; the newest revision is {newest}")]
    Future { newest: Revision },
    #[error(
        "lease {lease} does not exist; it has expired, was revoked, was never granted, or belongs \
         to another shard"
    )]
    NoLease { lease: LeaseId },
    #[error("lease {lease} already exists; choose another id")]
    LeaseExists { lease: LeaseId },
    /// A `Put` without a value or a lease needs an existing key.
    #[error("cannot keep the value or lease of {key}, because the key does not exist")]
    NoKey { key: Key },
    #[error("the transaction changes {key} twice; a transaction may change each key only once")]
    ChangedTwice { key: Key },
    #[error(
        "the user has reached the limit of {LEASES_OF_USER_MAX} leases; revoke some, or attach \
         many keys to one lease"
    )]
    TooManyLeases,
    #[error(transparent)]
    Access(AccessError),
    #[error("the cursor {0} {1}")]
    Cursor(CursorName, CursorError),
    /// Another shard owns a key. The client should send the request to that shard, with a new token.
    #[error("{0}")]
    Moved(Box<Moved>),
    /// A key is locked. The client should retry with a new token.
    #[error("a key is locked by a cross-shard transaction; try again")]
    Locked,
    #[error(transparent)]
    Shard(Box<ShardError>),
    /// The request exceeds a limit.
    #[error(transparent)]
    Limit(Box<LimitError>),
    #[error(
        "lease {lease} is the TTL of one key, so it cannot be renewed or used for another key; \
         write the key again with a TTL, or grant a lease"
    )]
    LeaseIsTtl { lease: LeaseId },
    #[error("the value of {key} is not an integer, so it cannot be used as a counter")]
    NotANumber { key: Key },
    #[error("cannot add to {key}, because the result would overflow a 64-bit integer")]
    Overflow { key: Key },
}

/// The error for a request that exceeds a per-user limit. These limits protect other users.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum LimitError {
    #[error(
        "users other than root can delete at most {USER_KEYS_MAX} keys in one request; delete \
         smaller ranges, or use `quorate delete --prefix PREFIX --batches`"
    )]
    DeletedKeys,
    #[error("lease {0} has reached the limit of {USER_KEYS_MAX} keys; use another lease")]
    LeaseKeys(LeaseId),
    #[error(
        "the keys with the prefix '{prefix}' would exceed their quota of {}; delete some, or ask \
         root to raise the quota with `quorate quota set`",
        units::format(*bytes_max, SIZES)
    )]
    Quota { prefix: Key, bytes_max: u64 },
}

impl From<LimitError> for CommandError {
    fn from(error: LimitError) -> Self {
        Self::Limit(Box::new(error))
    }
}

/// The reason why a shard refused a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ShardError {
    #[error("this cluster is not sharded; add a second shard with `quorate shard add`")]
    NotSharded,
    #[error(
        "users and the shard map can be changed only on the first shard; send this request to one \
         of its machines"
    )]
    NotFirst,
    #[error("{0} does not exist, or is being added or removed; see `quorate shard list`")]
    NoShard(ShardId),
    #[error(
        "{0} has lost data or was replaced, and is unavailable until an operator runs `quorate shard resume`"
    )]
    Suspended(ShardId),
    /// The attempt took too long. The client should start a new attempt.
    #[error("the transaction took too long and was aborted")]
    TooLate,
    /// The plan for a slice of a range move is out of date. The sender should make a new plan.
    #[error("the shard's state has changed since this slice of the move was planned")]
    Outdated,
    #[error(
        "{range} is being moved to {to}, and a shard runs one move at a time; wait for that move \
         to finish, or run `quorate shard cancel`"
    )]
    OtherMove { range: Range, to: ShardId },
    #[error(
        "the cursor {0} watches some of these keys, and cannot follow them to another shard; move other \
         keys, or see docs/guides/shards.md#move-keys"
    )]
    Cursor(CursorName),
    #[error(
        "lease {0} has keys in the range, but cannot move, because it was created without a key \
         (as etcd clients do); wait until it expires"
    )]
    LeaseStays(LeaseId),
    #[error(
        "lease {0} has keys in the range, and the key '{1}' outside it; move these keys together, \
         or wait until the lease expires"
    )]
    LeaseParted(LeaseId, Key),
    #[error(
        "the target shard has a different lease with the id {0}; wait until one of the two leases \
         expires"
    )]
    LeaseKnown(LeaseId),
    #[error(
        "keys that share a lease must move together, and {0} has more of them than fit in one \
         slice of a move; wait until the leases expire"
    )]
    SliceTooLarge(Range),
    #[error(
        "this cluster has keys, leases or users, or is already a shard; a new shard must be empty"
    )]
    NotEmpty,
    #[error("{0} still has keys, unfinished transactions or a move in progress; try again")]
    InUse(ShardId),
    #[error("the first shard stores the shard map and the users, and cannot be removed")]
    FirstStays,
    #[error("{0}")]
    Invalid(String),
}

impl From<ShardError> for CommandError {
    fn from(error: ShardError) -> Self {
        Self::Shard(Box::new(error))
    }
}

impl CommandError {
    /// Returns the key that this error refers to, if any.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::NoKey { key } | Self::ChangedTwice { key } => Some(key),
            Self::Moved(moved) => Some(&moved.key),
            _ => None,
        }
    }
}

//! What commands and watches return.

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
use crate::time::Timestamp;
use crate::units::{self, SIZES};

/// The approximate size limit of an answer. A transaction whose answer is longer fails and changes
/// nothing.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;

/// About how many bytes of records the conditions and reads of one transaction may look at, returned or not. Finding a
/// record counts as well: see `docs/internals/guarantees.md`.
pub const SCANNED_BYTES_MAX: u64 = 512 << 20;

/// The most leases of one user. Root has no limit.
pub const LEASES_OF_USER_MAX: usize = 100_000;

/// The most keys that one request of a user without full permissions deletes, and that such a user attaches to one lease.
/// Since state machine version 2.
pub const USER_KEYS_MAX: usize = 20_000;

/// A stored key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub key: Key,
    /// Its value; empty if the read was `keys_only`.
    pub value: Value,
    pub headers: Headers,
    /// The revision that created it.
    pub created: Revision,
    /// The revision of its last change.
    pub modified: Revision,
    /// How many changes it has had since it was created, the first one included.
    pub changes: u64,
    pub lease: LeaseId,
    /// The time of its last change, by the clock of the coordinator.
    pub time: Timestamp,
}

impl Item {
    /// About how many bytes of an answer it takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.headers.len() + ITEM_BYTES
    }
}

/// The most bytes that an encoded item takes besides its key and value.
const ITEM_BYTES: usize = 48;

/// The most items of an answer.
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

/// What some commands of shards return.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShardAnswer {
    /// Whether an attempt has committed.
    Resolved {
        commit: bool,
    },
    Added(ShardId),
    /// The versions of the map and of the users that the shard has now.
    Synced {
        map: EntryId,
        users_at: Revision,
    },
}

/// The result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnResult {
    /// The store's revision after it.
    pub revision: Revision,
    /// Whether the compares held: `then` ran, not `otherwise`.
    pub succeeded: bool,
    /// One result for each operation that ran.
    #[serde(deserialize_with = "bounded")]
    pub results: Vec<OperationResult>,
}

impl TxnResult {
    /// The item that the first operation read, if it read a key that exists.
    #[must_use]
    pub fn item(&self) -> Option<&Item> {
        match self.results.first()? {
            OperationResult::Get(got) => got.items.first(),
            _ => None,
        }
    }

    /// How many keys the first operation deleted.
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
    /// The answer to a `Get`.
    Get(GetResult),
    /// The key was written. Has what was there before, if asked for.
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
        /// Whether its compares held.
        succeeded: bool,
        /// One result for each operation that ran.
        #[serde(deserialize_with = "bounded")]
        results: Vec<Self>,
    },
    Publish,
    /// The cursor is at this revision, or was when it was removed.
    Cursor(Revision),
}

/// The keys that a `Get` found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetResult {
    /// The keys, in the order asked for.
    #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")]
    pub items: Vec<Item>,
    /// Whether a key was found beyond the limit.
    pub more: bool,
    /// The number of keys in the range, if asked for. A page counts only those before `next`.
    pub count: Option<u64>,
    /// The key to go on from, if this is a page and it ended before the range did. The page may be empty.
    pub next: Option<Key>,
}

/// A change of one key, as watchers get it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The revision that made it.
    pub revision: Revision,
    /// When it was made, by the clock of the coordinator.
    pub time: Timestamp,
    /// Who made it. `None` if that was not a user: a client without a login, a machine, or the end of a lease.
    pub user: Option<Name>,
    pub key: Key,
    /// The new state; `None` if the key was deleted.
    pub item: Option<Item>,
    /// The state before, if asked for.
    pub previous: Option<Item>,
    /// The key has not changed: `item` is an event that was published.
    pub is_event: bool,
}

/// What a watch returns. Each includes the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum WatchScope {
    /// The changes of its range.
    #[default]
    Changes,
    /// The events of its range.
    Events,
    /// The changes of all keys of layers. For machines only.
    Layers,
}

/// How far a watcher has read. It may be in the middle of a revision, for one revision can change more
/// keys than fit into an answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchPosition {
    /// The watcher has all changes up to this revision.
    pub revision: Revision,
    /// And this many of the next one, counting changes of all keys.
    pub changes: u64,
}

/// Why a command failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
// The derived functions are inherent ones. The module `protocol_21` implements the traits with them.
#[serde(remote = "Self")]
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
         to keep more history, raise the settings history_keep and history_bytes"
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
    /// Ask the owner, with a new token.
    #[error("{0}")]
    Moved(Box<Moved>),
    /// Try again, with a new token.
    #[error("a key is locked by a cross-shard transaction; try again")]
    Locked,
    #[error(transparent)]
    Shard(Box<ShardError>),
    /// Since state machine version 2.
    #[error(transparent)]
    Limit(Box<LimitError>),
}

/// A limit that protects the other users.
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

/// Why a shard has not done something.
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
    #[error("{0} has lost data, and is unavailable until an operator runs `quorate shard resume`")]
    Suspended(ShardId),
    /// Begin a new attempt.
    #[error("the transaction took too long and was aborted")]
    TooLate,
    /// Make a new plan.
    #[error("the shard's state has changed since this slice of the move was planned")]
    Outdated,
    #[error(
        "{range} is being moved to {to}, and a shard runs one move at a time; wait for that move \
         to finish, or run `quorate shard cancel`"
    )]
    OtherMove { range: Range, to: ShardId },
    #[error(
        "the cursor {0} watches some of these keys; remove it with `quorate cursor remove`, or \
         move other keys"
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
    /// The key that it names, if any.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::NoKey { key } | Self::ChangedTwice { key } => Some(key),
            Self::Moved(moved) => Some(&moved.key),
            _ => None,
        }
    }
}

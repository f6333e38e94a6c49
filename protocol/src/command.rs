//! Commands: the requests that log entries make to the state machine, and their answers.
//!
//! A client sends a [`Txn`]; a plain write is one [`Put`] in it. The other commands grant and
//! revoke leases, drop old history, and open an epoch. This module has the messages only; the state
//! machine is in the crate `store`.
//!
//! Transactions nest, and a peer may send anything. So the decoder bounds the depth and the total
//! number of elements before it allocates memory for them.

use std::cell::Cell;
use std::fmt;
use std::ops::Bound;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::ids::{Index, LeaseId, Revision};
use crate::list;
use crate::record::{Key, Value};
use crate::time::Millis;
use crate::view::{Members, View};

/// The most operations and compares of a transaction, nested ones included.
pub const OPERATIONS_MAX: usize = 4_096;

/// How deep transactions may nest.
pub const TXN_DEPTH_MAX: u32 = 8;

/// The approximate size limit of an answer. A transaction whose answer is longer fails and changes
/// nothing.
pub const ANSWER_BYTES_MAX: usize = 16 << 20;

/// About how many bytes of records the conditions and reads of one transaction may look at, returned or not. Finding a
/// record counts as well: see `docs/guarantees.md`.
pub const SCANNED_BYTES_MAX: u64 = 512 << 20;

/// The version of the state machine's rules. Every member must support the one that a [`Barrier`]
/// names.
pub const RULES: u32 = 1;

/// A request to the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of an epoch. Only a coordinator makes one.
    Barrier(Box<Barrier>),
    /// Reads and changes keys, all or nothing.
    Txn(Txn),
    /// Creates a lease that lives for `ttl` without a keepalive. Fails if the id is in use.
    Grant { lease: LeaseId, ttl: Millis },
    /// Ends a lease and deletes its keys, in one revision.
    Revoke {
        lease: LeaseId,
        /// The entry that granted it; `None` for whichever lease has this id now. A coordinator sets
        /// it, so that it never revokes a lease that was granted again in the meantime.
        granted_at: Option<Index>,
    },
    /// Drops the history before a revision.
    Compact { revision: Revision },
}

/// Opens an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    pub view: View,
    /// The members of the view that was active when it was proposed.
    pub before: Members,
    /// The version of the rules for the entries that follow: see [`RULES`].
    pub rules: u32,
}

/// Reads and changes that take effect atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// All of them, nested ones included, are evaluated before anything changes.
    #[serde(deserialize_with = "bounded")]
    pub compares: Vec<Compare>,
    /// Runs if all compares hold.
    #[serde(deserialize_with = "bounded")]
    pub then: Vec<Operation>,
    /// Runs if any compare fails.
    #[serde(deserialize_with = "bounded")]
    pub otherwise: Vec<Operation>,
}

impl Txn {
    /// A transaction without conditions.
    #[must_use]
    pub fn of(operations: impl Into<Vec<Operation>>) -> Self {
        Self { then: operations.into(), ..Self::default() }
    }

    /// Reads one key.
    #[must_use]
    pub fn get(key: impl Into<Key>) -> Self {
        Self::of([Operation::Get(Get::of(Range::Key(key.into())))])
    }

    /// Writes one key.
    #[must_use]
    pub fn put(key: impl Into<Key>, value: impl Into<Value>) -> Self {
        Self::of([Operation::Put(Put::of(key.into(), value.into()))])
    }

    /// Deletes one key.
    #[must_use]
    pub fn delete(key: impl Into<Key>) -> Self {
        Self::of([Operation::Delete(Delete::of(Range::Key(key.into())))])
    }

    /// Every operation, of both branches and of nested transactions.
    pub fn visit(&self, visit: &mut impl FnMut(&Operation)) {
        for operation in self.then.iter().chain(&self.otherwise) {
            visit(operation);
            if let Operation::Txn(nested) = operation {
                nested.visit(visit);
            }
        }
    }

    /// Whether it only reads.
    #[must_use]
    pub fn is_read(&self) -> bool {
        let mut is_read = true;
        self.visit(&mut |it| is_read &= matches!(it, Operation::Get(_) | Operation::Txn(_)));
        is_read
    }

    /// The key of the first operation, for traces.
    #[must_use]
    pub fn first_key(&self) -> Option<&Key> {
        match self.then.first().or(self.otherwise.first())? {
            Operation::Get(Get { range, .. }) | Operation::Delete(Delete { range, .. }) => {
                Some(range.first())
            }
            Operation::Put(put) => Some(&put.key),
            Operation::Txn(nested) => nested.first_key(),
        }
    }

    /// How many operations and compares it has, nested ones included.
    #[must_use]
    pub fn count(&self) -> usize {
        let operations = self.then.iter().chain(&self.otherwise).map(|operation| match operation {
            Operation::Txn(nested) => 1 + nested.count(),
            _ => 1,
        });
        self.compares.len() + operations.sum::<usize>()
    }

    /// The total size of its keys, values and range bounds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let compares = self.compares.iter().map(|compare| {
            let value = if let Target::Value(value) = &compare.target { value.len() } else { 0 };
            compare.range.bytes() + value
        });
        let operations = self.then.iter().chain(&self.otherwise).map(|operation| match operation {
            Operation::Get(get) => get.range.bytes(),
            Operation::Put(put) => put.key.len() + put.value.as_ref().map_or(0, Value::len),
            Operation::Delete(delete) => delete.range.bytes(),
            Operation::Txn(nested) => nested.bytes(),
        });
        compares.sum::<usize>() + operations.sum::<usize>()
    }

    /// How deep transactions nest in it.
    fn depth(&self) -> u32 {
        let nested = self.then.iter().chain(&self.otherwise).map(|operation| match operation {
            Operation::Txn(nested) => 1 + nested.depth(),
            _ => 0,
        });
        nested.max().unwrap_or(0)
    }

    /// What is wrong, if it has too many operations or nests too deep.
    #[must_use]
    pub fn excess(&self) -> Option<String> {
        let (count, max) = (self.count(), OPERATIONS_MAX);
        if count > max {
            return Some(format!(
                "the transaction has {count} operations; the limit is {max}, so split it"
            ));
        }
        let (depth, max) = (self.depth(), TXN_DEPTH_MAX);
        (depth > max).then(|| format!("transactions nest {depth} deep; the limit is {max}"))
    }
}

/// A condition that every key of a range must meet. For a missing key all numbers are zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub range: Range,
    /// How the stored side relates to `target`.
    pub relation: Relation,
    /// The property to compare, and the value to compare it with.
    pub target: Target,
}

/// How the stored side relates to the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// A property of a key, with the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// The revision that created the key.
    Created(Revision),
    /// The revision of its last change.
    Modified(Revision),
    /// How many changes it has had since it was created.
    Changes(u64),
    Lease(LeaseId),
    /// Its value. A missing key fails this, whatever the relation.
    Value(Value),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Get(Get),
    Put(Put),
    Delete(Delete),
    /// Another transaction within this one.
    Txn(Box<Txn>),
}

/// Reads the keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    pub range: Range,
    /// The revision to read at; `None` is the current one.
    pub at: Option<Revision>,
    /// The most keys to return.
    pub limit: Option<u32>,
    /// Asks for a page of about this many bytes: see [`Got::next`]. Without it, a read that is too long is an error.
    pub bytes_max: Option<u32>,
    /// Start with the last key.
    pub reverse: bool,
    /// Leave the values out.
    pub keys_only: bool,
    /// Also count all keys of the range, beyond `limit`. The cost grows with their number.
    pub count: bool,
}

impl Get {
    /// Reads the whole range as it is now.
    #[must_use]
    pub fn of(range: Range) -> Self {
        Self {
            range,
            at: None,
            limit: None,
            bytes_max: None,
            reverse: false,
            keys_only: false,
            count: false,
        }
    }
}

/// Writes a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub key: Key,
    /// The new value. `None` keeps the old one; then the key must exist.
    pub value: Option<Value>,
    /// The new lease. `None` keeps the old one; then the key must exist.
    pub lease: Option<LeaseId>,
    /// Also return what was there before.
    pub previous: bool,
}

impl Put {
    /// Writes a value without a lease.
    #[must_use]
    pub fn of(key: Key, value: Value) -> Self {
        Self { key, value: Some(value), lease: Some(LeaseId::NONE), previous: false }
    }
}

/// Deletes the keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    pub range: Range,
    /// Also return what was there before.
    pub previous: bool,
}

impl Delete {
    /// Deletes a range, without returning what was there.
    #[must_use]
    pub fn of(range: Range) -> Self {
        Self { range, previous: false }
    }
}

/// One key, or all keys between two.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Range {
    Key(Key),
    /// From the first key up to, but not including, the second; `None` is the end of the key space.
    Span(Key, Option<Key>),
}

impl Range {
    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self::Span(Key::default(), None)
    }

    /// Every key with this prefix.
    #[must_use]
    pub fn prefix(prefix: &Key) -> Self {
        let mut end = prefix.as_bytes().to_vec();
        while end.pop_if(|last| *last == u8::MAX).is_some() {}
        let end = end.split_last().map(|(last, rest)| Key::from([rest, &[last + 1]].concat()));
        Self::Span(prefix.clone(), end)
    }

    /// The first key of the range.
    #[must_use]
    pub fn first(&self) -> &Key {
        match self {
            Self::Key(key) | Self::Span(key, _) => key,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Key(key) => key.len(),
            Self::Span(from, to) => from.len() + to.as_ref().map_or(0, Key::len),
        }
    }

    /// The bounds for a `BTreeMap`.
    #[must_use]
    pub fn bounds(&self) -> (Bound<&Key>, Bound<&Key>) {
        match self {
            Self::Key(key) => (Bound::Included(key), Bound::Included(key)),
            Self::Span(from, to) => {
                // `BTreeMap` panics if the end is before the start.
                let to = to.as_ref().map(|to| to.max(from));
                (Bound::Included(from), to.map_or(Bound::Unbounded, Bound::Excluded))
            }
        }
    }

    /// Whether a key is in it.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        match self {
            Self::Key(this) => key == this,
            Self::Span(from, to) => key >= from && to.as_ref().is_none_or(|to| key < to),
        }
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Span(from, None) if from.is_empty() => f.write_str("every key"),
            Self::Key(key) => write!(f, "{key}"),
            Self::Span(from, None) => write!(f, "{from}.."),
            Self::Span(from, Some(to)) => write!(f, "{from}..{to}"),
        }
    }
}

/// A stored key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub key: Key,
    /// Its value; empty if the read was `keys_only`.
    pub value: Value,
    /// The revision that created it.
    pub created: Revision,
    /// The revision of its last change.
    pub modified: Revision,
    /// How many changes it has had since it was created, the first one included.
    pub changes: u64,
    pub lease: LeaseId,
}

impl Item {
    /// About how many bytes of an answer it takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + ITEM_BYTES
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
    Txn(Outcome),
    /// An error. Nothing has changed.
    Failed(Failure),
}

/// The result of a transaction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The store's revision after it.
    pub revision: Revision,
    /// Whether the compares held: `then` ran, not `otherwise`.
    pub held: bool,
    /// One result for each operation that ran.
    #[serde(deserialize_with = "bounded")]
    pub results: Vec<OperationResult>,
}

impl Command {
    /// The key of the first operation, for traces.
    #[must_use]
    pub fn first_key(&self) -> Option<&Key> {
        match self {
            Self::Txn(txn) => txn.first_key(),
            _ => None,
        }
    }
}

impl Outcome {
    /// The item that the first operation read, if it read a key that exists.
    #[must_use]
    pub fn item(&self) -> Option<&Item> {
        match self.results.first()? {
            OperationResult::Got(got) => got.items.first(),
            _ => None,
        }
    }

    /// How many keys the first operation deleted.
    #[must_use]
    pub fn deleted(&self) -> u64 {
        match self.results.first() {
            Some(OperationResult::Deleted { count, .. }) => *count,
            _ => 0,
        }
    }
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The answer to a `Get`.
    Got(Got),
    /// The key was written. Has what was there before, if asked for.
    Put { previous: Option<Box<Item>> },
    /// The keys were deleted.
    Deleted {
        count: u64,
        /// The deleted items, if asked for.
        #[serde(deserialize_with = "list::at_most::<_, _, ITEMS_MAX>")]
        previous: Vec<Item>,
    },
    /// The result of a nested transaction.
    Txn {
        /// Whether its compares held.
        held: bool,
        /// One result for each operation that ran.
        #[serde(deserialize_with = "bounded")]
        results: Vec<Self>,
    },
}

/// The keys that a `Get` found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Got {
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
    pub key: Key,
    /// The new state; `None` if the key was deleted.
    pub item: Option<Item>,
    /// The state before, if asked for.
    pub previous: Option<Item>,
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
pub enum Failure {
    #[error(
        "a transaction may return {answer} MiB and look at {scanned} MiB; ask for less at once: \
         a smaller range, a limit, no values, or a newer revision",
        answer = ANSWER_BYTES_MAX >> 20,
        scanned = SCANNED_BYTES_MAX >> 20
    )]
    TooLarge,
    #[error(
        "revision {oldest} is the oldest that is kept; see the settings history_keep and history_bytes"
    )]
    Compacted { oldest: Revision },
    #[error("the newest revision is {newest}")]
    Future { newest: Revision },
    #[error("there is no lease {lease}; it has expired or was never granted")]
    NoLease { lease: LeaseId },
    #[error("there is a lease {lease} already; choose another number")]
    LeaseExists { lease: LeaseId },
    /// A `Put` without a value or a lease needs an existing key.
    #[error("there is no key {key} whose value or lease could be kept")]
    NoKey { key: Key },
    #[error("the transaction changes {key} twice; a key changes once in a transaction")]
    ChangedTwice { key: Key },
}

/// Decodes one list of a transaction or its outcome. Fails if it nests too deep, or has too many elements, counting
/// those of the lists in it.
fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Vec<T>, D::Error> {
    thread_local! {
        /// The depth of the list being decoded, and the elements decoded so far.
        static NESTED: Cell<(u32, usize)> = const { Cell::new((0, 0)) };
    }
    let (depth, count) = NESTED.get();
    // Each nested transaction is a list within a list.
    if depth > TXN_DEPTH_MAX {
        return Err(D::Error::custom("transactions nest too deep"));
    }
    NESTED.set((depth + 1, count));
    let list = list::at_most::<_, T, OPERATIONS_MAX>(from);
    let (_, count) = NESTED.get();
    let count = count + list.as_ref().map_or(0, Vec::len);
    NESTED.set((depth, if depth == 0 { 0 } else { count }));
    if count > OPERATIONS_MAX {
        return Err(D::Error::custom("a transaction has too many operations"));
    }
    list
}

#[cfg(test)]
mod tests;

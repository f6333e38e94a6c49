//! Transactions: conditions, and operations that may nest.

use std::borrow::Cow;
use std::{iter, mem};

use serde::{Deserialize, Serialize};

use super::cursor::{CURSOR_RANGE_BYTES_MAX, CursorName, SetCursor};
use super::nesting::{OPERATIONS_MAX, TXN_DEPTH_MAX, bounded};
use super::operations::{Add, Delete, Get, Publish, Put};
use crate::ids::{LeaseId, Revision};
use crate::range::Range;
use crate::record::{HEADERS_BYTES_MAX, Key, Value};
use crate::time::Millis;

/// The error message for a request that uses a system key.
pub const SYSTEM_KEYS_ARE_RESERVED: &str =
    "keys that start with \\xff\\xff are reserved for the store itself; use another key";

/// Reads and changes that take effect atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions. All conditions, including nested ones, are evaluated before anything changes.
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

    /// Publishes one event.
    #[must_use]
    pub fn publish(key: impl Into<Key>, value: impl Into<Value>) -> Self {
        Self::of([Operation::Publish(Publish::of(key.into(), value.into()))])
    }

    /// Deletes one key.
    #[must_use]
    pub fn delete(key: impl Into<Key>) -> Self {
        Self::of([Operation::Delete(Delete::of(Range::Key(key.into())))])
    }

    /// Returns the operations of both branches, without descending into nested transactions.
    fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.then.iter().chain(&self.otherwise)
    }

    /// The transactions directly within this one.
    fn nested(&self) -> impl Iterator<Item = &Self> {
        self.operations().filter_map(|operation| match operation.describe() {
            Description::Nested(nested) => Some(nested),
            Description::Keys(_) => None,
        })
    }

    /// Returns the footprint of every operation in both branches, including those of nested transactions.
    pub fn footprints(&self) -> impl Iterator<Item = Footprint<'_>> {
        let mut current = self.operations();
        let mut outer = Vec::new();
        iter::from_fn(move || {
            loop {
                match current.next().map(Operation::describe) {
                    Some(Description::Keys(footprint)) => return Some(footprint),
                    Some(Description::Nested(nested)) => {
                        outer.push(mem::replace(&mut current, nested.operations()));
                    }
                    None => current = outer.pop()?,
                }
            }
        })
    }

    /// All conditions, nested ones included.
    #[must_use]
    pub fn all_compares(&self) -> Vec<&Compare> {
        self.compares.iter().chain(self.nested().flat_map(Self::all_compares)).collect()
    }

    /// Returns whether the transaction is read-only.
    #[must_use]
    pub fn is_read(&self) -> bool {
        self.footprints().all(|footprint| !footprint.writes && footprint.cursor.is_none())
    }

    /// Returns whether the transaction may make the state larger, ignoring layer keys.
    #[must_use]
    pub fn grows(&self) -> bool {
        self.footprints().any(|footprint| footprint.grows && !footprint.range.is_layer())
    }

    /// The key of the first operation, for traces.
    #[must_use]
    pub fn first_key(&self) -> Option<Key> {
        self.footprints().next().map(|footprint| footprint.range.first().clone())
    }

    /// Returns the number of operations and compares, including nested ones.
    #[must_use]
    pub fn count(&self) -> usize {
        let own = self.compares.len() + self.then.len() + self.otherwise.len();
        own + self.nested().map(Self::count).sum::<usize>()
    }

    /// Returns the total size of the transaction's keys, values and range bounds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let compares = self.all_compares().into_iter().map(|compare| {
            let value = if let Target::Value(value) = &compare.target { value.len() } else { 0 };
            compare.range.bytes() + value
        });
        let operations = self.footprints().map(|it| {
            let name = it.cursor.map_or(0, |name| name.as_str().len());
            it.range.bytes() + it.value.map_or(0, Value::len) + it.header_bytes + name
        });
        compares.chain(operations).sum()
    }

    /// Returns the approximate memory use of the decoded transaction, excluding its keys and values.
    #[must_use]
    pub fn overhead(&self) -> usize {
        self.count() * size_of::<Operation>()
    }

    /// Returns the nesting depth, which is zero if there are no nested transactions.
    fn depth(&self) -> u32 {
        self.nested().map(|nested| 1 + nested.depth()).max().unwrap_or(0)
    }

    /// Returns a validation error if the transaction is invalid regardless of the state: it has too many operations,
    /// nests too deeply, or uses a system key.
    #[must_use]
    pub fn validation_error(&self) -> Option<String> {
        self.validation_error_unless(|_| false)
    }

    /// Returns the validation error, if any, for a transaction of a layer. Such a transaction may use layer keys.
    #[must_use]
    pub fn validation_error_in_layer(&self) -> Option<String> {
        self.validation_error_unless(Range::is_layer)
    }

    /// Returns a validation error if this transaction cannot run across shards, either as a whole or as one shard's
    /// part.
    #[must_use]
    pub fn validation_error_across_shards(&self) -> Option<&'static str> {
        if !self.otherwise.is_empty() {
            Some(
                "a cross-shard transaction cannot have an else branch; run that branch as a \
                 second transaction",
            )
        } else if self.nested().next().is_some() {
            Some(
                "a cross-shard transaction cannot contain a nested transaction; keep the keys in \
                 one shard",
            )
        } else if self.footprints().any(|it| it.cursor.is_some()) {
            Some(
                "the keys of a cursor, and any keys written in the same transaction, must all be in one shard",
            )
        } else {
            None
        }
    }

    fn validation_error_unless(&self, is_allowed: fn(&Range) -> bool) -> Option<String> {
        let count = self.count();
        if count > OPERATIONS_MAX {
            return Some(format!(
                "the transaction has {count} operations; the limit is {OPERATIONS_MAX}, so split it"
            ));
        }
        let depth = self.depth();
        if depth > TXN_DEPTH_MAX {
            return Some(format!(
                "transactions are nested {depth} levels deep; the limit is {TXN_DEPTH_MAX}"
            ));
        }
        let is_reserved = |range: &Range| range.first().is_system() && !is_allowed(range);
        if self.all_compares().iter().any(|it| is_reserved(&it.range)) {
            return Some(SYSTEM_KEYS_ARE_RESERVED.to_owned());
        }
        self.footprints().find_map(|it| {
            if is_reserved(&it.range) && !it.is_system {
                Some(SYSTEM_KEYS_ARE_RESERVED.to_owned())
            } else if it.ttl == Some(Millis(0)) {
                Some("a time to live must be at least 1 millisecond".to_owned())
            } else if it.header_bytes > HEADERS_BYTES_MAX {
                let bytes = it.header_bytes;
                Some(format!("the headers have {bytes} bytes; the limit is {HEADERS_BYTES_MAX}"))
            } else if it.cursor.is_some() && it.range.bytes() > CURSOR_RANGE_BYTES_MAX {
                Some(format!(
                    "the prefix of a cursor can have at most {} bytes",
                    CURSOR_RANGE_BYTES_MAX / 2
                ))
            } else {
                None
            }
        })
    }
}

/// A condition that every key of a range must meet. For a missing key, the revisions, the change count and the lease id
/// are treated as zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub range: Range,
    /// The relation that must hold between the stored property and `target`.
    pub relation: Relation,
    /// The property to compare, and the value to compare it with.
    pub target: Target,
}

impl Compare {
    /// The condition that nothing has changed in a range after a revision.
    #[must_use]
    pub fn unchanged(range: Range, after: Revision) -> Self {
        Self { range, relation: Relation::Equal, target: Target::Unchanged(after) }
    }
}

/// The required relation between the stored property and the value in the [`Target`].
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
    /// The revision of the key's last change.
    Modified(Revision),
    /// The number of changes to the key since it was created.
    Changes(u64),
    Lease(LeaseId),
    /// The key's value. The condition fails for a missing key, regardless of the relation.
    Value(Value),
    /// Holds if no key in the range was written or deleted after this revision. The relation is ignored. The condition
    /// fails if the history does not reach back that far, or if the range has moved here from another shard since then.
    Unchanged(Revision),
    /// The key's value as a [counter](Add). The transaction fails if the value is not an integer.
    Number(i64),
}

/// One operation of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Get(Get),
    Put(Put),
    Delete(Delete),
    /// Another transaction within this one.
    Txn(Box<Txn>),
    Publish(Publish),
    SetCursor(Box<SetCursor>),
    /// Removes a cursor. Fails while a lease holds the cursor.
    RemoveCursor(CursorName),
    Add(Add),
}

/// Describes an operation for code that inspects it without executing it.
#[derive(Clone, Debug)]
pub enum Description<'a> {
    Keys(Footprint<'a>),
    Nested(&'a Txn),
}

/// The keys that an operation uses, and how it uses them. Permission checks, limits, pattern checks and traces are all
/// derived from the footprint.
#[derive(Clone, Debug)]
pub struct Footprint<'a> {
    /// The name that traces show for a transaction that consists of only this operation.
    pub traced_as: &'static str,
    pub range: Cow<'a, Range>,
    /// Whether the operation returns the contents of the keys.
    pub reads: bool,
    /// Whether the operation may change the keys.
    pub writes: bool,
    /// Whether the operation may make the state larger. If so, a full store refuses it, and the keys must match the
    /// setting `key_pattern`.
    pub grows: bool,
    /// The value that the operation stores.
    pub value: Option<&'a Value>,
    /// The lease to which the operation attaches a key, or the lease that holds its cursor.
    pub lease: LeaseId,
    /// The TTL that the operation may give to a key.
    pub ttl: Option<Millis>,
    /// Whether the operation adds to a counter, so that any integer can become the value.
    pub counts: bool,
    /// Whether the operation reads system keys, which only an administrator may do.
    pub is_system: bool,
    /// The earlier revision at which the operation reads, if any.
    pub at: Option<Revision>,
    /// The size of the headers that the operation stores.
    pub header_bytes: usize,
    /// The cursor that the operation changes.
    pub cursor: Option<&'a CursorName>,
}

impl<'a> Footprint<'a> {
    /// Returns the footprint of an operation that neither reads nor writes its keys.
    fn of(traced_as: &'static str, range: Cow<'a, Range>) -> Self {
        Self {
            traced_as,
            range,
            reads: false,
            writes: false,
            grows: false,
            value: None,
            lease: LeaseId::NONE,
            ttl: None,
            counts: false,
            is_system: false,
            at: None,
            header_bytes: 0,
            cursor: None,
        }
    }
}

impl Operation {
    /// Describes this operation. This is the only place that defines the footprint of each operation.
    #[must_use]
    pub fn describe(&self) -> Description<'_> {
        Description::Keys(match self {
            Self::Get(get) => Footprint {
                reads: true,
                is_system: get.system,
                at: get.at,
                ..Footprint::of("store.txn", Cow::Borrowed(&get.range))
            },
            Self::Put(put) => Footprint {
                reads: put.previous,
                writes: true,
                grows: true,
                value: put.value.as_ref(),
                header_bytes: put.headers.len(),
                lease: put.lifetime.lease(),
                ttl: put.lifetime.ttl(),
                ..Footprint::of("store.write", Cow::Owned(Range::Key(put.key.clone())))
            },
            Self::Add(add) => Footprint {
                reads: true,
                writes: true,
                grows: true,
                ttl: add.ttl,
                counts: true,
                ..Footprint::of("store.write", Cow::Owned(Range::Key(add.key.clone())))
            },
            Self::Delete(delete) => Footprint {
                reads: delete.previous,
                writes: true,
                ..Footprint::of("store.delete", Cow::Borrowed(&delete.range))
            },
            Self::Publish(event) => Footprint {
                writes: true,
                grows: true,
                value: Some(&event.value),
                header_bytes: event.headers.len(),
                ..Footprint::of("store.publish", Cow::Owned(Range::Key(event.key.clone())))
            },
            Self::SetCursor(set) => Footprint {
                reads: true,
                lease: set.holder,
                cursor: Some(&set.name),
                ..Footprint::of("store.cursor", Cow::Borrowed(&set.range))
            },
            Self::RemoveCursor(name) => Footprint {
                cursor: Some(name),
                ..Footprint::of("store.cursor", Cow::Owned(Range::none()))
            },
            Self::Txn(nested) => return Description::Nested(nested),
        })
    }
}

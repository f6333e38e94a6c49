//! The parameters of the operations of a transaction.

use serde::{Deserialize, Serialize};

use crate::ids::{LeaseId, Revision};
use crate::range::Range;
use crate::record::{Headers, Key, Value};

/// Reads the keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Get {
    pub range: Range,
    /// The revision to read at; `None` is the current one.
    pub at: Option<Revision>,
    /// The maximum number of keys to return.
    pub limit: Option<u32>,
    /// Requests a page of about this many bytes: see [`GetResult::next`](super::GetResult::next). If this is `None`, a
    /// read with too large a result fails.
    pub bytes_max: Option<u32>,
    /// Start with the last key.
    pub reverse: bool,
    /// Leave the values out.
    pub keys_only: bool,
    /// Also count all keys in the range, including those beyond `limit`. The cost grows with the number of keys.
    pub count: bool,
    /// Whether to read [system keys](crate::access::SystemKey), which only administrators are allowed to do. If false,
    /// system keys are excluded from the range.
    pub system: bool,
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
            system: false,
        }
    }

    /// Reads a range of system keys.
    #[must_use]
    pub fn system(range: Range) -> Self {
        Self { system: true, ..Self::of(range) }
    }
}

/// Writes a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    pub key: Key,
    /// The new value. `None` keeps the old one; then the key must exist.
    pub value: Option<Value>,
    /// The headers to store with `value`. If `value` is `None`, the old headers are kept.
    pub headers: Headers,
    /// The new lease. `None` keeps the old one; then the key must exist.
    pub lease: Option<LeaseId>,
    /// Also return the previous item.
    pub previous: bool,
}

impl Put {
    /// Writes a value without a lease.
    #[must_use]
    pub fn of(key: Key, value: Value) -> Self {
        Self { value: Some(value), lease: Some(LeaseId::NONE), ..Self::touch(key) }
    }

    /// Gives an existing key a new revision, and keeps its value and lease.
    #[must_use]
    pub fn touch(key: Key) -> Self {
        Self { key, value: None, headers: Headers::default(), lease: None, previous: false }
    }
}

/// Publishes an event. An event consumes a revision but changes no key. Watchers of the key receive it if they ask for
/// events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    pub key: Key,
    pub value: Value,
    pub headers: Headers,
}

impl Publish {
    /// An event without headers.
    #[must_use]
    pub fn of(key: Key, value: Value) -> Self {
        Self { key, value, headers: Headers::default() }
    }
}

/// Deletes the keys of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    pub range: Range,
    /// Also return the deleted items.
    pub previous: bool,
}

impl Delete {
    /// Deletes a range, without returning the deleted items.
    #[must_use]
    pub fn of(range: Range) -> Self {
        Self { range, previous: false }
    }
}

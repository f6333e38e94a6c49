//! The parameters of the operations of a transaction.

use serde::{Deserialize, Serialize};

use crate::ids::{LeaseId, Revision};
use crate::range::Range;
use crate::record::{Headers, Key, Value};
use crate::time::Millis;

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
    pub lifetime: Lifetime,
    /// Also return the previous item.
    pub previous: bool,
}

/// Determines when a written key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// The key keeps its lease or its TTL. It must exist.
    Unchanged,
    /// The key is deleted when this lease ends.
    Lease(LeaseId),
    /// The key is deleted after this time. The write grants a lease for this key alone. That lease cannot be renewed,
    /// and ends when the key leaves it.
    Ttl(Millis),
}

impl Lifetime {
    pub const PERMANENT: Self = Self::Lease(LeaseId::NONE);

    /// Returns a TTL if there is one. Otherwise the key is permanent.
    #[must_use]
    pub fn of_ttl(ttl: Option<impl Into<Millis>>) -> Self {
        ttl.map_or(Self::PERMANENT, |ttl| Self::Ttl(ttl.into()))
    }

    /// Returns the existing lease that the write names, or [`LeaseId::NONE`].
    #[must_use]
    pub fn lease(self) -> LeaseId {
        if let Self::Lease(lease) = self { lease } else { LeaseId::NONE }
    }

    #[must_use]
    pub fn ttl(self) -> Option<Millis> {
        if let Self::Ttl(ttl) = self { Some(ttl) } else { None }
    }
}

impl Put {
    /// Writes a value without a lease.
    #[must_use]
    pub fn of(key: Key, value: Value) -> Self {
        Self { value: Some(value), lifetime: Lifetime::PERMANENT, ..Self::touch(key) }
    }

    /// Gives an existing key a new revision, and keeps its value and lease.
    #[must_use]
    pub fn touch(key: Key) -> Self {
        Self {
            key,
            value: None,
            headers: Headers::default(),
            lifetime: Lifetime::Unchanged,
            previous: false,
        }
    }

    /// Attaches the key to a lease.
    #[must_use]
    pub fn with_lease(self, lease: LeaseId) -> Self {
        Self { lifetime: Lifetime::Lease(lease), ..self }
    }
}

/// Adds to a counter: a key whose value is a decimal integer of 64 bits. A missing key counts as zero.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Add {
    pub key: Key,
    pub amount: i64,
    /// The TTL of the key if this operation creates it. An existing key keeps its lease or its TTL.
    pub ttl: Option<Millis>,
}

/// Parses the value of a counter. White space around the number is ignored.
#[must_use]
pub fn parse_counter(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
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

//! The data that applications see: sets of keys, records, and changes.

use std::time::{Duration, SystemTime};

use quorate_protocol::command::{Item, KeyChange, Range};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::time::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// The keys to list, watch or delete. Keys are ordered by their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys(pub(crate) Range);

impl Keys {
    /// Exactly this key.
    #[must_use]
    pub fn one(key: impl Into<Key>) -> Self {
        Self(Range::Key(key.into()))
    }

    /// Every key that begins with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Key>) -> Self {
        Self(Range::prefix(&prefix.into()))
    }

    /// The keys from `first` up to, but not including, `end`.
    #[must_use]
    pub fn between(first: impl Into<Key>, end: impl Into<Key>) -> Self {
        Self(Range::Span(first.into(), Some(end.into())))
    }

    /// Every key.
    #[must_use]
    pub fn all() -> Self {
        Self(Range::all())
    }
}

impl From<Range> for Keys {
    fn from(range: Range) -> Self {
        Self(range)
    }
}

/// A stored key with its value and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub(crate) Item);

impl Record {
    /// The key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.0.key
    }

    /// The value. [`Value::as_str`] returns it as text.
    #[must_use]
    pub fn value(&self) -> &Value {
        &self.0.value
    }

    /// The value, parsed as JSON.
    ///
    /// # Errors
    /// Fails with [`Error::Json`] if the value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        from_json(self.key(), self.value())
    }

    /// The revision of the key's last change, for use with
    /// [`WriteOptions::if_revision`](crate::WriteOptions::if_revision).
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.modified
    }

    /// The revision that created the key.
    #[must_use]
    pub fn created(&self) -> Revision {
        self.0.created
    }

    /// The time of the key's last change, by the coordinator's clock.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        system_time(self.0.time)
    }

    /// The lease that the key is attached to, if any.
    #[must_use]
    pub fn lease(&self) -> Option<LeaseId> {
        Some(self.0.lease).filter(|lease| *lease != LeaseId::NONE)
    }
}

/// The result of [`Client::ttl`](crate::Client::ttl).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeToLive {
    /// The key does not exist.
    NoKey,
    /// The key does not expire.
    Permanent,
    /// The key expires after this time.
    Remaining(Duration),
}

/// One change of a key, or one published event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change(KeyChange);

/// The kind of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ChangeKind {
    /// The key was created, or got a new value.
    Write,
    /// The key was deleted, possibly because its lease expired or was revoked.
    Delete,
    /// An event was published under the key. The key itself did not change.
    Event,
}

impl Change {
    /// The kind of this change.
    #[must_use]
    pub fn kind(&self) -> ChangeKind {
        match &self.0 {
            KeyChange { is_event: true, .. } => ChangeKind::Event,
            KeyChange { item: Some(_), .. } => ChangeKind::Write,
            KeyChange { item: None, .. } => ChangeKind::Delete,
        }
    }

    /// The key.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.0.key
    }

    /// The new value, or the payload of an event. `None` for a delete.
    #[must_use]
    pub fn value(&self) -> Option<&Value> {
        self.0.item.as_ref().map(|item| &item.value)
    }

    /// [`value`](Self::value), parsed as JSON.
    ///
    /// # Errors
    /// Fails with [`Error::Json`] if the value is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        self.value().map(|value| from_json(self.key(), value)).transpose()
    }

    /// The previous value, if there was one and the watch uses
    /// [`WatchOptions::previous`](crate::WatchOptions::previous).
    #[must_use]
    pub fn previous(&self) -> Option<&Value> {
        self.0.previous.as_ref().map(|item| &item.value)
    }

    /// The revision of the change. All changes of one transaction in one shard have the same revision.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.revision
    }

    /// The time of the change, by the clock of the coordinator.
    #[must_use]
    pub fn time(&self) -> SystemTime {
        system_time(self.0.time)
    }

    /// The user who made the change. `None` if the change came from a client without a login, from a machine, or from
    /// the expiry or revocation of a lease.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.user.as_ref().map(quorate_protocol::access::Name::as_str)
    }
}

impl From<KeyChange> for Change {
    fn from(change: KeyChange) -> Self {
        Self(change)
    }
}

impl From<Change> for KeyChange {
    fn from(change: Change) -> Self {
        change.0
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(time.0));
    time.unwrap_or(SystemTime::UNIX_EPOCH)
}

pub(crate) fn from_json<T: DeserializeOwned>(key: &Key, value: &Value) -> Result<T, Error> {
    serde_json::from_slice(value.as_bytes()).map_err(|error| json_error(key, &error))
}

pub(crate) fn to_json(key: &Key, value: &(impl Serialize + ?Sized)) -> Result<Value, Error> {
    serde_json::to_vec(value).map(Value::from).map_err(|error| json_error(key, &error))
}

fn json_error(key: &Key, error: &serde_json::Error) -> Error {
    Error::Json { key: key.clone(), why: error.to_string() }
}

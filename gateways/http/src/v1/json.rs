//! Keys, values and changes as JSON. Text is sent as a string, and other bytes as base64.

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_client::router::command::{self, KeyChange};
use quorate_client::{Key, LeaseId, Value};
use quorate_protocol::time::Timestamp;
use serde::Serialize;

/// A JSON response. It ends with a line break, for people who use `curl`.
pub(super) fn respond(body: &impl Serialize) -> Response {
    ([(CONTENT_TYPE, "application/json")], text(body) + "\n").into_response()
}

pub(super) fn text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("a response is plain data")
}

/// Text is UTF-8 without unusual control characters. JSON needs six bytes for each of those, so a response would far
/// exceed its reservation.
fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let is_printable = |byte: &u8| matches!(byte, b' '..|b'\t'| b'\n' | b'\r');
    match std::str::from_utf8(bytes) {
        Ok(text) if bytes.iter().all(is_printable) => (Some(text.to_owned()), None),
        _ => (None, Some(BASE64.encode(bytes))),
    }
}

/// A key: `key` if it is printable UTF-8, and otherwise `key_base64`.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct KeyFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
}

impl From<&Key> for KeyFields {
    fn from(key: &Key) -> Self {
        let (key, key_base64) = text_or_base64(key.as_bytes());
        Self { key, key_base64 }
    }
}

/// A value: `value` if it is printable UTF-8, and otherwise `value_base64`.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct ValueFields {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl From<&Value> for ValueFields {
    fn from(value: &Value) -> Self {
        let (value, value_base64) = text_or_base64(value.as_bytes());
        Self { value, value_base64 }
    }
}

/// A key with its value.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Item {
    #[serde(flatten)]
    key: KeyFields,
    #[serde(flatten)]
    value: ValueFields,
    /// The revision of the key's last write.
    revision: u64,
    /// The revision at which the key was created.
    created: u64,
    /// The id of the key's lease, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    /// The time to live that the key was given, in milliseconds. It is not the remaining time.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
}

impl Item {
    pub(super) fn new(item: &command::Item, has_value: bool) -> Self {
        Self {
            key: (&item.key).into(),
            value: if has_value { (&item.value).into() } else { ValueFields::default() },
            revision: item.modified.0,
            created: item.created.0,
            lease: lease_of(item),
            ttl_ms: item.ttl.map(|ttl| ttl.0),
        }
    }
}

fn lease_of(item: &command::Item) -> Option<String> {
    (item.lease != LeaseId::NONE && item.ttl.is_none()).then(|| item.lease.to_string())
}

/// A change of one key, or a published event.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Change {
    change: ChangeKind,
    #[serde(flatten)]
    key: KeyFields,
    #[serde(flatten)]
    value: ValueFields,
    revision: u64,
    /// The time of the change by the coordinator's clock, in RFC 3339 format.
    time: Option<String>,
    /// The user who made the change, if known.
    user: Option<String>,
    /// The number of writes to the key since it was created, including this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    writes: Option<u64>,
    /// The time to live that the key was given, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
enum ChangeKind {
    Write,
    Delete,
    Publish,
}

impl From<&KeyChange> for Change {
    fn from(change: &KeyChange) -> Self {
        let item = change.item.as_ref();
        Self {
            change: match item {
                Some(_) if change.is_event => ChangeKind::Publish,
                Some(_) => ChangeKind::Write,
                None => ChangeKind::Delete,
            },
            key: (&change.key).into(),
            value: item.map(|item| (&item.value).into()).unwrap_or_default(),
            revision: change.revision.0,
            time: utc(change.time),
            user: change.user.as_ref().map(ToString::to_string),
            ttl_ms: item.and_then(|item| Some(item.ttl?.0)),
            writes: item.filter(|_| !change.is_event).map(|item| item.changes),
            lease: item.and_then(lease_of),
        }
    }
}

/// Returns the approximate size of a change in memory.
pub(super) fn size(change: &KeyChange) -> usize {
    size_of::<KeyChange>() + change.key.len() + change.item.as_ref().map_or(0, |it| it.value.len())
}

fn utc(time: Timestamp) -> Option<String> {
    let ms = i64::try_from(time.0).ok().filter(|ms| *ms > 0)?;
    Some(format!("{:.3}", jiff::Timestamp::from_millisecond(ms).ok()?))
}

/// The response to a change.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Applied {
    /// The revision of the change.
    pub(super) revision: u64,
}

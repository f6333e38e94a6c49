//! JSON helpers shared by backups, the command line and the dashboard.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_protocol::command::{Item, Put, Range};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::{Key, Value};
use serde::{Serialize, Serializer};
use serde_json::Value as Json;

/// Converts a value to JSON with its fields sorted by name, so their order in a struct does not matter. All JSON output
/// passes through this function, except the keys of a backup.
///
/// # Panics
///
/// Panics if JSON cannot represent the value, such as a map whose keys are structs.
#[must_use]
pub fn to_json(value: impl Serialize) -> Json {
    serde_json::to_value(value).expect("output is plain data")
}

/// A JSON field that holds bytes, for use with `#[serde(flatten)]`. If the bytes are not UTF-8, they are encoded as
/// Base64 and the field is called `NAME_base64`.
#[derive(Clone, Debug)]
pub struct BytesField<'a>(Cow<'static, str>, Cow<'a, str>);

impl<'a> BytesField<'a> {
    /// Creates a field called `name` that holds `bytes`.
    #[must_use]
    pub fn new(name: &'static str, bytes: &'a [u8]) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) => Self(name.into(), text.into()),
            Err(_) => Self([name, "_base64"].concat().into(), BASE64.encode(bytes).into()),
        }
    }
}

impl Serialize for BytesField<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(&self.0, &self.1)])
    }
}

/// The JSON fields of a range, for `#[serde(flatten)]`: either `key`, or `prefix`, or `from` with an optional `to`.
#[derive(Clone, Debug, Serialize)]
pub struct RangeFields<'a> {
    #[serde(flatten)]
    first: BytesField<'a>,
    #[serde(flatten)]
    to: Option<BytesField<'a>>,
}

impl<'a> RangeFields<'a> {
    /// The fields of this range.
    #[must_use]
    pub fn of(range: &'a Range) -> Self {
        let (name, to) = match range {
            Range::Key(_) => ("key", None),
            _ if *range == Range::prefix(range.first()) => ("prefix", None),
            Range::Span(_, to) => ("from", to.as_ref()),
        };
        Self {
            first: BytesField::new(name, range.first().as_bytes()),
            to: to.map(|to| BytesField::new("to", to.as_bytes())),
        }
    }
}

/// Reads the fields that [`RangeFields`] has written.
#[must_use]
pub fn take_range(fields: &Json) -> Option<Range> {
    let key = |name| take_bytes(fields, name).map(Key::from);
    let prefix = || key("prefix").map(|prefix| Range::prefix(&prefix));
    key("key")
        .map(Range::Key)
        .or_else(prefix)
        .or_else(|| Some(Range::Span(key("from")?, key("to"))))
}

/// The names of all fields that [`item_json`] can write for a permanent key.
pub(crate) const ITEM_FIELDS: [&str; 8] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "revision",
    "created",
    "headers_base64",
    "lease",
];

/// The fields are in the order that [`to_json`] would give them.
#[derive(Serialize)]
pub(crate) struct ItemJson<'a> {
    created: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    headers_base64: Option<String>,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    revision: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl_ms: Option<u64>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

impl<'a> ItemJson<'a> {
    pub(crate) fn new(item: &'a Item, value: Option<&'a Value>) -> Self {
        let has_headers = value.is_some() && !item.headers.is_empty();
        Self {
            key: BytesField::new("key", item.key.as_bytes()),
            value: value.map(|value| BytesField::new("value", value.as_bytes())),
            revision: item.modified.0,
            created: item.created.0,
            headers_base64: has_headers.then(|| BASE64.encode(item.headers.as_bytes())),
            lease: (item.lease != LeaseId::NONE && item.ttl.is_none())
                .then(|| item.lease.to_string()),
            ttl_ms: item.ttl.map(|ttl| ttl.0),
        }
    }
}

/// Converts a key, and optionally its value, to the JSON format of backups and the command line.
#[must_use]
pub fn item_json(item: &Item, value: Option<&Value>) -> Json {
    to_json(ItemJson::new(item, value))
}

/// Converts the output of [`item_json`] to a write that restores the key, without a lease. Returns `None` if the fields
/// are invalid.
#[must_use]
pub fn put_from_json(fields: &Json) -> Option<Put> {
    let put = Put::of(take_bytes(fields, "key")?.into(), take_bytes(fields, "value")?.into());
    if fields["headers_base64"].is_null() {
        return Some(put);
    }
    Some(Put { headers: take_bytes(fields, "headers")?.into(), ..put })
}

/// Reads a field that [`BytesField`] has written.
#[must_use]
pub fn take_bytes(fields: &Json, name: &str) -> Option<Vec<u8>> {
    if let Some(text) = fields[name].as_str() {
        return Some(text.as_bytes().to_vec());
    }
    BASE64.decode(fields[format!("{name}_base64")].as_str()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_are_no_text_come_back_as_they_were() {
        for bytes in [&b"text\n"[..], b"\xff\x00", b""] {
            let fields = to_json(BytesField::new("value", bytes));
            assert_eq!(take_bytes(&fields, "value").as_deref(), Some(bytes));
        }
    }
}

//! What the JSON of backups, of the command line and of the dashboard has in common.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_protocol::command::Range;
use serde::Serialize;
use serde_json::Value as Json;

/// All output passes through this function. It sorts the fields by name, so their order in a struct does not matter.
///
/// # Panics
///
/// If JSON cannot express the value, such as a map whose keys are structs.
#[must_use]
pub fn to_json(value: impl Serialize) -> Json {
    serde_json::to_value(value).expect("output is plain data")
}

/// A field with bytes, for `#[serde(flatten)]`. If they are not UTF-8, the field is called `NAME_base64`.
#[derive(Clone, Debug, Serialize)]
#[serde(transparent)]
pub struct BytesField<'a>(BTreeMap<Cow<'static, str>, Cow<'a, str>>);

impl<'a> BytesField<'a> {
    /// The field `name`.
    #[must_use]
    pub fn new(name: &'static str, bytes: &'a [u8]) -> Self {
        Self(BTreeMap::from([match std::str::from_utf8(bytes) {
            Ok(text) => (name.into(), text.into()),
            Err(_) => (format!("{name}_base64").into(), BASE64.encode(bytes).into()),
        }]))
    }
}

/// A range as the field `key`, or `prefix`, or `from` and perhaps `to`. For `#[serde(flatten)]`.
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

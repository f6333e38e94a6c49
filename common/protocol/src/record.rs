//! Keys and values.

use std::fmt;
use std::str::Utf8Error;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

mod key;

pub use key::{KEY_SHOWN_BYTES_MAX, Key};

/// The bytes that are stored under a key.
///
/// A value need not be text, so it does not implement `Display`. Use [`as_str`](Self::as_str) for its text, and
/// [`escaped`](Self::escaped) for a log.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Value(Bytes);

impl Value {
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The value as text, unchanged.
    ///
    /// # Errors
    /// Fails if the value is not valid UTF-8.
    pub fn as_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(self.as_bytes())
    }

    /// The value for logs and messages: quotes, backslashes and all bytes but printable ASCII are escaped.
    #[must_use]
    pub fn escaped(&self) -> impl fmt::Display {
        self.0.escape_ascii()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes.into())
    }
}

impl From<Bytes> for Value {
    fn from(bytes: Bytes) -> Self {
        Self(bytes)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<&[u8]> for Value {
    fn from(bytes: &[u8]) -> Self {
        Self(Bytes::copy_from_slice(bytes))
    }
}

impl From<&Self> for Value {
    fn from(value: &Self) -> Self {
        value.clone()
    }
}

impl From<&String> for Value {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<&Vec<u8>> for Value {
    fn from(bytes: &Vec<u8>) -> Self {
        bytes.as_slice().into()
    }
}

impl<const N: usize> From<&[u8; N]> for Value {
    fn from(bytes: &[u8; N]) -> Self {
        bytes.as_slice().into()
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl From<Value> for Bytes {
    fn from(value: Value) -> Self {
        value.0
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escaped())
    }
}

/// The size limit of [`Headers`].
pub const HEADERS_BYTES_MAX: usize = 4 << 10;

/// Opaque bytes that the store keeps alongside a value. Most values have no headers, so this type is only one word
/// wide.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Headers(Option<Arc<Value>>);

const OBSERVER_MARK: &[u8] = b"o";

impl Headers {
    /// Returns the headers that mark a layer's record as written through an observer. The coordinator sets them, and
    /// limits any transaction that writes them to what an observer may do. A layer that acts on a marked record
    /// therefore writes the mark in the same transaction.
    #[must_use]
    pub fn observer_mark() -> Self {
        OBSERVER_MARK.to_vec().into()
    }

    #[must_use]
    pub fn is_observer_mark(&self) -> bool {
        self.as_bytes() == OBSERVER_MARK
    }

    /// Returns the headers, or an empty slice if there are none.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |bytes| bytes.as_bytes())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.as_bytes().len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.as_bytes().is_empty()
    }
}

impl From<Vec<u8>> for Headers {
    fn from(bytes: Vec<u8>) -> Self {
        Self((!bytes.is_empty()).then(|| Arc::new(bytes.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped_only_on_request() {
        let json = "{\"city\": \"Zürich\"}\n".to_owned();
        let value = Value::from(&json);
        assert_eq!(value.as_str(), Ok(json.as_str()));
        assert_eq!(value.escaped().to_string(), r#"{\"city\": \"Z\xc3\xbcrich\"}\n"#);
        assert_eq!(Key::from(&json).as_str(), Ok(json.as_str()));
        Value::from(b"\xff").as_str().unwrap_err();
        Key::from(b"\xff").as_str().unwrap_err();
    }
}

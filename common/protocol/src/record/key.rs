//! Keys. Short keys are stored inline, because every node decodes every key that is written, and an allocation for each
//! key would cost more than copying a few bytes.

use std::cmp::Ordering;
use std::fmt;
use std::iter;
use std::str::Utf8Error;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum number of bytes of a key that logs and messages show.
pub const KEY_SHOWN_BYTES_MAX: usize = 64;

/// The maximum length of an inline key. Up to this length, inline storage does not increase the size of [`Key`].
const SHORT_BYTES_MAX: usize = 22;
const _: () = assert!(size_of::<Key>() == 24);

#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Key(Repr);

/// Every key that fits inline is stored as `Short` and padded with zeros, so equal keys have equal fields.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Repr {
    Short { length: u8, bytes: [u8; SHORT_BYTES_MAX] },
    Long(Arc<[u8]>),
}

impl Key {
    /// The prefix of the keys that belong to the store itself: see [`SystemKey`](crate::access::SystemKey).
    pub const SYSTEM_PREFIX: &[u8] = b"\xff\xff";

    /// The prefix of the system keys that belong to layers: see [`Command::Layer`](crate::command::Command::Layer).
    pub const LAYER_PREFIX: &[u8] = b"\xff\xff~layer/";

    /// The system key with these parts after the prefix.
    #[must_use]
    pub fn system(parts: &[&str]) -> Self {
        let parts = iter::once(Self::SYSTEM_PREFIX).chain(parts.iter().map(|it| it.as_bytes()));
        // Permission checks build such keys for every request, so short ones avoid an allocation.
        let mut bytes = [0; 96];
        if parts.clone().map(<[u8]>::len).sum::<usize>() > bytes.len() {
            return parts.flatten().copied().collect::<Vec<_>>().into();
        }
        let mut length = 0;
        for part in parts {
            bytes[length..length + part.len()].copy_from_slice(part);
            length += part.len();
        }
        bytes[..length].into()
    }

    #[must_use]
    pub fn is_system(&self) -> bool {
        self.as_bytes().starts_with(Self::SYSTEM_PREFIX)
    }

    #[must_use]
    pub fn is_layer(&self) -> bool {
        self.as_bytes().starts_with(Self::LAYER_PREFIX)
    }

    /// An inline key; `None` if the bytes do not fit.
    fn short(from: &[u8]) -> Option<Self> {
        let mut bytes = [0; SHORT_BYTES_MAX];
        bytes.get_mut(..from.len())?.copy_from_slice(from);
        Some(Self(Repr::Short { length: from.len() as u8, bytes }))
    }

    /// The next key in order: this one with a zero byte appended.
    #[must_use]
    pub fn successor(&self) -> Self {
        Self::from([self.as_bytes(), &[0]].concat())
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            Repr::Short { length, bytes } => &bytes[..usize::from(*length)],
            Repr::Long(bytes) => bytes,
        }
    }

    /// The key as text, unchanged.
    ///
    /// # Errors
    /// Fails if the key is not valid UTF-8.
    pub fn as_str(&self) -> Result<&str, Utf8Error> {
        str::from_utf8(self.as_bytes())
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.as_bytes().len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        Self::short(bytes).unwrap_or_else(|| Self(Repr::Long(bytes.into())))
    }
}

impl From<Bytes> for Key {
    fn from(bytes: Bytes) -> Self {
        bytes[..].into()
    }
}

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        bytes[..].into()
    }
}

impl From<&str> for Key {
    fn from(text: &str) -> Self {
        text.as_bytes().into()
    }
}

impl From<String> for Key {
    fn from(text: String) -> Self {
        text.into_bytes().into()
    }
}

impl From<&Self> for Key {
    fn from(key: &Self) -> Self {
        key.clone()
    }
}

impl From<&String> for Key {
    fn from(text: &String) -> Self {
        text.as_str().into()
    }
}

impl From<&Vec<u8>> for Key {
    fn from(bytes: &Vec<u8>) -> Self {
        bytes.as_slice().into()
    }
}

impl<const N: usize> From<&[u8; N]> for Key {
    fn from(bytes: &[u8; N]) -> Self {
        bytes.as_slice().into()
    }
}

impl AsRef<[u8]> for Key {
    fn as_ref(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Default for Key {
    fn default() -> Self {
        "".into()
    }
}

/// Converts the bytes to integers, which sort in the same order and are faster to compare.
fn numbers(bytes: &[u8; SHORT_BYTES_MAX]) -> (u128, u64) {
    let (first, last) = (bytes.first_chunk(), bytes.last_chunk());
    let (first, last) = (first.expect("of 22 bytes"), last.expect("of 22 bytes"));
    (u128::from_be_bytes(*first), u64::from_be_bytes(*last))
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (&self.0, &other.0) {
            // If the padded bytes are equal, the keys differ at most in trailing zeros, so the shorter key sorts first.
            (
                Repr::Short { length, bytes },
                Repr::Short { length: other_length, bytes: other_bytes },
            ) => numbers(bytes).cmp(&numbers(other_bytes)).then(length.cmp(other_length)),
            _ => self.as_bytes().cmp(other.as_bytes()),
        }
    }
}

/// For logs and messages only: escapes the key, and cuts a long one. [`Key::as_str`] returns the text itself.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.as_bytes()[..self.len().min(KEY_SHOWN_BYTES_MAX)];
        write!(f, "{}", shown.escape_ascii())?;
        if shown.len() < self.len() {
            write!(f, "... ({} bytes)", self.len())?;
        }
        Ok(())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Ok(<&[u8]>::deserialize(from)?.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_long_key_is_cut_when_displayed() {
        let long = Key::from("k".repeat(70_000));
        assert_eq!(long.to_string(), format!("{}... (70000 bytes)", "k".repeat(64)));
        assert_eq!(format!("{:?}", Key::from("a\n")), "\"a\\n\"");
    }

    proptest! {
        #[test]
        fn keys_behave_like_their_bytes(
            one in prop::collection::vec(0u8..3, 0..40),
            other in prop::collection::vec(0u8..3, 0..40),
        ) {
            let key = Key::from(one.clone());
            let second = Key::from(&other[..]);
            prop_assert_eq!(key.as_bytes(), &one[..]);
            prop_assert_eq!(key.cmp(&second), one.cmp(&other));
            prop_assert_eq!(key == second, one == other);
            let encoded = postcard::to_vec(&key).unwrap();
            prop_assert_eq!(&encoded, &postcard::to_vec(&Bytes::from(one)).unwrap());
            prop_assert_eq!(postcard::from_bytes::<Key>(&encoded), Ok(key));
        }
    }
}

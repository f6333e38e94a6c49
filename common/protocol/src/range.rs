//! Ranges of keys.

use std::borrow::Cow;
use std::fmt;
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::record::Key;

/// A single key, or all keys between two bounds.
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

    /// No key.
    #[must_use]
    pub fn none() -> Self {
        Self::Span(Key::default(), Some(Key::default()))
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.contains(self.first())
    }

    /// The first key after the range; `None` at the end of the key space.
    #[must_use]
    pub fn end(&self) -> Option<Key> {
        match self {
            Self::Key(key) => Some(key.successor()),
            Self::Span(_, end) => end.clone(),
        }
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

    /// Returns the total length of the range's bounds.
    #[must_use]
    pub fn bytes(&self) -> usize {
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

    /// Returns whether this range contains every key of `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (_, Self::Key(key)) => self.contains(key),
            (Self::Key(_), Self::Span(..)) => false,
            (Self::Span(from, to), Self::Span(first, end)) => {
                let ends_within =
                    to.as_ref().is_none_or(|to| end.as_ref().is_some_and(|end| end <= to));
                from <= first && ends_within
            }
        }
    }

    /// Returns whether this range contains only layer keys.
    #[must_use]
    pub fn is_layer(&self) -> bool {
        match self {
            Self::Key(key) => key.is_layer(),
            Self::Span(from, to) => from.is_layer() && to.as_ref().is_some_and(Key::is_layer),
        }
    }

    /// Returns whether the two ranges have a key in common.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let first = self.first().max(other.first());
        self.contains(first) && other.contains(first)
    }

    /// Returns the range without the system keys at the end of the key space. A range of layer keys is returned
    /// unchanged.
    #[must_use]
    pub fn before_system(&self) -> Cow<'_, Self> {
        match self {
            _ if self.is_layer() => Cow::Borrowed(self),
            Self::Span(from, to) if to.as_ref().is_none_or(Key::is_system) => {
                Cow::Owned(Self::Span(from.clone(), Some(Key::system(&[]))))
            }
            _ => Cow::Borrowed(self),
        }
    }

    /// Returns whether this range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &Key) -> bool {
        match self {
            Self::Key(this) => key == this,
            Self::Span(from, to) => key >= from && to.as_ref().is_none_or(|to| key < to),
        }
    }

    /// Returns the part of the range that a paginated read has yet to cover, given that its next key is `next`.
    #[must_use]
    pub fn remaining(&self, next: Key, reverse: bool) -> Self {
        match self {
            Self::Key(_) => self.clone(),
            Self::Span(from, _) if reverse => Self::Span(from.clone(), Some(next.successor())),
            Self::Span(_, to) => Self::Span(next, to.clone()),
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

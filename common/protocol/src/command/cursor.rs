//! Cursors: named watch positions that keep the history from being compacted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::access::Name;
use crate::ids::{LeaseId, Revision};
use crate::range::Range;
use crate::record::Key;
use crate::time::Timestamp;

/// The maximum number of cursors in a cluster. A reserved cursor can be created even at this limit.
pub const CURSORS_MAX: usize = 1_024;

/// The maximum number of cursors per user. This limit does not apply to root.
pub const CURSORS_OF_USER_MAX: usize = 64;

const CURSOR_NAME_BYTES_MAX: usize = 64;

/// The maximum combined length of the bounds of a cursor's range.
pub(super) const CURSOR_RANGE_BYTES_MAX: usize = 4 << 10;

/// The name of a cursor: short, and safe to write to a log or a metric.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct CursorName(String);

impl CursorName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether only machines are allowed to set this cursor.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with("quorate.")
    }

    /// Returns the system key that stores the [`Cursor`] with this name.
    #[must_use]
    pub fn key(&self) -> Key {
        Key::system(&["~cursor/", &self.0])
    }

    /// The keys of all cursors.
    #[must_use]
    pub fn all_keys() -> Range {
        Range::prefix(&Key::system(&["~cursor/"]))
    }
}

impl TryFrom<String> for CursorName {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if (1..=CURSOR_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(Self(name));
        }
        Err(format!(
            "a cursor name must have 1 to {CURSOR_NAME_BYTES_MAX} characters from letters, \
             digits, '-', '_' and '.'"
        ))
    }
}

impl FromStr for CursorName {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        name.to_owned().try_into()
    }
}

impl fmt::Display for CursorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for CursorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Creates, acquires or moves a cursor. If that is not possible, the whole transaction fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetCursor {
    pub name: CursorName,
    /// The keys that the cursor follows. A cursor's range never changes.
    pub range: Range,
    /// The caller's lease, which holds the cursor from now on. No other lease can set the cursor until this lease
    /// expires or is revoked.
    pub holder: LeaseId,
    /// The revision at which the cursor must currently be. `None` accepts any revision.
    pub from: Option<Revision>,
    /// The last revision that the reader has processed. With `None`, an existing cursor stays where it is, and a new
    /// cursor starts at the current revision.
    pub to: Option<Revision>,
}

/// The record of a cursor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub name: CursorName,
    pub range: Range,
    /// The cursor's reader still needs the changes after this revision.
    pub revision: Revision,
    /// The lease of the last reader. That lease may no longer exist.
    pub holder: LeaseId,
    /// The user who owns the cursor. `None` if it was created while access control was off, in which case every user
    /// may use it.
    pub owner: Option<Name>,
}

/// A cursor and its status, as reported by a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorInfo {
    pub cursor: Cursor,
    /// The time when the cursor was last set.
    pub set_at: Timestamp,
    /// Whether the holder's lease still exists.
    pub is_held: bool,
    /// The number of revisions by which the cursor lags behind the state, counting revisions of all keys.
    pub behind: u64,
    /// The size of the history after the cursor's position. Once this size reaches the history size limit, changes are
    /// dropped before the cursor's reader has seen them.
    pub history_bytes: u64,
    /// If the history was compacted past the cursor, the revision to which it was compacted.
    pub lost_through: Option<Revision>,
}

impl CursorInfo {
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.lost_through.is_some()
    }

    /// Returns whether the cursor retains more than half of `history_bytes_max`, but has not lost any changes yet.
    #[must_use]
    pub fn is_far_behind(&self, history_bytes_max: u64) -> bool {
        self.lost_through.is_none()
            && history_bytes_max > 0
            && self.history_bytes > history_bytes_max / 2
    }
}

/// The reason why a cursor could not be changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CursorError {
    #[error("does not exist; `quorate cursor list` shows the cursors")]
    Missing,
    #[error("is in use; stop its reader first")]
    Held,
    #[error("has moved to revision {0}; continue from that revision")]
    Moved(Revision),
    #[error("watches a different range of keys; choose another name")]
    OtherRange,
    #[error(
        "cannot be created: the limit is {CURSORS_OF_USER_MAX} cursors per user and {CURSORS_MAX} \
         per cluster; `quorate cursor list` shows which ones have no reader"
    )]
    TooMany,
    #[error("has not read all changes yet")]
    Behind,
}

//! Cursors: named watch positions that keep the history from being compacted.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::access::Name;
use crate::ids::{LeaseId, Revision};
use crate::range::Range;
use crate::record::Key;
use crate::time::Timestamp;

/// The most cursors of a cluster. A reserved one can be created even then.
pub const CURSORS_MAX: usize = 1_024;

/// The most cursors of one user. Root has no limit of its own.
pub const CURSORS_OF_USER_MAX: usize = 64;

const CURSOR_NAME_BYTES_MAX: usize = 64;

/// The longest bounds of a cursor's range, together.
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

    /// Whether only a machine may set this cursor.
    #[must_use]
    pub fn is_reserved(&self) -> bool {
        self.0.starts_with("quorate.")
    }

    /// The system key that holds its [`Cursor`].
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

/// Creates, takes or moves a cursor. If that is not possible, the whole transaction fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetCursor {
    pub name: CursorName,
    /// The keys that it follows. They never change.
    pub range: Range,
    /// The caller's lease, which holds the cursor from now on. No other lease can set it before this one has ended.
    pub holder: LeaseId,
    /// Where the cursor must be; `None` for anywhere.
    pub from: Option<Revision>,
    /// The last revision that the reader is done with. `None` leaves a cursor where it is, and creates one at the current
    /// revision.
    pub to: Option<Revision>,
}

/// The record of a cursor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub name: CursorName,
    pub range: Range,
    /// Its reader needs the changes after this revision.
    pub revision: Revision,
    /// The lease of the last reader. It may have ended.
    pub holder: LeaseId,
    /// `None`: everybody, because it was created while access control was off.
    pub owner: Option<Name>,
}

/// A cursor as a node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorInfo {
    pub cursor: Cursor,
    /// When it was last set.
    pub set_at: Timestamp,
    /// The lease of its holder has not ended.
    pub is_held: bool,
    /// How many revisions the state is ahead, counting those of all keys.
    pub behind: u64,
    /// The size of the history after it. Once that reaches the history's limit, it loses changes.
    pub history_bytes: u64,
    /// The history was compacted beyond it, to this revision.
    pub lost_through: Option<Revision>,
}

impl CursorInfo {
    /// Whether it holds more than half of a history with this limit, and has lost nothing yet.
    #[must_use]
    pub fn is_far_behind(&self, history_bytes_max: u64) -> bool {
        self.lost_through.is_none() && self.history_bytes > history_bytes_max / 2
    }
}

/// Why a cursor was not changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CursorError {
    #[error("does not exist; `quorate cursor list` shows the cursors")]
    Missing,
    #[error("is in use; stop its reader first")]
    Held,
    #[error("has moved to revision {0}; continue from that revision")]
    Moved(Revision),
    #[error(
        "watches a different range of keys; choose another name, or remove the cursor with \
         `quorate cursor remove`"
    )]
    OtherRange,
    #[error(
        "cannot be created: the limit is {CURSORS_OF_USER_MAX} cursors per user and {CURSORS_MAX} \
         per cluster; remove some with `quorate cursor remove`"
    )]
    TooMany,
}

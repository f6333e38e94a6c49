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

    /// Returns the system key that stores the [`Pacing`] of the cursor with this name.
    #[must_use]
    pub fn pacing_key(&self) -> Key {
        Key::system(&["~pacing/", &self.0])
    }

    /// The keys of the [`Pacing`] of all pacing cursors.
    #[must_use]
    pub fn pacing_keys() -> Range {
        Range::prefix(&Key::system(&["~pacing/"]))
    }

    /// The name of the cursor that exists while a restore is unfinished: see [`CursorChange::BeginRestore`].
    #[must_use]
    pub fn of_restore() -> Self {
        Self("quorate.restore".to_owned())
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

/// Determines when a *pacing* cursor holds back the [paced](Pace) writes to its range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pacing {
    /// While the cursor needs more than half of the history, unless its reader has stopped moving it.
    WhileMoving,
    /// While the cursor needs more than half of the history. The cursor came from a backup, and its reader has not
    /// returned yet. The first move changes this to `WhileMoving`.
    UntilMoved,
    /// Until the cursor is removed. Only the cursor of an unfinished restore paces in this way.
    Always,
}

/// An administrator's change to a cursor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CursorChange {
    /// Makes an existing cursor a pacing cursor, or an ordinary one.
    SetPacing { name: CursorName, paces: bool },
    /// Creates a cursor from a backup, without a holder. Does nothing if a cursor with this name exists.
    Restore { cursor: Cursor, paces: bool },
    /// Creates the cursor [`CursorName::of_restore`], which holds back all paced writes to `range`. The restore removes
    /// that cursor when it has finished.
    BeginRestore { range: Range },
}

/// Specifies whether a change waits for the pacing cursors on its keys. A writer that can keep its data uses this to
/// avoid overrunning the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pace {
    #[default]
    Unpaced,
    /// The coordinator refuses the change while a pacing cursor holds it back.
    Paced,
    /// Like `Paced`, but the coordinator also refuses the change unless a pacing cursor on its keys has room for it. The
    /// change therefore waits indefinitely if all their readers have stopped.
    NeedsCursor,
}

/// The reason why a paced change must wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Holdup {
    #[error("the reader of the cursor {0} is catching up")]
    Reader(CursorName),
    #[error(
        "the cursor {0} was restored from a backup, and its reader has not returned; start its sink \
         with --adopt-cluster, or run `quorate cursor remove {0}`"
    )]
    RestoredCursor(CursorName),
    #[error("a restore has not finished; see `quorate status`")]
    Restore,
    #[error("no pacing cursor would keep the change")]
    NoCursor,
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
    /// `None` unless this is a pacing cursor.
    pub pacing: Option<Pacing>,
}

impl CursorInfo {
    /// Returns whether the cursor has lost changes, other than through a restore that is reported separately.
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.lost_through.is_some() && matches!(self.pacing, None | Some(Pacing::WhileMoving))
    }

    /// Returns whether the cursor retains more than half of `history_bytes_max`, but has not lost any changes yet.
    #[must_use]
    pub fn is_far_behind(&self, history_bytes_max: u64) -> bool {
        self.lost_through.is_none() && self.history_bytes > history_bytes_max / 2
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
    #[error("has not read all changes yet")]
    Behind,
}

//! How far a database has come.

use quorate_client::Revision;

/// A database has all changes up to here, apart from its gaps. Positions are ordered as their changes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    /// Rises when the cluster may have lost changes: at `abandon-data` and at `rebuild`.
    pub(crate) history: u64,
    pub(crate) revision: Revision,
}

impl Position {
    /// The position of a new database.
    pub(crate) const START: Self = Self { history: 0, revision: Revision(0) };

    pub(crate) fn from_sql(history: i64, revision: i64) -> Self {
        Self { history: history.cast_unsigned(), revision: Revision(revision.cast_unsigned()) }
    }

    /// History and revision, as `bigint`s.
    pub(crate) fn to_sql(self) -> (i64, i64) {
        (self.history.cast_signed(), self.revision.0.cast_signed())
    }
}

//! How far a database has come.

use quorate_client::Revision;
use quorate_protocol::time::Timestamp;

/// Each adoption adds this to the cluster's own number of its history. So sites that adopt alike get the same numbers.
pub(crate) const HISTORIES_PER_ADOPTION: u64 = 1_000_000;

/// A database has all changes up to here, apart from its gaps. Positions are ordered as their changes are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SinkPosition {
    /// Rises when the cluster may have lost changes: at `abandon-data`, `rebuild` and `--adopt-cluster`.
    pub(crate) history: u64,
    pub(crate) revision: Revision,
}

impl SinkPosition {
    /// The position of a new database.
    pub(crate) const START: Self = Self { history: 0, revision: Revision(0) };

    pub(crate) fn from_sql(history: i64, revision: i64) -> Self {
        Self { history: history.cast_unsigned(), revision: Revision(revision.cast_unsigned()) }
    }

    /// How often the database has adopted a cluster.
    pub(crate) fn adoptions(self) -> u64 {
        self.history / HISTORIES_PER_ADOPTION
    }

    /// History and revision, as `bigint`s.
    pub(crate) fn to_sql(self) -> (i64, i64) {
        (self.history.cast_signed(), self.revision.0.cast_signed())
    }
}

/// The end of what a database has of one history, to compare with the cluster's.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tail {
    /// The database has all changes after this revision.
    pub(crate) whole_after: Revision,
    /// The revision and the time of its last change.
    pub(crate) last: Option<(Revision, Timestamp)>,
    pub(crate) through: Revision,
}

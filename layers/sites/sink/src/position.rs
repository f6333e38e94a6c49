//! The position of a database in the cluster's history.

use quorate_client::Revision;
use quorate_protocol::time::Timestamp;

/// The position up to which a database has all changes, apart from its gaps. Positions are ordered in the same way as
/// their changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SinkPosition {
    /// The history number, which increases whenever the database adopts a cluster: a successor, or one named with
    /// `--adopt-cluster`.
    pub(crate) history: u64,
    pub(crate) revision: Revision,
}

impl SinkPosition {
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

/// A summary of the database's most recent changes in one history. The sink compares it with the cluster's history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tail {
    /// The database has all changes after this revision.
    pub(crate) whole_after: Revision,
    /// The revision and time of the database's last change.
    pub(crate) last: Option<(Revision, Timestamp)>,
    pub(crate) through: Revision,
}

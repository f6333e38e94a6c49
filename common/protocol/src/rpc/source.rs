//! Calls from an observer to a node. The node that an observer follows is its *source*.
//!
//! The observer initiates every call, so it only needs outgoing connections. No decision of the cluster depends on what
//! an observer reports.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::Author;
use crate::entry_id::EntryId;
use crate::ids::{ClusterId, Epoch, Fingerprint, Incarnation, NodeId, Revision};
use crate::rpc::bulk::{Page, TransferError};
use crate::rpc::kv::{KvRequest, KvResponse, ObserverReport, Refused};
use crate::rpc::replica::Confirmed;
use crate::settings::Settings;
use crate::time::Millis;
use crate::view::{Directory, View};

/// The calls that nodes answer for observers.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Source {
    /// Sent to the source about once a second. Reports the observer's progress, and fetches the cluster information
    /// that is not in the log.
    async fn check_in(report: ObserverReport) -> Result<Box<News>, Refused>;
    /// Sent to the source to request the committed entries after a position. If there are none, the source waits
    /// briefly before it responds.
    async fn follow(follow: Follow) -> Result<Followed, Refused>;
    /// Takes a snapshot, and closes this observer's previous one. Returns the session id and the position of the
    /// snapshot.
    async fn open(observer: NodeId) -> Result<(u64, Position), TransferError>;
    /// Returns the next parts of the snapshot. Pages are numbered from zero.
    async fn page(observer: NodeId, session: u64, page: u64) -> Result<Page, TransferError>;
    /// Ends this observer's session.
    async fn close(observer: NodeId);
    /// Sent to the coordinator to confirm the state of the majority, for majority reads.
    async fn confirm() -> Result<Confirmed, Refused>;
    /// Forwards a request to the coordinator, for requests that only the coordinator can answer. Each call carries one
    /// attempt.
    async fn forward(author: Author, request: Box<KvRequest>) -> Box<KvResponse>;
}

/// The last applied entry of a state, with its revision and fingerprint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub incarnation: Incarnation,
    pub applied: EntryId,
    pub revision: Revision,
    pub fingerprint: Fingerprint,
    /// The state machine version of the state.
    pub state_machine_version: u32,
}

impl Position {
    /// Returns whether this state can safely replace `other`. A higher epoch is not enough, because epochs also
    /// increase after all disks of a cluster were rolled back. So the revision must not decrease either. The revision
    /// check is skipped for a newer history, which can start from an empty node.
    #[must_use]
    pub fn is_ahead_of(&self, other: &Self) -> bool {
        let is_later = (self.incarnation, self.applied) > (other.incarnation, other.applied);
        let loses_revisions = self.revision < other.revision && !self.has_newer_history_than(other);
        (is_later && !loses_revisions) || self.repeats_rebuild_of(other)
    }

    /// Returns whether `abandon-data` or `rebuild` may have started a new history since `other`.
    #[must_use]
    pub fn has_newer_history_than(&self, other: &Self) -> bool {
        self.has_more_recoveries_than(other) || self.repeats_rebuild_of(other)
    }

    /// Returns whether the incarnation or the epoch proves a recovery that `other` has not seen.
    #[must_use]
    pub fn has_more_recoveries_than(&self, other: &Self) -> bool {
        self.incarnation > other.incarnation || self.rebuilds() > other.rebuilds()
    }

    /// A rebuild skips epochs from the survivor's epoch, so its distance from a more recent epoch can be shorter.
    fn rebuilds(&self) -> u64 {
        self.applied.epoch.0 / Epoch::SKIPPED_BY_REBUILD
    }

    /// Returns whether both states may come from separate rebuilds of the same data, this one from the later. Such
    /// rebuilds issue the same epochs, and differ only in the time to which their revisions jump.
    fn repeats_rebuild_of(&self, other: &Self) -> bool {
        /// One second of a jump to the clock.
        const JUMP_MIN: u64 = 1_000_000;
        let has_same_recoveries =
            (self.incarnation, self.rebuilds()) == (other.incarnation, other.rebuilds());
        let entries = self.applied.index.0.saturating_sub(other.applied.index.0);
        let revisions = self.revision.0.saturating_sub(other.revision.0);
        self.rebuilds() > 0 && has_same_recoveries && revisions.saturating_sub(entries) >= JUMP_MIN
    }
}

/// The information that a node has about its cluster, apart from the state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    pub cluster: ClusterId,
    /// The answering node.
    pub node: NodeId,
    /// The newest active view that the node knows.
    pub view: Option<View>,
    pub nodes: Directory,
    /// The cluster's settings, which include the revoked certificates.
    pub settings: Settings,
}

/// Asks for entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follow {
    pub observer: NodeId,
    /// The position of the observer's state. The source checks that this position is part of its own history.
    pub after: Position,
    /// The approximate maximum number of bytes to return. At least one entry is returned regardless.
    pub bytes_max: u32,
}

/// The answer to [`Follow`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    pub offer: Offer,
    /// The source's state when it decided on the answer.
    pub source: Position,
    /// An upper bound on the age of the source's state at that time. `None` if the source has not caught up since it
    /// started.
    pub age: Option<Millis>,
    /// The time that the call had waited at the source before the source decided on the response.
    pub waited: Millis,
}

/// The entries that a source offers to an observer, or the reason why it has none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Offer {
    /// The frames of the next committed entries; empty if there are none.
    Entries(Bytes),
    /// The source's log ends before the observer's position, or starts after it.
    Nothing,
    /// The source has a different entry, or a different fingerprint, at the observer's index.
    Differs,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(incarnation: u64, (epoch, index): (u64, u64), revision: u64) -> Position {
        let incarnation = Incarnation(incarnation);
        let applied = EntryId::new(epoch, index);
        Position { incarnation, applied, revision: Revision(revision), ..Position::default() }
    }

    #[test]
    fn a_repeated_rebuild_is_recognized_by_its_revision() {
        let epoch = 5 + Epoch::SKIPPED_BY_REBUILD;
        let first = at(0, (epoch, 100), 1_000_000_000);
        for applied in [(epoch - 2, 60), (epoch + 1, 200)] {
            let second = at(0, applied, 1_060_000_000);
            assert!(second.is_ahead_of(&first) && second.has_newer_history_than(&first));
            assert!(!first.is_ahead_of(&second));
        }
        let many_writes_later = at(0, (epoch, 60_000_100), 1_060_000_000);
        assert!(!many_writes_later.has_newer_history_than(&first));
    }

    #[test]
    fn only_a_later_state_is_ahead() {
        let ours = at(1, (5, 100), 90);
        let rebuilt = 5 + Epoch::SKIPPED_BY_REBUILD;
        let table = [
            (at(1, (5, 101), 90), true, false, "one more entry"),
            (at(1, (5, 100), 90), false, false, "the same"),
            (at(1, (5, 99), 89), false, false, "a node that lags"),
            (at(1, (6, 60), 50), false, false, "a cluster whose disks were rolled back"),
            (at(0, (9, 900), 800), false, false, "a node of an abandoned history"),
            (at(2, (6, 60), 1_000_000_050), true, true, "after abandon-data"),
            (at(2, (6, 1), 50), true, true, "after abandon-data, at a lower revision"),
            (at(1, (rebuilt, 60), 1_000_000_050), true, true, "after rebuild"),
            (at(1, (rebuilt - 2, 60), 1_000_000_050), true, true, "the survivor missed epochs"),
        ];
        for (theirs, is_ahead, is_newer, why) in table {
            let found = (theirs.is_ahead_of(&ours), theirs.has_newer_history_than(&ours));
            assert_eq!(found, (is_ahead, is_newer), "{why}");
        }
    }
}

//! The clusters that a recovered cluster has replaced.
//!
//! A cluster id names exactly one history. A recovery therefore founds a new cluster, which lists its *predecessors*:
//! the cluster that its state came from, every cluster that it displaced from its machines, and their predecessors.

use serde::{Deserialize, Serialize};

use crate::entry_id::EntryId;
use crate::ids::{ClusterId, Revision};
use crate::list;
use crate::view::NODES_MAX;

/// A cluster forgets its oldest predecessors beyond this number. They then count as unrelated.
pub const PREDECESSORS_MAX: usize = 64;

/// A cluster that was replaced, and the part of its history that the successor contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub cluster: ClusterId,
    /// The successor has all writes up to this revision. It may have later ones, which were not known to be committed.
    pub revision: Revision,
    /// The last entry that the successor has, committed or not. Zero if that is unknown.
    pub last: EntryId,
    /// The highest revision that a recovery has found. Nobody has agreed to give up later writes.
    pub seen: Revision,
}

/// The origin of a cluster. Empty unless `quorate recover` has founded the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The newest first.
    #[serde(deserialize_with = "list::at_most::<_, _, PREDECESSORS_MAX>")]
    pub predecessors: Vec<Predecessor>,
    /// The addresses of the machines that the recovery was meant for. Only these leave a predecessor by themselves.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub machines: Vec<String>,
}

/// A position in the history of some cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedPosition {
    pub cluster: ClusterId,
    pub revision: Revision,
    /// The log entry at this position. Zero if that is unknown.
    pub entry: EntryId,
}

/// The relation of a saved position to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The position belongs to this cluster.
    Same,
    /// The position belongs to a predecessor, and this cluster has all writes before it.
    Contained,
    /// The position belongs to a predecessor, and this cluster may lack the writes after this revision.
    LostAfter(Revision),
    Unrelated,
}

impl Lineage {
    /// Classifies a position for the cluster `own`, which has this lineage.
    #[must_use]
    pub fn classify(&self, own: ClusterId, position: SavedPosition) -> Kinship {
        if position.cluster == own {
            return Kinship::Same;
        }
        let Some(known) = self.predecessors.iter().find(|it| it.cluster == position.cluster) else {
            return Kinship::Unrelated;
        };
        // Two logs with entries of one epoch agree up to the earlier of those entries.
        let SavedPosition { entry, revision, .. } = position;
        let is_in_log =
            entry != EntryId::ZERO && entry.epoch == known.last.epoch && entry <= known.last;
        match revision <= known.revision || is_in_log {
            true => Kinship::Contained,
            false => Kinship::LostAfter(known.revision),
        }
    }

    /// Returns whether `cluster` is a predecessor.
    #[must_use]
    pub fn succeeds(&self, cluster: ClusterId) -> bool {
        self.predecessors.iter().any(|it| it.cluster == cluster)
    }

    /// Returns whether this cluster has replaced another one that had reached `revision`. Otherwise the other one has
    /// continued beside it.
    #[must_use]
    pub fn has_replaced(&self, cluster: ClusterId, revision: Revision) -> bool {
        self.predecessors.iter().any(|it| it.cluster == cluster && revision <= it.seen)
    }

    /// Adds a predecessor as the oldest one. If it is listed already, only `seen` may rise.
    pub fn add(&mut self, new: Predecessor) {
        if let Some(known) = self.predecessors.iter_mut().find(|it| it.cluster == new.cluster) {
            known.seen = known.seen.max(new.seen);
        } else if new.cluster != ClusterId::default() && self.predecessors.len() < PREDECESSORS_MAX
        {
            self.predecessors.push(new);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_classified_by_its_cluster_and_its_place() {
        let mut lineage = Lineage::default();
        let last = EntryId::new(3, 70);
        let revision = Revision(50);
        lineage.add(Predecessor { cluster: ClusterId(1), revision, last, seen: revision });
        lineage.add(Predecessor { cluster: ClusterId(1), ..Predecessor::default() });
        let lost = Kinship::LostAfter(Revision(50));
        let table = [
            (2, 999, EntryId::ZERO, Kinship::Same),
            (9, 1, EntryId::ZERO, Kinship::Unrelated),
            (1, 50, EntryId::ZERO, Kinship::Contained),
            (1, 51, EntryId::ZERO, lost),
            (1, 60, last, Kinship::Contained),
            (1, 61, EntryId::new(3, 71), lost),
            (1, 55, EntryId::new(2, 65), lost),
        ];
        for (cluster, revision, entry, expected) in table {
            let position =
                SavedPosition { cluster: ClusterId(cluster), revision: Revision(revision), entry };
            assert_eq!(lineage.classify(ClusterId(2), position), expected, "{position:?}");
        }
    }
}

//! A compact index of the ids of the entries in a log.

use crate::entry_id::EntryId;
use crate::ids::Index;

/// The ids of a log's entries.
///
/// Indexes are contiguous and epochs never decrease, so storing the first id of each epoch is enough. The *base* is the
/// entry just before the first entry of the log. Lookups treat the base as present, because all entries up to the base
/// have been applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EpochIndex {
    /// The base, and the first entry of each later epoch. Both epochs and indexes are strictly increasing.
    firsts: Vec<EntryId>,
    last: EntryId,
}

impl Default for EpochIndex {
    fn default() -> Self {
        Self::empty(EntryId::ZERO)
    }
}

impl EpochIndex {
    /// An empty log after `base`.
    #[must_use]
    pub fn empty(base: EntryId) -> Self {
        Self { firsts: vec![base], last: base }
    }

    /// The entry before the first one in the log.
    #[must_use]
    pub fn base(&self) -> EntryId {
        self.firsts[0]
    }

    /// The last entry; the base if there is none.
    #[must_use]
    pub fn last(&self) -> EntryId {
        self.last
    }

    /// Returns the id of the entry at `index`, or `None` if `index` is before the base or after the last entry.
    #[must_use]
    pub fn id_at(&self, index: Index) -> Option<EntryId> {
        let run = self.firsts.partition_point(|first| first.index <= index).checked_sub(1)?;
        (index <= self.last.index).then(|| EntryId { epoch: self.firsts[run].epoch, index })
    }

    /// Whether the log holds exactly this entry (or has it as its base).
    #[must_use]
    pub fn holds(&self, entry_id: EntryId) -> bool {
        self.id_at(entry_id.index) == Some(entry_id)
    }

    /// Returns the last entry that this log could have in common with a log whose last entry is `other`. The result's
    /// epoch and index are both at most those of `other`. When two nodes exchange such hints to find where their logs
    /// diverge, each exchange goes back by at least one epoch.
    #[must_use]
    pub fn hint(&self, other: EntryId) -> EntryId {
        let later = self.firsts.iter().find(|first| first.epoch > other.epoch);
        let end = later.map_or(self.last.index, |first| Index(first.index.0.saturating_sub(1)));
        self.id_at(end.min(other.index)).unwrap_or(self.base())
    }

    /// Adds entries of one epoch at the end, up to `last`.
    ///
    /// # Panics
    /// Panics if `last` is not after the last entry, or has a lower epoch.
    pub fn extend(&mut self, last: EntryId) {
        assert!(last.index > self.last.index, "new entries follow the last one");
        assert!(last.epoch >= self.last.epoch, "log epochs never fall");
        if last.epoch > self.last.epoch {
            self.firsts.push(EntryId { epoch: last.epoch, index: self.last.index.next() });
        }
        self.last = last;
    }

    /// Removes all entries after `index`.
    ///
    /// # Panics
    /// Panics if `index` is below the base.
    pub fn cut_after(&mut self, index: Index) {
        assert!(index >= self.base().index, "what is applied is never cut");
        if let Some(entry_id) = self.id_at(index) {
            self.firsts.retain(|first| first.index <= index);
            self.last = entry_id;
        }
    }

    /// Forgets everything up to `index`, which becomes the base.
    pub fn drop_through(&mut self, index: Index) {
        if let Some(base) = self.id_at(index) {
            self.firsts.retain(|first| first.index > index);
            self.firsts.insert(0, base);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn epochs(base: EntryId, entry_ids: &[(u64, u64)]) -> EpochIndex {
        let mut epochs = EpochIndex::empty(base);
        for &(epoch, index) in entry_ids {
            epochs.extend(EntryId::new(epoch, index));
        }
        epochs
    }

    #[test]
    fn hints_step_back_by_epochs() {
        let log = epochs(EntryId::new(1, 2), &[(1, 3), (1, 4), (3, 5), (3, 6), (4, 7)]);
        // (the last entry of the other log, the last entry that both logs may share)
        let table = [
            ((4, 9), (4, 7)),
            ((4, 7), (4, 7)),
            ((3, 9), (3, 6)),
            ((2, 9), (1, 4)),
            ((2, 3), (1, 3)),
            ((1, 1), (1, 2)),
            ((0, 9), (1, 2)),
        ];
        for (other, common) in table {
            let hint = log.hint(EntryId::new(other.0, other.1));
            assert_eq!(hint, EntryId::new(common.0, common.1), "against {other:?}");
        }
    }

    proptest! {
        #[test]
        fn an_epoch_index_is_a_list_of_entry_ids(
            steps in prop::collection::vec((0u8..6, 0u64..20, 0u64..3), 0..60)
        ) {
            let mut epochs = EpochIndex::default();
            let mut base = EntryId::ZERO;
            let mut list: Vec<EntryId> = Vec::new();
            for (what, at, up) in steps {
                let last = list.last().copied().unwrap_or(base);
                match what {
                    0 => {
                        let index = Index(base.index.0 + at % (list.len() as u64 + 1));
                        epochs.cut_after(index);
                        list.retain(|entry_id| entry_id.index <= index);
                    }
                    1 => {
                        let index = Index(base.index.0 + at % (list.len() as u64 + 1));
                        base = list.iter().find(|v| v.index == index).copied().unwrap_or(base);
                        epochs.drop_through(index);
                        list.retain(|entry_id| entry_id.index > index);
                    }
                    _ => {
                        let next = EntryId::new(last.epoch.0 + up, last.index.0 + 1);
                        epochs.extend(next);
                        list.push(next);
                    }
                }
                prop_assert_eq!(epochs.base(), base);
                prop_assert_eq!(epochs.last(), list.last().copied().unwrap_or(base));
                for entry_id in &list {
                    prop_assert!(epochs.holds(*entry_id));
                }
                prop_assert_eq!(epochs.id_at(epochs.last().index.next()), None);
            }
        }
    }
}

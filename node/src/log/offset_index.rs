//! Where each entry is in the segment files.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Index;

use super::LogOp;
use super::epoch_index::EpochIndex;
use super::state::{BrokenRule, LogState};

/// Consecutive entries in one segment: those of one append, or what later cuts left of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// The first entry.
    pub(super) first: Index,
    /// The number of the segment.
    pub(super) segment: u64,
    /// Where its frames begin in the file.
    pub(super) offset: u32,
    /// How long the frames were when written; a cut leaves this as it is.
    pub(super) bytes: u32,
    /// How many entries there are.
    pub(super) count: u32,
}

impl Extent {
    /// The last entry.
    pub(super) fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.count) - 1)
    }
}

/// The state of a log, and where its entries are.
///
/// The extents cover the entries from base to last without gap or overlap, ordered by segment and offset.
#[derive(Debug, Default)]
pub(super) struct OffsetIndex {
    pub(super) state: LogState,
    extents: VecDeque<Extent>,
}

impl OffsetIndex {
    /// Drops all entries and begins after `base`. The metadata stays.
    pub(super) fn restart(&mut self, base: EntryId) {
        self.state.epochs = EpochIndex::empty(base);
        self.extents.clear();
    }

    /// Applies an op of a group in this segment. The batch of an append is at `at`, which then moves to its end. The
    /// result is unusable after an error.
    pub(super) fn apply(
        &mut self,
        op: &LogOp,
        segment: u64,
        at: &mut u64,
    ) -> Result<(), BrokenRule> {
        self.state.apply(op)?;
        match op {
            LogOp::Append { prev, batch, .. } => {
                self.cut_after(prev.index);
                self.extend(batch, segment, *at);
                *at += batch.len() as u64;
            }
            LogOp::Rebase(_) => self.extents.clear(),
            _ => {}
        }
        Ok(())
    }

    /// The extents from `index` on.
    pub(super) fn from(&self, index: Index) -> impl Iterator<Item = &Extent> {
        let first = self.extents.partition_point(|extent| extent.last() < index);
        self.extents.range(first..)
    }

    /// The last entry in this segment or an earlier one.
    pub(super) fn last_within(&self, segment: u64) -> Option<Index> {
        let end = self.extents.partition_point(|extent| extent.segment <= segment);
        end.checked_sub(1).and_then(|at| self.extents.get(at)).map(Extent::last)
    }

    /// Forgets what is in this segment or an earlier one.
    pub(super) fn drop_segments(&mut self, segment: u64) {
        if let Some(index) = self.last_within(segment) {
            self.state.epochs.drop_through(index);
            let end = self.extents.partition_point(|extent| extent.segment <= segment);
            self.extents.drain(..end);
        }
    }

    fn cut_after(&mut self, index: Index) {
        while let Some(extent) = self.extents.back_mut() {
            if extent.last() <= index {
                return;
            }
            if extent.first <= index {
                let count = index.0 - extent.first.0 + 1;
                extent.count = u32::try_from(count).expect("fewer than before");
                return;
            }
            self.extents.pop_back();
        }
    }

    /// Adds the extent of a batch that the state has just taken.
    fn extend(&mut self, batch: &Bytes, segment: u64, at: u64) {
        if batch.is_empty() {
            return;
        }
        let epochs = &self.state.epochs;
        let first = self.extents.back().map_or(epochs.base().index, Extent::last).next();
        let small = |number: u64| u32::try_from(number).expect("bounded by the segment");
        self.extents.push_back(Extent {
            first,
            segment,
            offset: small(at),
            bytes: small(batch.len() as u64),
            count: small(epochs.last().index.0 - first.0 + 1),
        });
    }
}

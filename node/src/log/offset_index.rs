//! Maps entries to their locations in the segment files.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Index;

use super::LogOp;
use super::epoch_index::EpochIndex;
use super::state::{BrokenRule, LogState};

/// Consecutive entries in one segment: the entries of one append, minus any that were truncated later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    /// The first entry.
    pub(super) first: Index,
    /// The number of the segment.
    pub(super) segment: u64,
    /// The file offset of the extent's first frame.
    pub(super) offset: u32,
    /// The length of the frames when they were written. Truncation does not change this value.
    pub(super) bytes: u32,
    /// The number of entries.
    pub(super) count: u32,
}

impl Extent {
    /// The last entry.
    pub(super) fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.count) - 1)
    }
}

/// The state of a log, and the locations of its entries.
///
/// The extents cover the entries from base to last without gap or overlap, ordered by segment and offset.
#[derive(Debug, Default)]
pub(super) struct OffsetIndex {
    pub(super) state: LogState,
    extents: VecDeque<Extent>,
}

impl OffsetIndex {
    /// Drops all entries, and restarts the log after `base`. The metadata is kept.
    pub(super) fn restart(&mut self, base: EntryId) {
        self.state.epochs = EpochIndex::empty(base);
        self.extents.clear();
    }

    /// Applies an operation from a group in this segment. For an append, `at` is the offset of the batch, and is
    /// advanced to its end. The index is unusable after an error.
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

    /// Forgets the entries in this segment and all earlier ones.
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

    /// Adds the extent of a batch that was just applied to `state`.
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

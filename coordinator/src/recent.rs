//! An in-memory cache of the newest batches, for streams that lag slightly.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::entry::decode_frames;
use quorate_protocol::entry_id::EntryId;

/// The maximum size of the frames in one batch, not counting its last entry.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// The maximum number of batches that are kept in memory for lagging streams. Older entries are read from the log.
pub const RECENT_BATCHES_MAX: usize = 1 << 14;
/// The maximum total size of the batches that are kept in memory for lagging streams.
pub const RECENT_BYTES_MAX: usize = 16 << 20;

/// Ordering pauses once the local log lags by this many batches. The local log can lag because the other members can
/// form a majority while the local disk stalls.
pub const UNLOGGED_BATCHES_MAX: usize = 512;
/// The number of bytes by which the local log may lag before ordering pauses.
pub const UNLOGGED_BYTES_MAX: usize = RECENT_BYTES_MAX / 2;

// The cache must hold every entry that the local log lacks. So it needs space for the maximum lag plus one more batch,
// including that batch's last entry.
const _: () = assert!(UNLOGGED_BYTES_MAX + 2 * BATCH_BYTES_MAX <= RECENT_BYTES_MAX);

/// A batch of entries, encoded once for all receivers and logs. The local replica decodes the entries again to apply
/// them, so the coordinator does not keep the commands.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) bytes: Bytes,
    /// The last entry of the batch. For an empty batch, the entry that it follows.
    pub(super) last: EntryId,
}

impl Batch {
    /// Creates an empty batch that follows `last`.
    pub(super) fn empty(last: EntryId) -> Self {
        Self { bytes: Bytes::new(), last }
    }
}

/// The newest batches, oldest first. They always include every entry that the local log lacks, because the coordinator
/// pauses ordering before such an entry would be dropped. See [`Recent::is_too_far_behind`].
#[derive(Clone, Debug, Default)]
pub(super) struct Recent {
    batches: VecDeque<(EntryId, Batch)>,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, prev: EntryId, batch: Batch) {
        let follows = self.batches.back().is_none_or(|(_, newest)| newest.last == prev);
        assert!(follows, "the batches in memory have no gap");
        self.bytes += batch.bytes.len();
        self.batches.push_back((prev, batch));
        while self.is_over_limit() {
            let Some((_, oldest)) = self.batches.pop_front() else { break };
            self.bytes -= oldest.bytes.len();
        }
    }

    fn is_over_limit(&self) -> bool {
        let has_too_many_bytes = self.bytes > RECENT_BYTES_MAX && self.batches.len() > 1;
        self.batches.len() > RECENT_BATCHES_MAX || has_too_many_bytes
    }

    /// Whether a log that ends with `held` lags so far that ordering must pause.
    pub(super) fn is_too_far_behind(&self, held: EntryId) -> bool {
        let lacking = self.batches.len() - self.first_after(held);
        let newest = self.batches.iter().rev().take(lacking);
        lacking >= UNLOGGED_BATCHES_MAX
            || newest.map(|(_, batch)| batch.bytes.len()).sum::<usize>() >= UNLOGGED_BYTES_MAX
    }

    /// Returns the entries after `sent`, up to the end of their batch.
    pub(super) fn after(&self, sent: EntryId) -> Option<Batch> {
        let (prev, batch) = self.batches.get(self.first_after(sent))?;
        if *prev == sent {
            return Some(batch.clone());
        }
        let mut frames = decode_frames(&batch.bytes).flatten();
        let held = frames.find(|frame| frame.entry.id == sent)?;
        Some(Batch { bytes: batch.bytes.slice(held.end..), last: batch.last })
    }

    /// Returns the index of the first batch with entries after `held`.
    fn first_after(&self, held: EntryId) -> usize {
        self.batches.partition_point(|(_, batch)| batch.last.index <= held.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: usize) -> EntryId {
        EntryId::new(1, index as u64)
    }

    /// Returns a cache that was given batches of these sizes. Each batch has one entry, and the first follows `id(0)`.
    fn recent(sizes: &[usize]) -> Recent {
        let zeros = Bytes::from(vec![0; sizes.iter().copied().max().unwrap()]);
        let mut recent = Recent::default();
        for (index, size) in sizes.iter().enumerate() {
            recent.push(id(index), Batch { bytes: zeros.slice(..*size), last: id(index + 1) });
        }
        recent
    }

    /// Returns how many batches such a cache has dropped.
    fn dropped(sizes: &[usize]) -> usize {
        sizes.len() - recent(sizes).batches.len()
    }

    #[test]
    fn the_oldest_batches_are_dropped_at_the_size_limit() {
        let quarter = RECENT_BYTES_MAX / 4;
        assert_eq!(dropped(&[quarter; 4]), 0);
        assert_eq!(dropped(&[quarter; 5]), 1);
        assert_eq!(dropped(&[quarter; 9]), 5);
    }

    #[test]
    fn the_oldest_batches_are_dropped_at_the_count_limit() {
        assert_eq!(dropped(&vec![1; RECENT_BATCHES_MAX + 2]), 2);
    }

    #[test]
    fn the_newest_batch_is_kept_however_large_it_is() {
        let recent = recent(&[1, RECENT_BYTES_MAX + 1]);
        assert_eq!(recent.batches.len(), 1);
        assert_eq!(recent.after(id(1)).unwrap().last, id(2));
    }

    #[test]
    fn only_the_batches_that_a_log_lacks_count_as_its_lag() {
        let recent = recent(&[1; UNLOGGED_BATCHES_MAX + 10]);
        assert!(recent.is_too_far_behind(id(10)));
        assert!(!recent.is_too_far_behind(id(11)));
    }
}

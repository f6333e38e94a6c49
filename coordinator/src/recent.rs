//! The newest batches, for streams that lag a little.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_protocol::entry::decode_frames;
use quorate_protocol::entry_id::EntryId;

/// How many bytes of frames one batch holds, not counting its last entry.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// How many batches are kept in memory for streams that lag a little; older ones are fed from
/// the log.
pub const RECENT_BATCHES_MAX: usize = 1 << 14;
/// How many bytes of batches are kept for the same purpose.
pub const RECENT_BYTES_MAX: usize = 16 << 20;

/// How many batches our own log may lack before nothing more is ordered. The other members may form
/// a majority while our disk stalls.
pub const UNLOGGED_BATCHES_MAX: usize = 512;
/// The same limit in bytes.
pub const UNLOGGED_BYTES_MAX: usize = RECENT_BYTES_MAX / 2;

// One more batch must fit, with its last entry, so that all that our own log lacks stays in memory.
const _: () = assert!(UNLOGGED_BYTES_MAX + 2 * BATCH_BYTES_MAX <= RECENT_BYTES_MAX);

/// Entries, encoded once for all receivers and logs. Our own replica decodes them again to apply them, so the
/// coordinator does not keep the commands.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) bytes: Bytes,
    /// The last entry. Without entries, the one that the batch follows.
    pub(super) last: EntryId,
}

impl Batch {
    /// No entries, after this one.
    pub(super) fn empty(last: EntryId) -> Self {
        Self { bytes: Bytes::new(), last }
    }
}

/// The newest batches, oldest first. All that our own log lacks is among them, because the
/// coordinator stops ordering in time: see [`Recent::is_too_far_behind`].
#[derive(Clone, Debug, Default)]
pub(super) struct Recent {
    batches: VecDeque<(EntryId, Batch)>,
    bytes: usize,
}

impl Recent {
    pub(super) fn push(&mut self, prev: EntryId, batch: Batch) {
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

    /// Whether a log that ends with `held` lacks so much that nothing more may be ordered.
    pub(super) fn is_too_far_behind(&self, held: EntryId) -> bool {
        let lacking = self.batches.len() - self.first_after(held);
        let newest = self.batches.iter().rev().take(lacking);
        lacking >= UNLOGGED_BATCHES_MAX
            || newest.map(|(_, batch)| batch.bytes.len()).sum::<usize>() >= UNLOGGED_BYTES_MAX
    }

    /// The entries behind `sent`, up to the end of their batch.
    pub(super) fn after(&self, sent: EntryId) -> Option<Batch> {
        let (prev, batch) = self.batches.get(self.first_after(sent))?;
        if *prev == sent {
            return Some(batch.clone());
        }
        let mut frames = decode_frames(&batch.bytes).flatten();
        let held = frames.find(|frame| frame.entry.id == sent)?;
        Some(Batch { bytes: batch.bytes.slice(held.end..), last: batch.last })
    }

    /// The index of the first batch with entries behind `held`.
    fn first_after(&self, held: EntryId) -> usize {
        self.batches.partition_point(|(_, batch)| batch.last.index <= held.index)
    }
}

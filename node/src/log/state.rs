//! Applies operations to a log's entry ids and metadata, and checks the log's invariants.

use quorate_protocol::entry::{FRAME_HEADER_BYTES, decode_batch};
use quorate_protocol::entry_id::EntryId;

use super::epoch_index::EpochIndex;
use super::{LogOp, Meta, frame};

/// The epochs and the metadata of a log.
///
/// Between operations, the base is at or below `durable_applied`, which is at or below the last entry.
#[derive(Clone, Debug, Default)]
pub struct LogState {
    /// The metadata.
    pub meta: Meta,
    /// The ids of the entries.
    pub epochs: EpochIndex,
}

/// The invariant that an operation violates. During a write, a violation is a bug. During recovery, it means that the
/// file was not written by this program.
pub(crate) type BrokenRule = &'static str;

impl LogState {
    /// Applies one operation. The state is unusable after an error.
    pub(crate) fn apply(&mut self, op: &LogOp) -> Result<(), BrokenRule> {
        match op {
            LogOp::Promise(promise) => {
                ensure(self.meta.promised.admits(promise), "a promise must not be withdrawn")?;
                self.meta.promised = *promise;
            }
            LogOp::Append { prev, batch, last } => self.append(*prev, batch, *last)?,
            LogOp::Rebase(base) => {
                self.epochs = EpochIndex::empty(*base);
                self.meta.durable_applied = *base;
            }
            LogOp::DurableApplied(applied) => {
                ensure(
                    *applied >= self.meta.durable_applied,
                    "the durable applied index must not decrease",
                )?;
                self.meta.durable_applied = *applied;
                self.check()?;
            }
            LogOp::Mark(lost_data) => self.meta.lost_data = *lost_data,
        }
        Ok(())
    }

    /// Checks that `durable_applied` is at or below the last entry. Whether the base is at or below `durable_applied`
    /// can be checked only after the whole log has been read.
    pub(super) fn check(&self) -> Result<(), BrokenRule> {
        let applied = self.meta.durable_applied;
        let last = self.epochs.last();
        let within = applied <= last && applied.index <= last.index;
        ensure(within, "an applied entry must not be beyond the end of the log")
    }

    fn append(&mut self, prev: EntryId, batch: &[u8], last: EntryId) -> Result<(), BrokenRule> {
        ensure(self.epochs.holds(prev), "an append must follow an entry in the log")?;
        ensure(
            prev.index >= self.meta.durable_applied.index,
            "a durably applied entry must not be truncated",
        )?;
        ensure(batch.is_empty() == (last == prev), "an append must specify its last entry")?;
        self.epochs.cut_after(prev.index);
        if batch.is_empty() {
            return Ok(());
        }
        if last.epoch != prev.epoch {
            return self.extend_by_frames(batch, last);
        }
        // Epochs never decrease, so all entries in between have this epoch too. Each entry takes one frame.
        let count = last.index.0.saturating_sub(prev.index.0);
        let frames_max = (batch.len() / FRAME_HEADER_BYTES) as u64;
        ensure((1..=frames_max).contains(&count), "an append must specify its last entry")?;
        self.epochs.extend(last);
        Ok(())
    }

    /// Adds the entries of a batch in which the epoch changes.
    fn extend_by_frames(&mut self, batch: &[u8], last: EntryId) -> Result<(), BrokenRule> {
        let mut rest = batch;
        while !rest.is_empty() {
            let length = frame::length(rest).filter(|length| *length <= rest.len());
            let (this, behind) =
                rest.split_at(length.ok_or("a batch must consist of valid frames")?);
            let entry_id = frame::entry_id(this).ok_or("a frame must contain an entry")?;
            let before = self.epochs.last();
            let follows = entry_id.index.follows(before.index) && entry_id.epoch >= before.epoch;
            ensure(follows, "entries must be consecutive")?;
            self.epochs.extend(entry_id);
            rest = behind;
        }
        ensure(self.epochs.last() == last, "an append must specify its last entry")
    }
}

/// In debug builds, asserts that the caller verified the batches that it appends.
pub(super) fn debug_check(ops: &[LogOp]) {
    if cfg!(debug_assertions) {
        for op in ops {
            let LogOp::Append { prev, batch, last } = op else { continue };
            let frames = decode_batch(*prev, batch).expect("batches are checked by the caller");
            let end = frames.last().map_or(*prev, |frame| frame.entry.id);
            assert_eq!(end, *last, "an append says where it ends");
        }
    }
}

fn ensure(holds: bool, rule: BrokenRule) -> Result<(), BrokenRule> {
    if holds { Ok(()) } else { Err(rule) }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::Promise;
    use quorate_protocol::ids::{Epoch, NodeId};

    use super::*;

    fn append(prev: (u64, u64), entries: &[(u64, u64)]) -> LogOp {
        let mut batch = BytesMut::new();
        for (epoch, index) in entries {
            Entry::barrier(EntryId::new(*epoch, *index)).encode(&mut batch);
        }
        let last = entries.last().unwrap_or(&prev);
        LogOp::Append {
            prev: EntryId::new(prev.0, prev.1),
            batch: batch.freeze(),
            last: EntryId::new(last.0, last.1),
        }
    }

    fn promise(epoch: u64, node: u32) -> LogOp {
        LogOp::Promise(Promise { epoch: Epoch(epoch), coordinator: NodeId(node) })
    }

    fn state(ops: &[LogOp]) -> Result<LogState, BrokenRule> {
        let mut state = LogState::default();
        ops.iter().try_for_each(|op| state.apply(op))?;
        Ok(state)
    }

    #[test]
    fn broken_rules_are_reported() {
        let cut = append((1, 1), &[]);
        let entries = append((0, 0), &[(1, 1), (1, 2)]);
        let applied = LogOp::DurableApplied(EntryId::new(1, 2));
        let LogOp::Append { batch, .. } = &entries else { unreachable!() };
        let wrong_end =
            LogOp::Append { prev: EntryId::ZERO, batch: batch.clone(), last: EntryId::new(1, 3) };
        let garbage = LogOp::Append {
            prev: EntryId::ZERO,
            batch: Bytes::from_static(b"no frames"),
            last: EntryId::new(1, 1),
        };
        let table: &[(&[LogOp], &str)] = &[
            (&[promise(2, 1), promise(1, 1)], "not be withdrawn"),
            (&[promise(2, 1), promise(2, 3)], "not be withdrawn"),
            (&[append((1, 1), &[(1, 2)])], "an entry in the log"),
            (&[entries.clone(), applied.clone(), cut], "not be truncated"),
            (std::slice::from_ref(&applied), "beyond the end of the log"),
            (
                &[entries, applied.clone(), LogOp::DurableApplied(EntryId::new(1, 1))],
                "not decrease",
            ),
            (&[wrong_end], "its last entry"),
            (&[garbage], "consist of valid frames"),
        ];
        for (ops, rule) in table {
            let broken = state(ops).unwrap_err();
            assert!(broken.contains(rule), "{ops:?}: {broken}");
        }
    }
}

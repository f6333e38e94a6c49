//! Decides when to write a checkpoint and when to shorten the log.
//!
//! A checkpoint is due when the log written since the last checkpoint exceeds half the size of the state at that
//! checkpoint. The current size would not do: with small values, the state grows more than twice as fast as the log, so
//! a growing store would never be saved. Some nodes wait until three quarters, so that checkpoints are staggered.
//!
//! The log keeps every entry that the newest checkpoint lacks, plus a tail for lagging members. After a purge, a
//! checkpoint is due at once, and the log keeps no older tail.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{SnapshotId, Store};

use super::{CheckpointReply, CheckpointStep, Driver, LogJob, Output, QueuedEvent};
use crate::core::event::Event;
use crate::log::{PurgeProgress, Retention};

/// The minimum amount of log that triggers a checkpoint.
const LOG_BYTES_MIN: u64 = 64 << 20;
/// The interval between checkpoints while keys have a TTL. A restart forgets the time that has passed since the last one, so
/// a planned stop writes one too.
const TTL_INTERVAL: Millis = Millis(15 * 60_000);
/// The interval between checks of whether the log can be shortened.
const CHECK_INTERVAL: Millis = Millis(500);

/// The checkpoints of the local state.
#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// The checkpoint being written.
    saving: Option<(SnapshotId, EntryId)>,
    /// Incremented when a checkpoint starts or is abandoned. Replies for older numbers are ignored.
    number: u64,
    /// The number of bytes written to the log since the last checkpoint started, or replayed since the node started.
    pub(super) log_bytes: u64,
    /// The size of the state when the last checkpoint started.
    state_bytes: usize,
    /// When the last checkpoint started, or else the process.
    begun_at: Moment,
    checked_at: Moment,
    /// The log's last report on a purge.
    pub(super) purge: Option<PurgeProgress>,
}

impl Checkpoints {
    /// Returns the revision of the last purge that is complete on disk.
    pub(super) fn purged(&self) -> Revision {
        if let Some(PurgeProgress::Done(revision)) = self.purge { revision } else { Revision(0) }
    }

    pub(super) fn after_loading(store: &Store, now: Moment) -> Self {
        Self { state_bytes: store.bytes(), begun_at: now, ..Self::default() }
    }
}

impl Driver {
    /// Starts a checkpoint if one is due, and drops the entries that the log no longer needs.
    pub(super) fn maintain_log(&mut self) {
        if self.now < self.checkpoints.checked_at + CHECK_INTERVAL {
            return;
        }
        self.checkpoints.checked_at = self.now;
        self.save_if_due();
        let settings = self.node.settings();
        let keep =
            Retention { tail_bytes: settings.log_tail_bytes, bytes_max: settings.log_bytes_max };
        let durable = self.node.replica().durable_applied().index;
        // Nodes that fetch our snapshot need the entries after it. Keep those, up to half of the log's limit.
        let pinned = self.transfers.pinned().filter(|_| self.log_bytes <= keep.bytes_max / 2);
        let through = pinned.map_or(durable, |entry_id| entry_id.index.min(durable));
        let purge = self.store.as_ref().and_then(Store::last_purge).map(|purge| purge.revision);
        if let Some(revision) = purge.filter(|it| *it != self.checkpoints.purged()) {
            self.out.push(Output::Log(LogJob::Purge { revision, through }));
        }
        if self.log_bytes > keep.tail_bytes {
            self.out.push(Output::Log(LogJob::Shorten { through, keep }));
        }
    }

    /// Returns whether new entries must wait for the checkpoint, which keeps the history from being freed.
    pub(super) fn checkpoint_holds_memory(&self) -> bool {
        let is_held =
            |(snapshot, _)| self.store.as_ref().is_some_and(|it| it.needs_history(snapshot));
        self.checkpoints.saving.is_some_and(is_held) && self.history_overflows()
    }

    pub(super) fn is_saving_ttls(&self) -> bool {
        self.checkpoints.saving.is_some()
            && self.store.as_ref().is_some_and(|it| it.ttls().next().is_some())
    }

    pub(super) fn save_if_due(&mut self) {
        let Some(store) = &mut self.store else { return };
        let applied = store.applied();
        let log_bytes_max = self.node.settings().log_bytes_max;
        let state_bytes = store.bytes().min(self.checkpoints.state_bytes);
        let earliest = LOG_BYTES_MIN.max(state_bytes as u64 / 2);
        // Stagger the checkpoints of different nodes. A commit needs only a majority of the disks, so one disk that is
        // busy with a checkpoint does not delay it.
        let turn = self.node.node().map_or(0, |node| u64::from(node.0 % 3));
        let due_at = (earliest + turn * earliest / 4).min(log_bytes_max / 2);
        let durable = self.node.replica().durable_applied();
        let ends_purge = matches!(self.checkpoints.purge, Some(PurgeProgress::NeedsCheckpoint(needed))
            if durable.index < needed && needed <= applied.index);
        let has_ttls = store.ttls().next().is_some();
        let begun_at = self.checkpoints.begun_at;
        let stops = self.stopping.is_some_and(|(since, _)| since > begun_at);
        let saves_ttls = has_ttls && (stops || self.now >= begun_at + TTL_INTERVAL);
        let is_due =
            ends_purge || self.checkpoints.log_bytes > due_at || self.log_bytes > log_bytes_max / 2;
        let is_due = (is_due && applied > durable) || (saves_ttls && applied >= durable);
        if !is_due || self.checkpoints.saving.is_some() || self.transfers.is_copying() {
            return;
        }
        if let Some(snapshot) = store.snapshot() {
            self.checkpoints.log_bytes = 0;
            self.checkpoints.begun_at = self.now;
            self.checkpoints.state_bytes = store.bytes();
            self.checkpoints.saving = Some((snapshot, applied));
            self.save(CheckpointStep::Begin);
        }
    }

    /// Requests a step of the checkpoint that is being written.
    pub(super) fn save(&mut self, step: CheckpointStep) {
        if matches!(step, CheckpointStep::Begin | CheckpointStep::GiveUp) {
            self.checkpoints.number += 1;
        }
        self.out.push(Output::CheckpointStep(self.checkpoints.number, step));
    }

    pub(super) fn checkpoint_answered(&mut self, number: u64, outcome: CheckpointReply) {
        match outcome {
            _ if number != self.checkpoints.number => {}
            CheckpointReply::More => self.continue_checkpoint(),
            CheckpointReply::Done { at, copied: Some(store) } => {
                self.copy_saved(Some((at, *store)));
            }
            CheckpointReply::Done { at, copied: None } => {
                if let Some((snapshot, _)) = self.checkpoints.saving.take() {
                    self.close(snapshot);
                    tracing::info!(entry = at.index.0, "saved a checkpoint");
                    self.work.push_back(QueuedEvent::Node(Event::Checkpointed(at)));
                }
            }
            CheckpointReply::Failed(why) if self.transfers.is_copying() => {
                tracing::warn!(
                    why,
                    "the received snapshot cannot be used; the coordinator will order another \
                     transfer"
                );
                self.copy_saved(None);
            }
            CheckpointReply::Failed(why) => {
                tracing::error!(
                    why,
                    "cannot write a checkpoint; the log keeps growing until a checkpoint can be \
                     written"
                );
                self.give_up_checkpoint();
            }
        }
    }

    /// Continues with the next part of the local state or of a snapshot transfer, after the previous part was written.
    fn continue_checkpoint(&mut self) {
        let holds_memory = self.checkpoint_holds_memory();
        let (Some((snapshot, at)), Some(store)) = (self.checkpoints.saving, &mut self.store) else {
            return self.continue_copy();
        };
        let urgent = self.log_bytes > self.node.settings().log_bytes_max / 4 * 3 || holds_memory;
        match store.part(snapshot, self.part_bytes) {
            _ if store.is_damaged() => self.give_up_checkpoint(),
            Some(part) => self.save(CheckpointStep::Part { part, urgent }),
            None => self.save(CheckpointStep::End(at)),
        }
    }

    pub(super) fn give_up_checkpoint(&mut self) {
        if let Some((snapshot, _)) = self.checkpoints.saving.take() {
            self.close(snapshot);
            self.save(CheckpointStep::GiveUp);
        }
    }
}

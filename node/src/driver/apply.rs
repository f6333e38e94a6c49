//! Applies entries to the state, and forwards the results.
//!
//! Entries stay in memory from when they are written until they are applied. Entries that were written before the
//! process started, or while there was no state, are read from the log. If an entry or a series of entries takes very
//! long to apply, the work is split into slices, and other work runs between the slices.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use quorate_coordinator::event::{EntryApplied, OwnReplica};
use quorate_protocol::command::Command;
use quorate_protocol::entry::{Entry, Frame, decode_frames};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Index;
use quorate_protocol::invariant;
use quorate_protocol::rpc::kv::ChangeReply;
use quorate_protocol::time::Timestamp;
use quorate_store::{ApplyResult, Store};

use super::apply_loop::{ApplyLoop, Entries, Stopped};
use super::message::CoordinatorEvent;
use super::{Driver, Output, Probe, QueuedEvent, ReadPurpose};
use crate::core::event::Event;

/// The number of bytes that are read from the log at a time to be applied.
const READ_BYTES: usize = 2 << 20;

/// The progress of applying entries.
#[derive(Debug, Default)]
pub(super) struct Applying {
    /// The last entry that may be applied.
    pub(super) through: EntryId,
    /// Frames that were read from the log. Each is decoded just before it is applied, so that it is still in the
    /// processor's cache then.
    read: Bytes,
    /// The commit index at the time when the frames in `read` were requested. Frames beyond this index must not be
    /// applied, because the log may have replaced them since.
    read_through: Index,
    /// The entries that were most recently submitted to the log.
    pub(super) written: VecDeque<Entry>,
    /// The log is being read for the entries after this one.
    waits_for_log: Option<EntryId>,
    progress: ApplyLoop,
    /// Applying resumes at the next `ApplyMore`, after other work.
    pub(super) is_paused: bool,
    /// An entry has been applied since the process started, or since the last snapshot transfer.
    pub(super) has_begun: bool,
}

impl Driver {
    /// Returns the data that this node's coordinator reads from the replica.
    pub(super) fn own_replica(&self) -> OwnReplica<'_> {
        let replica = self.node.replica();
        OwnReplica {
            store: self.store.as_ref(),
            applied: self.store.as_ref().map_or(replica.applied(), Store::applied),
            log: replica.epochs(),
            promised: replica.promised(),
            has_room: self.has_room(),
            state_bytes_max: self.state_room(),
            supported_version: self.supported_version,
            time: Timestamp(self.clock.1.0.saturating_add(self.now.since(self.clock.0).0)),
        }
    }

    /// Returns the output that ends this process, if it does not support the given state machine version. The process
    /// would otherwise compute different results.
    pub(super) fn unknown_state_machine_version(&self, version: u32) -> Option<Output> {
        let known = self.supported_version;
        (version > known).then(|| {
            Output::Fail(format!(
                "the data uses state machine version {version}, but this program supports only up \
                 to version {known}; the cluster's upgrade was finished, so install the newer \
                 release"
            ))
        })
    }

    /// Returns whether the log accepts more entries. The size limit is ignored in two cases, because the log cannot be
    /// shortened yet:
    /// * Nothing has been applied yet. After all nodes restart, applying resumes only with the first entry of the new
    ///   epoch.
    /// * The node has no state. It needs the whole log before it can fetch a snapshot.
    pub(super) fn has_room(&self) -> bool {
        let is_within =
            self.log_bytes <= self.node.settings().log_bytes_max && !self.checkpoint_holds_memory();
        is_within || !self.applying.has_begun || self.store.is_none()
    }

    /// Returns the maximum size of the state: the configured limit, or else the size that the smallest machine can
    /// hold.
    pub(crate) fn state_room(&self) -> u64 {
        match self.node.settings().state_bytes_max {
            0 => self.node.least_state_bytes_max().min(self.state_bytes_max),
            bytes => bytes,
        }
    }

    /// Whether there is something to apply now.
    pub(super) fn may_apply(&self) -> bool {
        let Applying { through, waits_for_log, progress, is_paused, .. } = &self.applying;
        let Some(store) = &self.store else { return false };
        let has_more = through.index > store.applied().index && waits_for_log.is_none();
        let has_work = has_more || progress.is_within_entry();
        has_work && !is_paused
    }

    /// Resets the work budgets for reading and applying.
    pub(super) fn begin_turn(&mut self) {
        self.applying.progress.begin_turn();
        if let Some(store) = &mut self.store {
            store.begin_turn();
        }
    }

    /// Applies entries until none are left or the work budget is used up.
    pub(super) fn apply(&mut self, probe: &mut impl Probe) {
        let Some(mut store) = self.store.take() else { return };
        let before = store.applied();
        let part_bytes = self.part_bytes;
        let mut progress = self.applying.progress;
        if !progress.is_within_entry() {
            probe.before_batch(before);
        }
        let version = store.state_machine_version();
        let mut batch = Batch { driver: self, version, replies: Vec::new() };
        let stopped = progress.run(&mut store, &mut batch, part_bytes, probe);
        let mut replies = batch.replies;
        self.applying.progress = progress;
        if stopped == Stopped::OutOfTime {
            self.applying.is_paused = true;
            self.out.push(Output::ApplyMore);
        }
        let applied = store.applied();
        if store.is_damaged() {
            // The results may be wrong.
            replies.iter_mut().for_each(|applied| applied.reply = ChangeReply::Unknown);
        }
        self.store = Some(store);
        if applied > before {
            self.applying.has_begun = true;
            probe.after_batch(before, applied);
            if progress.is_within_entry() {
                // The unfinished entry is measured separately.
                probe.before_batch(applied);
            }
            self.work.push_back(QueuedEvent::Node(Event::Applied(applied)));
            let event = CoordinatorEvent::Applied { through: applied, replies };
            self.work.push_back(QueuedEvent::Coordinator(event));
            self.state_changed();
        } else if progress.is_within_entry() {
            // A new coordinator would otherwise resign while it applies a long entry.
            let event = CoordinatorEvent::Applied { through: applied, replies };
            self.work.push_back(QueuedEvent::Coordinator(event));
        }
    }

    /// Keeps the entries that are written to the log in memory until they are applied. Without a state, the wait may be
    /// long, so the entries are read back from the log instead.
    pub(super) fn keep_until_applied(&mut self, frames: Vec<Frame>) {
        let written = &mut self.applying.written;
        if self.store.is_none() {
            return written.clear();
        }
        let Some(first) = frames.first().map(|frame| frame.entry.id.index) else { return };
        // These entries are being truncated from the log.
        while written.pop_back_if(|entry| entry.id.index >= first).is_some() {}
        written.extend(frames.into_iter().map(|frame| frame.entry));
    }

    /// Returns the entry that follows `after`, or `None` while it is being read from the log.
    fn next_entry(&mut self, after: EntryId) -> Option<Entry> {
        let Applying { read, read_through, written, .. } = &mut self.applying;
        while written.pop_front_if(|entry| entry.id.index <= after.index).is_some() {}
        if let Some(Frame { entry, end, .. }) = first_frame(read, after) {
            read.advance(end);
            if read.is_empty() || entry.id.index >= *read_through {
                *read = Bytes::new();
            }
            return Some(entry);
        }
        let entry = written.pop_front_if(|entry| entry.id.index.follows(after.index));
        if entry.is_none() {
            self.applying.waits_for_log = Some(after);
            let then = ReadPurpose::Apply { after, through: self.applying.through.index };
            self.read_log(after.index, READ_BYTES, then);
        }
        entry
    }

    /// Handles a completed log read for entries that are not in memory.
    pub(super) fn read_to_apply(&mut self, after: EntryId, through: Index, batch: Option<Bytes>) {
        if self.applying.waits_for_log.take_if(|waits_for| *waits_for == after).is_none() {
            // The read was requested before a snapshot transfer.
            return;
        }
        let Some(batch) = batch.filter(|batch| first_frame(batch, after).is_some()) else {
            return self.out.push(Output::Fail(format!(
                "the log is missing the entries after {after}; restart the node"
            )));
        };
        self.checkpoints.log_bytes += batch.len() as u64;
        self.applying.read = batch;
        self.applying.read_through = through;
    }
}

/// One run of the apply loop on a node: takes entries from the log, and collects the replies for the coordinator.
struct Batch<'a> {
    driver: &'a mut Driver,
    /// The state machine version when the run began.
    version: u32,
    replies: Vec<EntryApplied>,
}

impl Entries for Batch<'_> {
    fn has_next(&self, store: &Store) -> bool {
        store.applied().index < self.driver.applying.through.index
    }

    fn take_next(&mut self, store: &Store) -> Option<Entry> {
        let driver = &mut *self.driver;
        let entry = driver.next_entry(store.applied())?;
        let version =
            if let Command::RaiseVersion { to } = entry.command { to } else { self.version };
        if let Some(fail) = driver.unknown_state_machine_version(version) {
            driver.applying.is_paused = true;
            driver.out.push(fail);
            return None;
        }
        let through = driver.applying.through;
        invariant!(entry.id.index <= through.index, "INV-6: {} is beyond {through}", entry.id);
        if entry.token.is_some() {
            driver.waiting.shares.note(&entry.author.who.account(), driver.now);
        }
        Some(entry)
    }

    fn applied(&mut self, store: &Store, entry_id: EntryId, result: &ApplyResult) {
        if self.driver.coordinator.as_ref().is_some_and(|it| it.needs_reply(entry_id)) {
            let reply = result.reply();
            let cost = store.entry_cost();
            self.replies.push(EntryApplied { entry_id, reply, cost });
        }
    }
}

/// Returns the first frame of a batch, if the frame is intact and follows `after`.
fn first_frame(batch: &[u8], after: EntryId) -> Option<Frame> {
    let frame = decode_frames(batch).next()?.ok()?;
    let EntryId { epoch, index } = frame.entry.id;
    (index.follows(after.index) && epoch >= after.epoch).then_some(frame)
}

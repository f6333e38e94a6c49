//! Writes periodic checkpoints of an observer's state. Also fetches a snapshot if the source's log lacks the entries
//! that the observer needs next.
//!
//! A snapshot replaces neither the state nor the checkpoint until it is complete.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::bulk::Page;
use quorate_protocol::rpc::source::{Position, SourceRequest, SourceResponse};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{SnapshotId, Store};

use super::follow::{Problem, unknown_state_machine_version};
use super::{CallFailed, Driver, Output, Purpose};
use crate::driver::{CheckpointReply, CheckpointStep};
use crate::reader::Reader;

/// The shortest time between two checkpoints.
const SAVE_INTERVAL_MIN: Millis = Millis(10_000);

/// The maximum average write rate of checkpoints, in bytes per millisecond. A large state is saved less often to stay
/// within it.
const BYTES_PER_MS: u64 = 1 << 10;

/// After a change to users or roles, the interval between checkpoints is divided by this factor, because a restart
/// should not restore a revoked permission.
const ACCESS_SAVE_SPEEDUP: u64 = 10;

#[derive(Debug)]
pub(super) struct Checkpoints {
    /// Incremented when a checkpoint starts or is abandoned. Replies for older numbers are ignored.
    number: u64,
    writing: Option<CheckpointWrite>,
    /// The last entry in the checkpoint on disk.
    saved: EntryId,
    saved_revision: Revision,
    /// When the last checkpoint finished or failed.
    ended_at: Moment,
    /// The reason why the last checkpoint failed, if it did.
    failure: Option<String>,
}

#[derive(Debug)]
enum CheckpointWrite {
    Own(SnapshotId, EntryId, Revision),
    Copy(IncomingTransfer),
}

#[derive(Debug)]
struct IncomingTransfer {
    session: u64,
    snapshot: EntryId,
    /// The number of the next page.
    page: u64,
    progress: TransferProgress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferProgress {
    Paging,
    HasLastPage,
    /// The snapshot may already be on disk, so the transfer cannot be abandoned.
    Ending,
}

impl Checkpoints {
    pub(super) fn new(now: Moment, loaded: &Store) -> Self {
        Self {
            number: 0,
            writing: None,
            saved: loaded.applied(),
            saved_revision: loaded.revision(),
            ended_at: now,
            failure: None,
        }
    }

    pub(super) fn saved(&self) -> EntryId {
        self.saved
    }

    pub(super) fn is_copying(&self) -> bool {
        matches!(self.writing, Some(CheckpointWrite::Copy(_)))
    }
}

impl Driver {
    fn step(&mut self, step: CheckpointStep) {
        if matches!(step, CheckpointStep::Begin | CheckpointStep::GiveUp) {
            self.checkpoints.number += 1;
        }
        self.out.push(Output::CheckpointStep(self.checkpoints.number, step));
    }

    /// Returns whether the state needs saving. A state that has never caught up is not saved, because the observer
    /// would serve stale reads from that incomplete state after a restart.
    fn has_unsaved_state(&self) -> bool {
        self.age().is_some() && self.store.applied() != self.checkpoints.saved
    }

    /// Returns whether a planned stop has finished saving the state. If a checkpoint has failed, the stop does not
    /// retry it.
    pub(super) fn is_done_saving(&self) -> bool {
        let Checkpoints { writing, failure, .. } = &self.checkpoints;
        let must_save = self.has_unsaved_state() && failure.is_none();
        writing.is_none() && !must_save
    }

    pub(super) fn save_if_due(&mut self) {
        if self.checkpoints.writing.is_some() || !self.has_unsaved_state() {
            return;
        }
        let Checkpoints { saved, ended_at, failure, .. } = &self.checkpoints;
        let mut interval = Millis(self.store.bytes() as u64 / BYTES_PER_MS).max(SAVE_INTERVAL_MIN);
        if self.store.access_changed() > self.checkpoints.saved_revision && failure.is_none() {
            interval = Millis(interval.0 / ACCESS_SAVE_SPEEDUP);
        }
        let is_first = *saved == EntryId::ZERO && failure.is_none();
        let has_purged =
            self.store.last_purge().is_some_and(|it| it.index > saved.index) && failure.is_none();
        let is_due = has_purged || self.is_stopping || is_first || self.now >= *ended_at + interval;
        if is_due && let Some(snapshot) = self.store.snapshot() {
            self.checkpoints.writing =
                Some(CheckpointWrite::Own(snapshot, self.store.applied(), self.store.revision()));
            self.step(CheckpointStep::Begin);
        }
    }

    pub(super) fn checkpoint_answered(&mut self, number: u64, reply: CheckpointReply) {
        if number != self.checkpoints.number {
            return;
        }
        match (reply, self.checkpoints.writing.take()) {
            (_, None) => {}
            (CheckpointReply::More, Some(own @ CheckpointWrite::Own(snapshot, at, _))) => {
                self.checkpoints.writing = Some(own);
                match self.store.part(snapshot, self.part_bytes) {
                    _ if self.store.is_damaged() => self.step(CheckpointStep::GiveUp),
                    // Write without pauses, because an observer has no log that competes for the disk.
                    Some(part) => self.step(CheckpointStep::Part { part, urgent: true }),
                    None => self.step(CheckpointStep::End(at)),
                }
            }
            (CheckpointReply::More, Some(CheckpointWrite::Copy(copy))) => self.continue_copy(copy),
            (CheckpointReply::Done { at, copied }, Some(writing)) => {
                self.ended(&writing, None);
                self.checkpoints.saved = at;
                if let CheckpointWrite::Own(.., revision) = writing {
                    self.checkpoints.saved_revision = revision;
                }
                if let Some(store) = copied {
                    self.checkpoints.saved_revision = store.revision();
                    self.replace_state(*store);
                }
            }
            (CheckpointReply::Failed(why), Some(writing)) => {
                let why = format!("cannot write a checkpoint ({why}); check the disk");
                if self.checkpoints.failure.is_none() {
                    tracing::error!(why);
                }
                if matches!(writing, CheckpointWrite::Copy(_)) {
                    self.fail(Problem::Permanent(why.clone()));
                }
                self.ended(&writing, Some(why));
            }
        }
    }

    fn ended(&mut self, writing: &CheckpointWrite, failure: Option<String>) {
        if let CheckpointWrite::Own(snapshot, ..) = writing {
            self.store.close_snapshot(*snapshot);
        }
        let checkpoints = &mut self.checkpoints;
        checkpoints.ended_at = self.now;
        checkpoints.failure = failure;
    }

    /// Asks the source for a snapshot.
    pub(super) fn open_transfer(&mut self) {
        self.fetch(SourceRequest::Open { observer: self.me }, Purpose::Copy);
    }

    pub(super) fn copy_answered(
        &mut self,
        attempt: u64,
        answer: Result<SourceResponse, CallFailed>,
    ) {
        if attempt != self.following.attempt {
            return;
        }
        self.following.adapt(self.now, &answer);
        match (answer, &mut self.checkpoints.writing) {
            (Ok(SourceResponse::Open(Ok((session, theirs)))), _) => {
                self.begin_copy(session, &theirs);
            }
            (
                Ok(SourceResponse::Page(Ok(Page { parts, is_last }))),
                Some(CheckpointWrite::Copy(copy)),
            ) => {
                copy.page += 1;
                copy.progress =
                    if is_last { TransferProgress::HasLastPage } else { TransferProgress::Paging };
                self.following.heard_at = Some(self.now);
                self.step(CheckpointStep::Copied(parts));
            }
            (Ok(SourceResponse::Open(Err(why)) | SourceResponse::Page(Err(why))), _) => {
                self.fail(Problem::Transient(format!(
                    "the observer needs a snapshot transfer: {why}"
                )));
            }
            (Ok(_), _) => {
                self.fail(Problem::Transient(
                    "the source node sent an invalid response".to_owned(),
                ));
            }
            (Err(failed), _) => self.fail(failed.into()),
        }
    }

    fn begin_copy(&mut self, session: u64, theirs: &Position) {
        let problem = if !self.may_copy(theirs) {
            Some(Problem::Transient("the source node is behind this observer".to_owned()))
        } else if theirs.state_machine_version > self.supported_version {
            Some(Problem::Permanent(unknown_state_machine_version(
                theirs.state_machine_version,
                self.supported_version,
            )))
        } else {
            None
        };
        if let Some(problem) = problem {
            self.close_session();
            return self.fail(problem);
        }
        if let Some(CheckpointWrite::Own(snapshot, ..)) = self.checkpoints.writing.take() {
            self.store.close_snapshot(snapshot);
        }
        tracing::info!(snapshot = %theirs.applied, "copying a state: the snapshot transfer has started");
        let snapshot = theirs.applied;
        let progress = TransferProgress::Paging;
        let copy = IncomingTransfer { session, snapshot, page: 0, progress };
        self.checkpoints.writing = Some(CheckpointWrite::Copy(copy));
        self.step(CheckpointStep::Begin);
    }

    fn close_session(&mut self) {
        let close = SourceRequest::Close { observer: self.me };
        self.call_source(close, Purpose::Nothing, self.following.timeout);
    }

    /// Continues a snapshot transfer after its previous checkpoint step has finished.
    fn continue_copy(&mut self, mut copy: IncomingTransfer) {
        if copy.progress == TransferProgress::HasLastPage {
            copy.progress = TransferProgress::Ending;
            self.step(CheckpointStep::End(copy.snapshot));
            self.close_session();
        } else {
            let IncomingTransfer { session, page, .. } = copy;
            self.fetch(SourceRequest::Page { observer: self.me, session, page }, Purpose::Copy);
        }
        self.checkpoints.writing = Some(CheckpointWrite::Copy(copy));
    }

    pub(super) fn give_up_copy(&mut self) {
        let is_open = |writing: &mut CheckpointWrite| match writing {
            CheckpointWrite::Copy(copy) => copy.progress != TransferProgress::Ending,
            CheckpointWrite::Own(..) => false,
        };
        if self.checkpoints.writing.take_if(is_open).is_some() {
            self.close_session();
            self.step(CheckpointStep::GiveUp);
        }
    }

    fn replace_state(&mut self, store: Store) {
        // Waiting calls refer to positions in the old state. Refuse them, so that their clients retry.
        Reader { store: None, ..self.reader() }.state_changed();
        self.store = store;
        self.following.applied_at = self.now;
        tracing::info!(revision = %self.store.revision(), "the state is copied: the snapshot transfer has finished");
        self.state_changed();
        self.ask_for_entries();
    }
}

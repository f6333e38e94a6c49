//! Reads of applied entries, for the archive.

use bytes::Bytes;
use quorate_protocol::entry::first_frames;
use quorate_protocol::ids::Index;
use quorate_protocol::rpc::bulk::{Applied, BulkResponse, ReadApplied, TransferError};
use quorate_protocol::rpc::source::Position;

use super::{CallId, Driver, ReadPurpose, Response};

/// The maximum number of bytes that are read for one response, unless a single entry is larger.
pub(super) const BATCH_BYTES_MAX: u32 = 4 << 20;

/// Removes the entries that a state at `position` has not applied from a batch that follows `after`.
pub(super) fn only_applied(mut batch: Bytes, after: Index, position: &Position) -> Bytes {
    batch.truncate(first_frames(&batch, position.applied.index.0 - after.0).len());
    batch
}

impl Driver {
    pub(super) fn read_applied(&mut self, call: CallId, read: ReadApplied) {
        let log = self.node.replica().epochs();
        // Right after a snapshot transfer, the log may still contain a failed coordinator's entries.
        let Some(store) = self.store.as_ref().filter(|store| log.holds(store.applied())) else {
            return self.answer_applied(call, Err(TransferError::Damaged));
        };
        let position = store.position();
        let before = read.after.and_then(|after| log.id_at(after).zip(store.fingerprint_at(after)));
        let period = read.after.and_then(|after| store.period_of(after));
        let answer = Applied { position, before, period, entries: None };
        if let Some(kept) = read.keep_after.and_then(|index| log.id_at(index)) {
            self.transfers.archived = Some((kept, self.now));
        }
        match read.after.filter(|after| (log.base().index..position.applied.index).contains(after))
        {
            Some(after) => {
                let bytes_max = read.bytes_max.min(BATCH_BYTES_MAX) as usize;
                self.read_log(
                    after,
                    bytes_max,
                    ReadPurpose::Applied { call, after, answer: Box::new(answer) },
                );
            }
            None => self.answer_applied(call, Ok(answer)),
        }
    }

    pub(super) fn answer_applied(&mut self, call: CallId, answer: Result<Applied, TransferError>) {
        self.answer(call, Response::Bulk(BulkResponse::Applied(answer)));
    }
}

//! Fuzzes the whole directory of a log.
//!
//! A log that fails to open must be left unchanged. A log that opens must be writable, and must either be readable or
//! report which entry is damaged. Reopening it must give the same contents, even after a power failure.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use quorate_faulty_disk::{TornDisk, TornFiles};
use quorate_fuzz::directory;
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::epoch_index::EpochIndex;
use quorate_node::log::error::OpenError;
use quorate_node::log::{LogOp, Meta, ReadError, Retention};
use quorate_protocol::entry::{Entry, decode_batch};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{DiskId, Epoch, NodeId};
use quorate_protocol::seeded::SeededRng;

const OPTIONS: DiskOptions =
    DiskOptions { segment_bytes: 8192, ..DiskOptions::new(DiskId(directory::DISK_ID)) };

/// The state that must be unchanged when a log is reopened.
type Summary = (Meta, EpochIndex);

fn summary(log: &DiskLog<TornFiles>) -> Summary {
    (*log.meta(), log.epochs().clone())
}

/// Checks the invariants of the metadata.
fn check_meta(log: &DiskLog<TornFiles>) {
    let base = log.epochs().base();
    let applied = log.meta().durable_applied;
    let last = log.epochs().last();
    assert!(base <= applied && applied <= last, "{base} <= {applied} <= {last}");
    assert!(applied.index <= last.index);
}

/// Reads all entries.
fn check_entries(log: &DiskLog<TornFiles>) {
    for bytes_max in [1, usize::MAX] {
        match log.read(log.epochs().base().index, bytes_max) {
            Ok(batch) => match decode_batch(log.epochs().base(), &batch) {
                Ok(frames) if bytes_max > 1 => {
                    let last = frames.last().map(|frame| frame.entry.id);
                    assert_eq!(last.unwrap_or(log.epochs().base()), log.epochs().last());
                }
                // The log only checks checksums and entry ids, so an entry may still be invalid.
                Ok(_) => {}
                Err(error) => assert!(error.to_string().contains("is damaged"), "{error}"),
            },
            Err(ReadError::Damaged { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
}

/// Appends an entry, and reads it back.
fn write(log: &mut DiskLog<TornFiles>) {
    let last = log.epochs().last();
    let promised = log.meta().promised.epoch.0;
    let Some(index) = last.index.0.checked_add(1) else { return };
    let Some(epoch) = promised.max(last.epoch.0).checked_add(1) else { return };
    let entry_id = EntryId::new(epoch, index);
    let mut batch = BytesMut::new();
    Entry::barrier(entry_id).encode(&mut batch);
    let batch: Bytes = batch.freeze();
    let promise = Promise { epoch: Epoch(epoch), coordinator: NodeId(1) };
    let append = LogOp::Append { prev: last, batch: batch.clone(), last: entry_id };
    match log.write(&[LogOp::Promise(promise), append, LogOp::Mark(true)]) {
        Ok(()) => assert_eq!(log.read(last.index, usize::MAX).expect("just written"), batch),
        // A write is allowed to fail only if a forged file has used up the sequence numbers for groups or segments.
        Err(error) => assert!(error.to_string().contains("run out of sequence numbers"), "{error}"),
    }
}

/// Reopens a log that opened successfully before. Also returns the number of torn bytes.
fn open(disk: &TornDisk, before: &Summary) -> (DiskLog<TornFiles>, u64) {
    let (log, report) = DiskLog::open(disk.files(), OPTIONS).expect("it opened before");
    assert_eq!(report.rot, None, "the first open has repaired all damage");
    assert!(report.set_aside.is_empty(), "the first open has set all unusable files aside");
    assert_eq!(summary(&log), *before);
    check_meta(&log);
    (log, report.torn_bytes)
}

fuzz_target!(|data: &[u8]| {
    let Some(disk) = directory::decode(data) else { return };
    let before = disk.contents();
    let (log, report) = match DiskLog::open(disk.files(), OPTIONS) {
        Ok(opened) => opened,
        Err(OpenError::Io { source, .. }) => {
            assert!(source.to_string().contains("run out of sequence numbers"), "{source}");
            return;
        }
        Err(_) => {
            assert_eq!(disk.contents(), before, "a log that cannot be opened stays unchanged");
            return;
        }
    };
    assert!(report.rot.is_none() || log.meta().lost_data, "a loss marks the node");
    check_meta(&log);
    check_entries(&log);
    let first = summary(&log);
    drop(log);
    let (mut log, torn_bytes) = open(&disk, &first);
    assert_eq!(torn_bytes, 0, "the first open has removed torn bytes");

    write(&mut log);
    let keep = Retention { tail_bytes: 0, bytes_max: u64::MAX };
    if log.shorten(log.meta().durable_applied.index, keep).is_err() {
        return;
    }
    let second = summary(&log);
    drop(log);
    disk.crash(&mut SeededRng::new(before.len() as u64));
    // Ignore the torn bytes here: old data after the write may look like the header of a torn group.
    open(&disk, &second);
});

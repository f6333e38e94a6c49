//! Tests forged log directories with correct checksums, like those that `testing/fuzz/` finds. Each case used to make
//! the log panic, or open with invalid contents.

use quorate_faulty_disk::TornDisk;
use quorate_node::log::disk::DiskLog;
use quorate_node::log::{LogOp, Meta};
use quorate_protocol::entry_id::EntryId;
use xxhash_rust::xxh3::xxh3_64;

use super::errors::{refused, seal_header};
use super::model::{DISK_ID, OPTIONS, open};

const FIRST: &str = "log-000000000001.seg";

/// The first segment of a log: a header of these values, and one group.
fn segment(sequence: u64, meta: Meta, last: EntryId, group: &[u8]) -> Vec<u8> {
    let mut file = [&b"QUORLOG\0"[..], &4u32.to_le_bytes(), &[0; 8]].concat();
    let numbers = (1u64, 0u64, 8192u64, sequence);
    file.extend(postcard::to_vec(&(DISK_ID, numbers, meta, last)).unwrap());
    file[12] = u8::try_from(file.len() - 20).unwrap();
    seal_header(&mut file);
    file.resize(4096, 0);
    file.extend_from_slice(group);
    file.resize(8192, 0);
    file
}

/// A group of the first segment.
fn group(sequence: u64, items: &[u8], batches: &[u8]) -> Vec<u8> {
    let name = [&DISK_ID.0.to_le_bytes()[..], &1u64.to_le_bytes()].concat();
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap().to_le_bytes();
    let mut group = b"QGRP\0\0\0\0".to_vec();
    group.extend_from_slice(&xxh3_64(&name).to_le_bytes());
    group.extend_from_slice(&sequence.to_le_bytes());
    group.extend_from_slice(&length(items));
    group.extend_from_slice(&length(batches));
    group.extend_from_slice(items);
    group.extend_from_slice(batches);
    let sum = crc32c::crc32c(&group[8..]);
    group[4..8].copy_from_slice(&sum.to_le_bytes());
    group
}

/// The item of an append, and its batch.
fn append(prev: EntryId, last: EntryId, batch: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let bytes = u32::try_from(batch.len()).unwrap();
    (postcard::to_vec(&(1u8, prev, last, bytes)).unwrap(), batch.to_vec())
}

/// Checks that this segment is refused because it breaks this rule.
fn breaks(segment: &[u8], rule: &str) {
    let disk = TornDisk::default();
    disk.put(FIRST, segment);
    refused(&disk, DISK_ID, rule);
}

#[test]
fn more_is_applied_than_the_log_has() {
    let last = EntryId::new(2, 5);
    for applied in [EntryId::new(8, 2), EntryId::new(2, 6), EntryId::new(1, 9)] {
        let meta = Meta { durable_applied: applied, ..Meta::default() };
        breaks(
            &segment(1, meta, last, &[]),
            "an applied entry must not be beyond the end of the log",
        );
    }
}

#[test]
fn an_append_of_more_entries_than_bytes() {
    for last in [EntryId::new(0, 2), EntryId::new(0, 1 << 40), EntryId::new(0, u64::MAX)] {
        let (items, batch) = append(EntryId::ZERO, last, &[0; 8]);
        let segment = segment(1, Meta::default(), EntryId::ZERO, &group(1, &items, &batch));
        breaks(&segment, "an append must specify its last entry");
    }
}

#[test]
fn an_entry_after_the_highest_index() {
    let prev = EntryId::new(1, u64::MAX);
    let body = postcard::to_vec(&EntryId::new(2, 0)).unwrap();
    let batch = [&u32::try_from(body.len()).unwrap().to_le_bytes()[..], &[0; 4], &body].concat();
    let (items, batch) = append(prev, EntryId::new(2, 0), &batch);
    let segment = segment(1, Meta::default(), prev, &group(1, &items, &batch));
    breaks(&segment, "entries must be consecutive");
}

#[test]
fn the_highest_sequence_number() {
    let mark = group(u64::MAX, &[4, 1], &[]);
    let last = segment(u64::MAX, Meta::default(), EntryId::ZERO, &mark);
    breaks(&last, "sequence numbers must not wrap");
    // A log that has not used the last sequence number yet opens, but refuses to use that number.
    let disk = TornDisk::default();
    disk.put(FIRST, &segment(u64::MAX, Meta::default(), EntryId::ZERO, &[]));
    let (mut log, _) = open(&disk);
    let error = log.write(&[LogOp::Mark(true)]).unwrap_err();
    assert!(error.to_string().contains("run out of sequence numbers"), "{error}");
}

#[test]
fn the_highest_file_number() {
    for (kind, why) in
        [("new", "run out of sequence numbers"), ("spare", "is missing"), ("lost", "is missing")]
    {
        let disk = TornDisk::default();
        disk.put(&format!("{kind}-{}.seg", u64::MAX), &[0; 8192]);
        let error = DiskLog::open(disk.files(), OPTIONS).unwrap_err();
        assert!(error.to_string().contains(why), "{kind}: {error}");
    }
}

#[test]
fn a_file_shorter_than_a_header() {
    let mut file = segment(1, Meta::default(), EntryId::ZERO, &[]);
    assert_eq!(file[25..27], [0x80, 0x40], "its length, 8192");
    file[26] = 1;
    seal_header(&mut file);
    breaks(&file[..128], "a segment must have a complete header");
}

#[test]
fn a_byte_too_many_in_a_header() {
    let mut file = segment(1, Meta::default(), EntryId::ZERO, &[]);
    file[12] += 1;
    seal_header(&mut file);
    let disk = TornDisk::default();
    disk.put(FIRST, &file);
    let (_, report) = open(&disk);
    assert!(report.rot.is_some());
}

//! The log on the real file system.

use std::fs;
use std::path::Path;

use bytes::BytesMut;
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::files::RealFiles;
use quorate_node::log::{LogOp, Retention};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::settings::LOG_BYTES_MAX_MIN;

use super::model::{DISK_ID, Model, NO_TAIL, entry, plain_writes};

const OPTIONS: DiskOptions = DiskOptions { segment_bytes: 64 << 10, ..DiskOptions::new(DISK_ID) };

fn open(path: &Path) -> DiskLog<RealFiles> {
    let (log, report) = DiskLog::open(RealFiles::create(path).unwrap(), OPTIONS).unwrap();
    assert_eq!((report.rot, report.torn_bytes), (None, 0));
    log
}

fn names(path: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(path)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[test]
fn a_log_is_found_again_and_reuses_its_files() {
    let place = tempfile::tempdir().unwrap();
    let path = place.path().join("log");
    let mut log = open(&path);
    let mut model = Model::default();
    for (nth, ops) in plain_writes(300, 3000).into_iter().enumerate() {
        log.write(&ops.iter().map(|op| op.on(&mut model)).collect::<Vec<_>>()).unwrap();
        if nth % 30 == 29 {
            model.dropped = model.drop_at(0);
            log.shorten(model.dropped, NO_TAIL).unwrap();
        }
        if nth % 100 == 50 {
            drop(log);
            log = open(&path);
            model.check(&log);
        }
    }
    model.check_reads(&log, 10_000);
    let names = names(&path);
    let spares = names.iter().filter(|name| name.starts_with("spare-")).count();
    // Each new segment reuses a spare. Otherwise there would be more than ten spares.
    assert!((1..=3).contains(&spares), "{names:?}");
    let segments = names.len() - spares;
    assert!(segments < 6, "{names:?}");
    assert_eq!(log.bytes(), segments as u64 * OPTIONS.segment_bytes);
    for name in &names {
        assert_eq!(fs::metadata(path.join(name)).unwrap().len(), OPTIONS.segment_bytes);
    }
}

/// Writes two entries after `prev` as one group, and durably records both as applied. Returns the second entry.
fn write_two(log: &mut DiskLog<RealFiles>, prev: EntryId, entry_bytes: usize) -> EntryId {
    let mut last = prev;
    let mut batch = BytesMut::new();
    for _ in 0..2 {
        last = EntryId::new(1, last.index.0 + 1);
        entry(last, entry_bytes).encode(&mut batch);
    }
    let append = LogOp::Append { prev, batch: batch.freeze(), last };
    log.write(&[append, LogOp::DurableApplied(last)]).unwrap();
    last
}

/// Dropping a segment requires a sync, so one call must not drop too many segments.
#[test]
fn much_is_dropped_in_parts_unless_the_log_is_full() {
    const SEGMENT: u64 = 16 << 20;
    for (bytes_max, steps) in [(u64::MAX, vec![5, 2, 1]), (2 * SEGMENT, vec![2])] {
        let place = tempfile::tempdir().unwrap();
        let files = RealFiles::create(place.path()).unwrap();
        let (mut log, _) = DiskLog::open(files, DiskOptions::new(DISK_ID)).unwrap();
        let mut last = EntryId::ZERO;
        for _ in 0..8 {
            last = write_two(&mut log, last, 7 << 20);
        }
        assert_eq!(log.bytes(), 8 * SEGMENT);
        for segments in steps {
            log.shorten(last.index, Retention { tail_bytes: 1, bytes_max }).unwrap();
            assert_eq!(log.bytes(), segments * SEGMENT);
        }
    }
}

/// Writes wait while a log is over its limit, so it must be possible to shorten the log below the limit.
#[test]
fn a_log_has_room_at_the_smallest_bound_whatever_is_written() {
    let place = tempfile::tempdir().unwrap();
    let files = RealFiles::create(place.path()).unwrap();
    let (mut log, _) = DiskLog::open(files, DiskOptions::new(DISK_ID)).unwrap();
    let mut last = EntryId::ZERO;
    for (tail_bytes, rounds) in [(1 << 20, 2), (LOG_BYTES_MAX_MIN / 2, 4)] {
        for nth in 0..2 * rounds {
            // Alternate a small group with the largest possible one, so that each gets its own segment.
            let entry_bytes = if nth % 2 == 0 { 5_000 } else { 15 << 20 };
            last = write_two(&mut log, last, entry_bytes);
            let keep = Retention { tail_bytes, bytes_max: LOG_BYTES_MAX_MIN };
            log.shorten(last.index, keep).unwrap();
            assert!(log.bytes() <= keep.bytes_max, "{} bytes, after write {nth}", log.bytes());
            assert_eq!(log.epochs().last(), last);
        }
    }
}

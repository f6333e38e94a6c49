//! If a log cannot be opened, the error says why, and nothing on disk changes.

use quorate_faulty_disk::TornDisk;
use quorate_node::log::LogOp;
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::error::OpenError;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, Index};

use super::damage::Closed;
use super::model::{DISK_ID, NO_TAIL, OPTIONS, Op, open, plain_writes};

/// A closed log of five segments.
fn closed(value_bytes: u16) -> Closed {
    Closed::after(&plain_writes(18, value_bytes), false)
}

fn name(number: u64) -> String {
    format!("log-{number:012}.seg")
}

/// Checks that a directory is refused for this reason, and that nothing in it changes.
pub(crate) fn refused(disk: &TornDisk, disk_id: DiskId, why: &str) {
    let before = disk.contents();
    let error = DiskLog::open(disk.files(), DiskOptions { disk_id, ..OPTIONS }).unwrap_err();
    assert!(matches!(&error, OpenError::Foreign(text) if text.contains(why)), "{error}");
    assert_eq!(disk.contents(), before, "nothing is changed");
}

#[test]
fn foreign_files_are_refused() {
    let closed = closed(900);
    refused(&closed.disk(), DiskId(5), "log-000000000001.seg belongs to disk");

    let disk = closed.disk();
    assert!(disk.remove(&name(3)));
    refused(&disk, DISK_ID, "log-000000000003.seg is missing");

    let disk = TornDisk::default();
    disk.put("spare-000000000004.seg", &[0; 8192]);
    refused(&disk, DISK_ID, "log-000000000005.seg is missing");

    let mut second = closed.contents[&name(2)].clone();
    let disk = closed.disk();
    assert!(disk.remove(&name(2)));
    disk.put(&name(9), &second);
    refused(&disk, DISK_ID, "log-000000000009.seg was originally named log-000000000002.seg");

    second[8] = 99;
    seal_header(&mut second);
    let disk = closed.disk();
    disk.put(&name(2), &second);
    refused(&disk, DISK_ID, "log-000000000002.seg has log format 99");
}

#[test]
fn a_file_of_another_log_is_noticed() {
    let disk = closed(900).disk();
    disk.put(&name(2), &closed(500).contents[&name(2)]);
    // The log may fail to open or report corruption, but it must detect the problem.
    match DiskLog::open(disk.files(), OPTIONS) {
        Ok((_, report)) => assert!(report.rot.is_some()),
        Err(error) => assert!(error.to_string().contains("has invalid contents"), "{error}"),
    }
}

#[test]
fn files_of_others_are_left_alone() {
    let disk = closed(900).disk();
    disk.put("notes.txt", b"mine");
    disk.put("log-7.seg", b"mine");
    let (log, report) = open(&disk);
    assert_eq!(report.rot, None);
    assert_eq!(log.epochs().last().index, Index(36));
    assert_eq!(disk.contents()["notes.txt"], b"mine");
    assert_eq!(disk.contents()["log-7.seg"], b"mine");
}

#[test]
fn another_segment_length_is_taken_up() {
    let closed = closed(900);
    let disk = closed.disk();
    let mut model = closed.end().clone();
    let longer = DiskOptions { segment_bytes: 16_384, ..OPTIONS };
    for options in [longer, OPTIONS, longer] {
        let (mut log, _) = DiskLog::open(disk.files(), options).unwrap();
        for _ in 0..20 {
            let ops = [Op::Append { cut: 0, entries: vec![(false, 900)] }, Op::Applied { back: 0 }];
            log.write(&ops.map(|op| op.on(&mut model))).unwrap();
            model.dropped = model.drop_at(0);
            log.shorten(model.dropped, NO_TAIL).unwrap();
        }
        model.check(&log);
    }
}

#[test]
#[should_panic(expected = "beyond the end of the log")]
fn a_write_that_breaks_a_rule_panics() {
    let (mut log, _) = open(&TornDisk::default());
    let _ = log.write(&[LogOp::DurableApplied(EntryId::new(1, 1))]);
}

/// Corrects the checksum of a segment's header.
pub(crate) fn seal_header(file: &mut [u8]) {
    let body = 20 + usize::from(file[12]);
    let sum = crc32c::crc32c_append(crc32c::crc32c(&file[8..16]), &file[20..body]);
    file[16..20].copy_from_slice(&sum.to_le_bytes());
}

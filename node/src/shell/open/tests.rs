//! Tests startup with files that are intact, missing, corrupt or from another disk.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::BytesMut;
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, Index, NodeId};
use quorate_store::Store;

use super::super::directory::DataDirectory;
use super::{OpenFailed, Opened, open};
use crate::checkpoint::Writer;
use crate::log::disk::{DiskLog, DiskOptions, SEGMENT_BYTES_MIN};
use crate::log::files::RealFiles;
use crate::log::{LogOp, Retention};
use crate::shell::directory::NODE;

const DISK_ID: DiskId = DiskId(7);
const ENTRIES: u64 = 40;
/// The last entry in the checkpoint. Later ones are only in the log.
const APPLIED: u64 = 30;

fn entry_id(index: u64) -> EntryId {
    EntryId::new(1, index)
}

fn entry(index: u64) -> Entry {
    let put = Txn::put(format!("key-{index:03}"), vec![b'v'; 200]);
    Entry::of(entry_id(index), Command::Txn(put))
}

fn open_log(dir: &Path) -> DiskLog<RealFiles> {
    let files = RealFiles::create(&dir.join("log")).unwrap();
    let options = DiskOptions { segment_bytes: SEGMENT_BYTES_MIN, ..DiskOptions::new(DISK_ID) };
    DiskLog::open(files, options).unwrap().0
}

/// Writes a checkpoint of all entries up to this one.
fn save(dir: &Path, disk_id: DiskId, through: u64) {
    let mut state = Store::new();
    for entry in (1..=through).map(entry) {
        state.apply(entry).unwrap();
    }
    let snapshot = state.snapshot().unwrap();
    let mut writer = Writer::begin(dir, disk_id).unwrap();
    while let Some(part) = state.part(snapshot, 1_000) {
        writer.write_part(&part).unwrap();
    }
    writer.end().unwrap();
}

/// The directory of a node that has run: several segments, one checkpoint.
fn node() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path();
    let mut directory = DataDirectory::open(NODE, dir, DISK_ID).unwrap();
    directory.identify(ClusterId(9), NodeId(3)).unwrap();
    let mut log = open_log(dir);
    let coordinator = NodeId(1);
    log.write(&[LogOp::Promise(Promise { epoch: Epoch(1), coordinator })]).unwrap();
    for index in 1..=ENTRIES {
        let mut batch = BytesMut::new();
        entry(index).encode(&mut batch);
        let prev = if index == 1 { EntryId::ZERO } else { entry_id(index - 1) };
        let last = entry_id(index);
        log.write(&[LogOp::Append { prev, batch: batch.freeze(), last }]).unwrap();
    }
    save(dir, DISK_ID, APPLIED);
    log.write(&[LogOp::DurableApplied(entry_id(APPLIED))]).unwrap();
    root
}

/// Returns every file and directory below `dir`, with its contents and modification time.
fn tree(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, std::time::SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let changed = path.metadata().unwrap().modified().unwrap();
        if path.is_dir() {
            found.extend(tree(&path));
            found.insert(path, (Vec::new(), changed));
        } else {
            found.insert(path.clone(), (fs::read(&path).unwrap(), changed));
        }
    }
    found
}

/// Starts as a node would.
fn try_start(dir: &Path) -> Result<Opened, OpenFailed> {
    let directory = DataDirectory::open(NODE, dir, DiskId(99)).unwrap();
    open(directory, SEGMENT_BYTES_MIN)
}

fn start(dir: &Path) -> Opened {
    try_start(dir).unwrap()
}

#[test]
fn everything_is_found_as_it_was() {
    let root = node();
    let Opened { found, state, .. } = start(root.path());
    assert_eq!(found.log.epochs.last(), entry_id(ENTRIES));
    assert_eq!((found.applied, state.applied()), (entry_id(APPLIED), entry_id(APPLIED)));
    assert_eq!((found.log.meta.durable_applied, state.keys()), (entry_id(APPLIED), 30));
    assert!(!found.log.meta.lost_data && !found.needs_snapshot);
}

#[test]
fn without_a_checkpoint_the_log_or_a_peer_has_everything() {
    let root = node();
    fs::remove_file(root.path().join("checkpoint")).unwrap();
    let Opened { found, state, .. } = start(root.path());
    assert!(!found.log.meta.lost_data && !found.needs_snapshot);
    assert_eq!((found.applied.index.0, state.keys()), (0, 0));

    let root = node();
    let keep = Retention { tail_bytes: 0, bytes_max: u64::MAX };
    open_log(root.path()).shorten(Index(APPLIED), keep).unwrap();
    fs::remove_file(root.path().join("checkpoint")).unwrap();
    assert!(start(root.path()).found.needs_snapshot);
}

#[test]
fn a_damaged_checkpoint_is_set_aside() {
    let root = node();
    let file = root.path().join("checkpoint");
    let mut bytes = fs::read(&file).unwrap();
    bytes[500] ^= 1;
    fs::write(&file, &bytes).unwrap();
    assert_eq!(start(root.path()).state.keys(), 0);
    assert_eq!(fs::read(root.path().join("checkpoint.damaged-1")).unwrap(), bytes);
}

#[test]
fn a_log_that_is_gone_marks_the_node() {
    for whole in [true, false] {
        let root = node();
        let log = root.path().join("log");
        fs::remove_dir_all(&log).unwrap();
        if !whole {
            fs::create_dir(&log).unwrap();
        }
        for _ in 0..2 {
            let Opened { found, .. } = start(root.path());
            assert!(found.log.meta.lost_data);
            assert_eq!(found.log.epochs.last(), entry_id(APPLIED), "what the state has is applied");
        }
    }
}

#[test]
fn a_log_that_was_never_begun_is_no_loss() {
    let root = tempfile::tempdir().unwrap();
    drop(DataDirectory::open(NODE, root.path(), DISK_ID).unwrap());
    for _ in 0..2 {
        assert!(!start(root.path()).found.log.meta.lost_data, "nobody was promised anything");
    }
}

#[test]
fn a_checkpoint_of_another_disk_keeps_everything_as_it_is() {
    let root = node();
    save(root.path(), DiskId(8), APPLIED);
    // A successful start would remove this file.
    fs::write(root.path().join("log/new-000000000099.seg"), "unfinished").unwrap();
    let before = tree(root.path());
    let error = try_start(root.path()).err().unwrap();
    assert!(error.to_string().contains("belongs to disk"), "{error}");
    assert!(tree(root.path()) == before);
}

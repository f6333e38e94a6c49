//! Falsifies the data of a stopped node. Running processes offer no RPC for this.
//!
//! A node's checksums would detect a flipped bit. We therefore replay its log with a different value and save the
//! result as its checkpoint. All checksums are then valid, and only a comparison with other nodes can detect the false
//! value.

use std::error::Error;
use std::path::Path;

use quorate_node::checkpoint::{self, Writer};
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::files::RealFiles;
use quorate_node::shell::identity;
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry::decode_frames;
use quorate_protocol::record::Key;

/// The chunk size for reading the log and writing the state.
const PIECE_BYTES: usize = 1 << 20;

/// Gives the node in `dir` a checkpoint in which every write of `key` has written `value`.
pub(super) fn falsify(dir: &Path, key: &str, value: &str) -> Result<(), Box<dyn Error>> {
    let (disk_id, _) = identity::parse(&std::fs::read_to_string(dir.join("node"))?)?;
    let (log, _) = DiskLog::open(RealFiles::create(&dir.join("log"))?, DiskOptions::new(disk_id))?;
    let mut state = checkpoint::load(dir, disk_id)?.unwrap_or_default();
    let mut is_falsified = false;
    while state.applied() < log.epochs().last() {
        for frame in decode_frames(&log.read(state.applied().index, PIECE_BYTES)?) {
            let mut entry = frame?.entry;
            if entry.command.first_key() == Some(Key::from(key)) {
                entry.command = Command::Txn(Txn::put(key, value));
                is_falsified = true;
            }
            let mut result = state.apply(entry);
            while result.is_none() {
                result = state.apply_more();
            }
        }
    }
    if !is_falsified {
        return Err(format!("its log has no write of {key}").into());
    }
    let snapshot = state.snapshot().expect("every entry was applied to its end");
    let mut writer = Writer::begin(dir, disk_id)?;
    while let Some(part) = state.part(snapshot, PIECE_BYTES) {
        writer.write_part(&part)?;
    }
    writer.end()?;
    Ok(())
}

//! Checkpoints: snapshots of the state as of one entry, each stored in a single file.
//!
//! ```text
//! DIR/checkpoint            the newest checkpoint
//! DIR/checkpoint.next       a checkpoint that is being written; never read
//! DIR/checkpoint.damaged-N  an unusable checkpoint, set aside for the operator; safe to delete
//!
//! magic 8 bytes "quorckp2" | disk id u128 LE | crc32c of both u32 LE | the parts of a snapshot
//! ```
//!
//! The `store` crate defines the parts. Each part has a checksum, and the last part marks the end. A new checkpoint
//! replaces the old one once it is complete and synced. The file is synced incrementally, because one long sync would
//! delay the log's syncs. For the same reason, the old checkpoint is freed incrementally.

use std::fs::{self, File};
use std::io::{self, Read, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorate_protocol::command::Command;
use quorate_protocol::entry::decode_batch;
use quorate_protocol::ids::DiskId;
use quorate_protocol::since::MOVE_BY_BACKUP;
use quorate_store::{BadSnapshot, Loading, Part, Store};

use crate::core::recover::reconcile;
use crate::core::replica::Recovered;
use crate::log::LogState;
use crate::log::disk::{DiskLog, DiskOptions};
use crate::log::error::OpenError;
use crate::log::files::Files;
use crate::log::recover::{check_disk, io_error};

pub(crate) const NAME: &str = "checkpoint";
const MAGIC: &[u8; 8] = b"quorckp2";
const MAGIC_OF_1X: &[u8; 8] = b"quorckp1";
const HEADER_BYTES: usize = 28;

/// The number of bytes that are written between two syncs.
const SYNC_BYTES: usize = 1 << 20;
/// The number of bytes of a replaced checkpoint that are freed at a time.
const FREE_BYTES: u64 = 4 << 20;
/// The number of bytes that are read at a time.
const READ_BYTES: usize = 1 << 20;

/// Loads the state from the newest checkpoint. Returns `None` if there is no checkpoint.
pub fn load(dir: &Path, disk_id: DiskId) -> Result<Option<Store>, OpenError> {
    load_file(&dir.join(NAME), Some(disk_id))
}

/// Fails if the newest checkpoint belongs to another disk, or cannot be opened. Damage is left for [`load`] to report.
pub fn check_owner(dir: &Path, disk_id: DiskId) -> Result<(), OpenError> {
    match open_file(&dir.join(NAME), Some(disk_id)) {
        Ok(_) | Err(OpenError::Damaged(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Opens a checkpoint file, and reads and checks its header.
fn open_file(path: &Path, disk_id: Option<DiskId>) -> Result<Option<File>, OpenError> {
    let name = path.display().to_string();
    let failed = |source| io_error(&name, source);
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    check_header(&name, &mut &file, disk_id)?;
    Ok(Some(file))
}

fn check_header(
    name: &str,
    from: &mut impl Read,
    disk_id: Option<DiskId>,
) -> Result<(), OpenError> {
    let failed = |source| io_error(name, source);
    let damaged = |why: &str| OpenError::Damaged(format!("{name} is damaged: {why}"));
    let mut head = Vec::new();
    from.take(HEADER_BYTES as u64).read_to_end(&mut head).map_err(failed)?;
    let head = head.first_chunk().ok_or_else(|| damaged("it is truncated"))?;
    if owner(head, MAGIC_OF_1X).is_some() {
        let why =
            format!("{name} belongs to an old release of Quorate, and this one cannot use it");
        return Err(OpenError::Foreign(format!("{why}; {MOVE_BY_BACKUP}")));
    }
    let found = owner(head, MAGIC).ok_or_else(|| damaged("its header is damaged"))?;
    check_disk(name, found, disk_id.unwrap_or(found))
}

/// Loads a checkpoint file. Returns `None` if the file does not exist. If `disk_id` is given, the checkpoint must
/// belong to that disk.
pub fn load_file(path: &Path, disk_id: Option<DiskId>) -> Result<Option<Store>, OpenError> {
    let Some(file) = open_file(path, disk_id)? else { return Ok(None) };
    load_parts(&path.display().to_string(), file).map(Some)
}

/// Loads a checkpoint that is read from elsewhere.
pub fn load_from(mut from: impl Read, disk_id: DiskId) -> Result<Store, OpenError> {
    check_header(NAME, &mut from, Some(disk_id))?;
    load_parts(NAME, from)
}

/// Loads the parts of a snapshot. `name` is for messages.
pub fn load_parts(name: &str, mut from: impl Read) -> Result<Store, OpenError> {
    let failed = |source| io_error(name, source);
    let damaged = |why: BadSnapshot| OpenError::Damaged(format!("{name} is damaged: {why}"));
    let mut loading = Loading::default();
    let mut part = Vec::with_capacity(READ_BYTES);
    while (&mut from).take(READ_BYTES as u64).read_to_end(&mut part).map_err(failed)? > 0 {
        loading.take(&part).map_err(damaged)?;
        part.clear();
    }
    loading.finish().map_err(damaged)
}

/// Renames the newest checkpoint, so that it is never used again. Returns its new path, if there was one.
pub fn set_aside(dir: &Path) -> io::Result<Option<PathBuf>> {
    let path = dir.join(NAME);
    if !path.exists() {
        return Ok(None);
    }
    let aside = (1..).map(|number| dir.join(format!("{NAME}.damaged-{number}")));
    let aside = aside.into_iter().find(|path| !path.exists()).expect("there is a free number");
    fs::rename(&path, &aside)?;
    quorate_disk::sync(dir)?;
    Ok(Some(aside))
}

/// Reconciles the log with the state from the newest checkpoint, and returns the data that the node starts with.
pub fn reconcile_log(log: &mut DiskLog<impl Files>, state: &Store) -> io::Result<Recovered> {
    let applied = state.applied();
    let ops = reconcile(log.meta(), log.epochs(), applied);
    let needs_snapshot = ops.is_none();
    if let Some(ops) = ops.filter(|ops| !ops.is_empty()) {
        tracing::debug!(?ops, "the log was adjusted to the checkpoint");
        log.write(&ops)?;
    }
    let log = LogState { meta: *log.meta(), epochs: log.epochs().clone() };
    Ok(Recovered { log, applied, needs_snapshot })
}

/// Applies all entries of a node's log that follow the state of its checkpoint, whether or not they are committed. Changes
/// no file. Returns whether the log is intact, and continues the checkpoint.
pub fn replay(
    store: &mut Store,
    files: impl Files,
    disk_id: DiskId,
    supported_version: u32,
) -> Result<bool, String> {
    let options = DiskOptions { begun: true, ..DiskOptions::new(disk_id) };
    let log = DiskLog::inspect(files, options).map_err(|error| error.to_string())?;
    let is_intact = !log.meta().lost_data && store.applied().index >= log.epochs().base().index;
    while log.epochs().holds(store.applied()) && store.applied() < log.epochs().last() {
        let batch = log.read(store.applied().index, READ_BYTES).map_err(|it| it.to_string())?;
        for frame in decode_batch(store.applied(), &batch).map_err(|it| it.to_string())? {
            if let Command::RaiseVersion { to } = frame.entry.command {
                check_version(to, supported_version)?;
            }
            store.replay(frame.entry);
        }
    }
    Ok(is_intact)
}

/// Checks that a state with this state machine version can be used.
///
/// # Errors
/// Fails with a sentence for the operator if `version` is not supported.
pub fn check_version(version: u32, supported: u32) -> Result<(), String> {
    match version <= supported {
        true => Ok(()),
        false => Err("a newer release has written the data; use that release".to_owned()),
    }
}

fn header(magic: &[u8; 8], disk_id: DiskId) -> [u8; HEADER_BYTES] {
    let mut head = [0; HEADER_BYTES];
    head[..8].copy_from_slice(magic);
    head[8..24].copy_from_slice(&disk_id.0.to_le_bytes());
    let checksum = crc32c::crc32c(&head[..24]);
    head[24..].copy_from_slice(&checksum.to_le_bytes());
    head
}

/// Returns the disk of the checkpoint that starts with these bytes.
#[cfg(feature = "shell")]
pub(crate) fn owner_of(start: &[u8]) -> Option<DiskId> {
    owner(start.first_chunk()?, MAGIC)
}

/// Returns the disk id in a header, or `None` if the header is corrupt.
fn owner(head: &[u8; HEADER_BYTES], magic: &[u8; 8]) -> Option<DiskId> {
    let disk_id = DiskId(u128::from_le_bytes(*head[8..].first_chunk()?));
    (*head == header(magic, disk_id)).then_some(disk_id)
}

/// Writes a checkpoint of the local state or of another node's snapshot. Another node's snapshot is also loaded into
/// memory as it is written.
pub struct Writer {
    dir: PathBuf,
    file: File,
    unsynced: usize,
    copied: Option<Loading>,
}

impl Writer {
    pub fn begin(dir: &Path, disk_id: DiskId) -> io::Result<Self> {
        let mut file = quorate_disk::create(&dir.join(format!("{NAME}.next")))?;
        file.write_all(&header(MAGIC, disk_id))?;
        Ok(Self { dir: dir.to_owned(), file, unsynced: 0, copied: None })
    }

    pub fn write_part(&mut self, part: &Part) -> io::Result<()> {
        let mut bytes = Vec::new();
        part.encode(&mut bytes);
        self.write(&bytes)
    }

    /// Writes parts of another node's state, and loads them.
    pub fn write_copied(&mut self, parts: &[u8]) -> io::Result<()> {
        let copied = self.copied.get_or_insert_default();
        copied.take(parts).map_err(|why: BadSnapshot| io::Error::other(why))?;
        self.write(parts)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.unsynced += bytes.len();
        if self.unsynced >= SYNC_BYTES {
            self.unsynced = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }

    /// Durably installs the file as the newest checkpoint. Returns the loaded state if it came from another node, and
    /// the old checkpoint.
    pub fn end(self) -> io::Result<(Option<Store>, Option<Replaced>)> {
        let store = self.copied.map(Loading::finish).transpose().map_err(io::Error::other)?;
        self.file.sync_all()?;
        let old = File::options().write(true).open(self.dir.join(NAME)).ok();
        fs::rename(self.dir.join(format!("{NAME}.next")), self.dir.join(NAME))?;
        quorate_disk::sync(&self.dir)?;
        Ok((store, old.map(Replaced)))
    }
}

/// A checkpoint file that a newer checkpoint has replaced. Dropping this value frees all of the file's blocks at once.
/// On a file system that is mounted with `discard`, freeing them stalls the log, by about 0.1 s for 250 MiB. Another
/// program that is still reading the file sees it truncated.
pub struct Replaced(File);

impl Replaced {
    /// Truncates the file by one step, and returns it if more remains to be freed. Returns `None` after an error. Does
    /// not truncate a file that still has a hard link.
    pub fn shrink(self) -> Option<Self> {
        let unnamed = self.0.metadata().ok().filter(|it| it.nlink() == 0)?;
        self.0.set_len(unnamed.len().checked_sub(FREE_BYTES)?).ok()?;
        self.0.sync_data().ok()?;
        Some(self)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use quorate_protocol::command::{Command, Txn};
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::EntryId;

    use super::*;

    const MINE: DiskId = DiskId(7);

    fn filled(keys: u64) -> Store {
        let mut store = Store::new();
        for index in 1..=keys {
            let put = Txn::put(format!("k{index}"), vec![7; 100]);
            store.apply(Entry::of(EntryId::new(1, index), Command::Txn(put))).unwrap();
        }
        store
    }

    fn parts(store: &mut Store) -> Vec<Part> {
        let id = store.snapshot().unwrap();
        std::iter::from_fn(|| store.part(id, 1_000)).collect()
    }

    fn save(dir: &Path, store: &mut Store) -> Option<Replaced> {
        let mut writer = Writer::begin(dir, MINE).unwrap();
        parts(store).iter().for_each(|part| writer.write_part(part).unwrap());
        writer.end().unwrap().1
    }

    #[test]
    fn a_replaced_checkpoint_is_freed_in_pieces_unless_it_has_another_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        let link = dir.path().join("link");
        let replace = |old: File| {
            old.set_len(3 * FREE_BYTES + 1).unwrap();
            let mut replaced = save(dir.path(), &mut filled(3)).unwrap();
            let mut pieces = 0;
            while let Some(rest) = replaced.shrink() {
                replaced = rest;
                pieces += 1;
            }
            assert_eq!(load(dir.path(), MINE).unwrap().unwrap().keys(), 3);
            (pieces, old.metadata().unwrap().len())
        };
        assert_eq!(replace(File::create(&path).unwrap()), (3, 1));
        fs::hard_link(&path, &link).unwrap();
        assert_eq!(replace(File::create(&link).unwrap()), (0, 3 * FREE_BYTES + 1));
    }

    #[test]
    fn an_unfinished_checkpoint_keeps_the_old_one() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &mut filled(3));
        let mut writer = Writer::begin(dir.path(), MINE).unwrap();
        writer.write_part(&parts(&mut filled(9))[0]).unwrap();
        drop(writer);
        assert_eq!(load(dir.path(), MINE).unwrap().unwrap().keys(), 3);
    }

    #[test]
    fn a_copy_becomes_a_state_and_a_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = filled(300);
        let mut bytes = Vec::new();
        parts(&mut store).iter().for_each(|part| part.encode(&mut bytes));
        let mut writer = Writer::begin(dir.path(), MINE).unwrap();
        bytes.chunks(999).for_each(|piece| writer.write_copied(piece).unwrap());
        let mut made = writer.end().unwrap().0.unwrap();
        let mut found = load(dir.path(), MINE).unwrap().unwrap();
        assert_eq!(parts(&mut made), parts(&mut store));
        assert_eq!(parts(&mut found), parts(&mut store));
    }

    #[test]
    fn no_cut_and_no_flip_goes_unnoticed() {
        let dir = tempfile::tempdir().unwrap();
        save(dir.path(), &mut filled(20));
        let path = dir.path().join(NAME);
        let good = fs::read(&path).unwrap();
        for at in (0..good.len()).step_by(7) {
            let mut flipped = good.clone();
            flipped[at] ^= 4;
            for bad in [&flipped, &good[..at]] {
                fs::write(&path, bad).unwrap();
                let error = load(dir.path(), MINE).unwrap_err();
                assert!(matches!(error, OpenError::Damaged { .. }), "{at}: {error}");
            }
        }
        assert!(set_aside(dir.path()).unwrap().unwrap().ends_with("checkpoint.damaged-1"));
        assert!(
            load(dir.path(), MINE).unwrap().is_none() && set_aside(dir.path()).unwrap().is_none()
        );
    }
}

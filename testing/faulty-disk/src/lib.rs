//! A simulated disk for the log of a node. It loses and tears writes that were not synced. For tests only.
//!
//! The disk is deterministic: all randomness comes from the seeded generator passed to [`TornDisk::crash`]. The disk
//! loses more data than a real disk does, but it gives two guarantees. Renames reach the disk in order, as on a
//! journaling file system. A torn write changes no byte outside its own range.
//!
//! A [`TornDisk`] is one directory, and outlives the simulated processes that use it. Each process gets its own handle
//! from [`TornDisk::files`], which a crash or a kill invalidates.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_node::log::files::{Files, LogFile};
use quorate_protocol::seeded::SeededRng;

/// A simulated directory. Clones refer to the same directory.
#[derive(Clone, Debug, Default)]
pub struct TornDisk(Arc<Mutex<Disk>>);

/// A process's handle to a [`TornDisk`].
#[derive(Debug)]
pub struct TornFiles {
    disk: TornDisk,
    process: u64,
}

/// An open file of a [`TornDisk`].
#[derive(Debug)]
pub struct TornFile {
    disk: TornDisk,
    process: u64,
    file: u64,
}

#[derive(Debug, Default)]
struct Disk {
    /// The number of the running process. Handles of earlier processes are invalid.
    process: u64,
    faults: Faults,
    syncs: u64,
    files: BTreeMap<u64, Content>,
    names: Names,
    /// The value of `names` before each change since the last sync, oldest first. A crash can restore any of these
    /// values.
    names_before: Vec<Names>,
}

/// Maps file names to file numbers.
type Names = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct Faults {
    /// The number of changes left before the power fails.
    changes_left: Option<u64>,
    /// Whether the power has failed.
    power_failed: bool,
    /// The number of syncs that succeed before one fails.
    syncs_left: Option<u64>,
    /// The maximum total size of all files, in bytes.
    room_bytes: Option<u64>,
}

#[derive(Debug, Default)]
struct Content {
    /// The contents visible to reads.
    seen: Vec<u8>,
    durable: Vec<u8>,
    /// The writes since the last sync, each with its offset.
    unsynced: Vec<(usize, Vec<u8>)>,
}

impl TornDisk {
    /// Returns a handle for a process. Earlier handles stay valid until a crash or a kill.
    #[must_use]
    pub fn files(&self) -> TornFiles {
        TornFiles { disk: self.clone(), process: self.disk().process }
    }

    /// Simulates a power failure and a reboot. Any subset of the unsynced writes and renames may survive. Clears all
    /// injected faults.
    pub fn crash(&self, rng: &mut SeededRng) {
        let mut disk = self.disk();
        disk.end_process();
        let kept = below(rng, disk.names_before.len() + 1);
        if let Some(names) = std::mem::take(&mut disk.names_before).into_iter().nth(kept) {
            disk.names = names;
        }
        let named = disk.names.clone();
        disk.files.retain(|file, _| named.values().any(|it| it == file));
        for content in disk.files.values_mut() {
            content.crash(rng);
        }
    }

    /// Simulates killing the process while the machine keeps running. Unsynced writes are kept, but a later crash can
    /// still lose them. Clears all injected faults.
    pub fn kill(&self) {
        self.disk().end_process();
    }

    /// Schedules a power failure after `changes` more changes to files or names. The next change may be applied
    /// partially, and later calls fail until [`TornDisk::crash`]. To simulate a process that dies at that point while
    /// the machine keeps running, call [`TornDisk::kill`] instead.
    pub fn fail_power_after(&self, changes: u64) {
        self.disk().faults.changes_left = Some(changes);
    }

    /// Whether the power has failed.
    #[must_use]
    pub fn power_has_failed(&self) -> bool {
        self.disk().faults.power_failed
    }

    /// Makes one file sync fail after `syncs` more have succeeded. As on Linux, the data of the failed sync can still
    /// be read, but is never written to disk.
    pub fn fail_sync_after(&self, syncs: u64) {
        self.disk().faults.syncs_left = Some(syncs);
    }

    /// Returns the number of file syncs so far.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.disk().syncs
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_room(&self, bytes: Option<u64>) {
        self.disk().faults.room_bytes = bytes;
    }

    /// Flips bits of a byte, as a failing disk does. Returns `false` if the byte does not exist.
    #[must_use]
    pub fn flip(&self, name: &str, offset: usize, bits: u8) -> bool {
        let mut disk = self.disk();
        let Some(content) = disk.named(name) else { return false };
        for bytes in [&mut content.seen, &mut content.durable] {
            let Some(byte) = bytes.get_mut(offset) else { return false };
            *byte ^= bits;
        }
        true
    }

    /// Adds or replaces a file, durably, as an operator could.
    pub fn put(&self, name: &str, bytes: &[u8]) {
        let mut disk = self.disk();
        let content = Content { seen: bytes.into(), durable: bytes.into(), unsynced: Vec::new() };
        let file = disk.add(content);
        for names in disk.all_names() {
            names.insert(name.to_owned(), file);
        }
    }

    /// Durably removes a file, as an operator could. Returns `false` if the file does not exist.
    #[must_use]
    pub fn remove(&self, name: &str) -> bool {
        let mut disk = self.disk();
        let was_there = disk.names.contains_key(name);
        for names in disk.all_names() {
            names.remove(name);
        }
        was_there
    }

    /// Returns the contents of every file, as visible to reads.
    #[must_use]
    pub fn contents(&self) -> BTreeMap<String, Vec<u8>> {
        let disk = self.disk();
        let seen = |file| disk.files.get(file).map(|content| content.seen.clone());
        let named = disk.names.iter();
        named.map(|(name, file)| (name.clone(), seen(file).unwrap_or_default())).collect()
    }

    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().expect("no call on the disk panics")
    }

    /// Locks the disk for a read-only call by `process`.
    fn reading(&self, process: u64) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.disk();
        if disk.process != process {
            return Err(io::Error::other("the process was killed"));
        }
        if disk.faults.power_failed {
            return Err(io::Error::other("the power has failed"));
        }
        Ok(disk)
    }

    /// Locks the disk for a modifying call by `process`. Also returns whether the power fails during the call.
    fn changing(&self, process: u64) -> io::Result<(MutexGuard<'_, Disk>, bool)> {
        let mut disk = self.reading(process)?;
        let power_failed = match &mut disk.faults.changes_left {
            None => false,
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
        };
        disk.faults.power_failed = power_failed;
        Ok((disk, power_failed))
    }
}

impl Disk {
    fn end_process(&mut self) {
        self.process += 1;
        self.faults = Faults::default();
    }

    fn named(&mut self, name: &str) -> Option<&mut Content> {
        let file = self.names.get(name)?;
        self.files.get_mut(file)
    }

    fn add(&mut self, content: Content) -> u64 {
        let file = self.files.last_key_value().map_or(0, |(file, _)| file + 1);
        self.files.insert(file, content);
        file
    }

    /// Returns the name table for one change. Until the names are synced, a crash may undo the change.
    fn change_names(&mut self) -> &mut Names {
        self.names_before.push(self.names.clone());
        &mut self.names
    }

    /// Returns the current name table, and all earlier ones that a crash may restore.
    fn all_names(&mut self) -> impl Iterator<Item = &mut Names> {
        self.names_before.iter_mut().chain([&mut self.names])
    }

    fn room_left(&self) -> u64 {
        let Some(room) = self.faults.room_bytes else { return u64::MAX };
        let taken = self.names.values().filter_map(|file| self.files.get(file));
        room.saturating_sub(taken.map(|content| content.seen.len() as u64).sum())
    }
}

impl Content {
    fn write(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let end = offset.checked_add(bytes.len());
        let Some(place) = end.and_then(|end| self.seen.get_mut(offset..end)) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "beyond the end of the file"));
        };
        place.copy_from_slice(bytes);
        self.unsynced.push((offset, bytes.to_vec()));
        Ok(())
    }

    fn sync(&mut self) {
        self.durable.resize(self.seen.len(), 0);
        // Do not copy all of `seen`, because data dropped by an earlier failed sync must stay lost.
        for (offset, bytes) in self.unsynced.drain(..) {
            self.durable[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
    }

    fn crash(&mut self, rng: &mut SeededRng) {
        if self.durable.len() < self.seen.len() {
            // The file was never synced, so even its length may be lost.
            match rng.below(2) {
                0 => self.unsynced.clear(),
                _ => self.durable.resize(self.seen.len(), 0),
            }
        }
        for (offset, bytes) in std::mem::take(&mut self.unsynced) {
            let mut keep = |from: usize, to: usize| {
                self.durable[offset + from..offset + to].copy_from_slice(&bytes[from..to]);
            };
            let cut = below(rng, bytes.len() + 1);
            match rng.below(5) {
                0 => {}
                1 => keep(0, bytes.len()),
                2 => keep(0, cut),
                3 => keep(cut, bytes.len()),
                _ => {
                    for block in (0..bytes.len()).step_by(SCATTERED_BYTES) {
                        if rng.below(2) == 0 {
                            keep(block, bytes.len().min(block + SCATTERED_BYTES));
                        }
                    }
                }
            }
        }
        self.seen.clone_from(&self.durable);
    }
}

/// A torn write may keep only some of its blocks. This is the length of a block.
const SCATTERED_BYTES: usize = 16;

fn below(rng: &mut SeededRng, bound: usize) -> usize {
    usize::try_from(rng.below(bound as u64)).expect("below a usize")
}

fn absent(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("there is no {name}"))
}

fn power_failure() -> io::Error {
    io::Error::other("the power fails")
}

impl TornFiles {
    fn handle(&self, file: u64) -> TornFile {
        TornFile { disk: self.disk.clone(), process: self.process, file }
    }

    /// Renames a file, or removes it if `new` is `None`. The operation is atomic, but a power failure can undo it.
    fn rename_as(&self, name: &str, new: Option<&str>) -> io::Result<()> {
        let (mut disk, power_fails) = self.disk.changing(self.process)?;
        let names = disk.change_names();
        let file = names.remove(name).ok_or_else(|| absent(name))?;
        names.extend(new.map(|new| (new.to_owned(), file)));
        if power_fails { Err(power_failure()) } else { Ok(()) }
    }
}

impl Files for TornFiles {
    type File = TornFile;

    fn place(&self) -> String {
        "the simulated disk".to_owned()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.disk.reading(self.process)?.names.keys().cloned().collect())
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<TornFile> {
        let (mut disk, power_fails) = self.disk.changing(self.process)?;
        if disk.names.contains_key(name) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{name} exists")));
        }
        let room = disk.room_left();
        let length = if power_fails { bytes / 2 } else { bytes.min(room) };
        let zeros = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        let content = Content { seen: zeros, durable: Vec::new(), unsynced: Vec::new() };
        let file = disk.add(content);
        disk.change_names().insert(name.to_owned(), file);
        if power_fails {
            return Err(power_failure());
        }
        if bytes > room {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left"));
        }
        Ok(self.handle(file))
    }

    fn open(&self, name: &str) -> io::Result<TornFile> {
        let disk = self.disk.reading(self.process)?;
        let file = disk.names.get(name).ok_or_else(|| absent(name))?;
        Ok(self.handle(*file))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.rename_as(from, Some(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.rename_as(name, None)
    }

    fn sync_names(&self) -> io::Result<()> {
        let (mut disk, power_fails) = self.disk.changing(self.process)?;
        if power_fails {
            return Err(power_failure());
        }
        disk.names_before.clear();
        Ok(())
    }
}

impl LogFile for TornFile {
    fn bytes(&self) -> io::Result<u64> {
        let disk = self.disk.reading(self.process)?;
        let content = disk.files.get(&self.file).ok_or_else(|| absent("that file"))?;
        Ok(content.seen.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let disk = self.disk.reading(self.process)?;
        let content = disk.files.get(&self.file).ok_or_else(|| absent("that file"))?;
        let from = usize::try_from(offset).map_err(io::Error::other)?;
        let place = from.checked_add(buffer.len()).and_then(|end| content.seen.get(from..end));
        buffer.copy_from_slice(place.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let (mut disk, power_fails) = self.disk.changing(self.process)?;
        let content = disk.files.get_mut(&self.file).ok_or_else(|| absent("that file"))?;
        // Write only half of the bytes if the power fails during the write.
        let written = if power_fails { bytes.len() / 2 } else { bytes.len() };
        content.write(usize::try_from(offset).map_err(io::Error::other)?, &bytes[..written])?;
        if power_fails { Err(power_failure()) } else { Ok(()) }
    }

    fn sync(&self) -> io::Result<()> {
        let (mut disk, power_fails) = self.disk.changing(self.process)?;
        if power_fails {
            return Err(power_failure());
        }
        disk.syncs += 1;
        let fails = match &mut disk.faults.syncs_left {
            None => false,
            Some(0) => true,
            Some(left) => {
                *left -= 1;
                false
            }
        };
        let content = disk.files.get_mut(&self.file).ok_or_else(|| absent("that file"))?;
        if fails {
            // After a failed sync, Linux marks the pages as clean. They reach the disk only if they are written again.
            content.unsynced.clear();
            return Err(io::Error::other("the sync failed"));
        }
        content.sync();
        Ok(())
    }
}

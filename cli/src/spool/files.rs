//! The files in a spool's directory.
//!
//! | name | contents |
//! | --- | --- |
//! | `spool` | its id and its key; written once |
//! | `NUMBER.lines` | a segment, named after its first line |
//! | `done` | the mark of the last line that no longer waits |
//! | `refused`, `refused.old` | the newest lines that the cluster refused |
//! | `damaged` | the last bytes that could not be read |

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use quorate_disk::{DirError, Owner};
use serde::{Deserialize, Serialize};

use super::segment::{MARK_BYTES, Mark, Place, records};
use crate::common::exit::Failure;

const OWNER: Owner = Owner { role: "spool", file: "spool", lock: "lock" };
pub(super) const DONE: &str = "done";
pub(super) const REFUSED: &str = "refused";
pub(super) const DAMAGED: &str = "damaged";

/// The version of all these files.
const FORMAT: u32 = 1;

/// At this size, `refused` replaces `refused.old`.
const REFUSED_BYTES_MAX: u64 = 1 << 20;

/// The contents of the file `spool`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Identity {
    format: u32,
    /// Random, in lowercase hexadecimal.
    pub(super) id: String,
    pub(super) key: String,
}

impl Identity {
    pub(super) fn read(dir: &Path) -> Result<Self, Failure> {
        let shown = dir.display();
        let bytes = fs::read(dir.join(OWNER.file)).map_err(|error| {
            Failure::usage(format!("cannot read a spool in {shown}: {error}; check --dir"))
        })?;
        let identity = serde_json::from_slice::<Self>(&bytes).ok();
        identity.filter(|it| it.format == FORMAT).ok_or_else(|| {
            Failure::usage(format!(
                "the spool in {shown} is damaged, or from a newer release; use that release, or another --dir"
            ))
        })
    }
}

/// Locks the directory for as long as the file is open. Makes a new spool if it is empty.
pub(super) fn claim(dir: &Path, key: &str) -> Result<(Identity, File), Failure> {
    let shown = dir.display();
    let lock = quorate_disk::claim(dir, OWNER).map_err(|error| match error {
        DirError::InUse { .. } => Failure::usage(format!(
            "another spool is using {shown}; stop it, or give this one its own --dir"
        )),
        error => Failure::usage(error),
    })?;
    if !dir.join(OWNER.file).exists() {
        let id = getrandom::u64().map_err(Failure::cannot("get a random id"))?;
        let new = Identity { format: FORMAT, id: format!("{id:016x}"), key: key.to_owned() };
        let json = serde_json::to_vec(&new).expect("strings and numbers are JSON");
        quorate_disk::replace(dir, OWNER.file, &json).map_err(disk_failure(dir))?;
    }
    let identity = Identity::read(dir)?;
    if identity.key != key {
        return Err(Failure::usage(format!(
            "{shown} is the spool of {}; give that key, or another --dir for {key}",
            identity.key
        )));
    }
    Ok((identity, lock))
}

pub(super) fn disk_failure(dir: &Path) -> impl FnOnce(io::Error) -> Failure {
    Failure::cannot(format!("use the spool in {}", dir.display()))
}

#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    /// The line before its first one.
    pub(super) before: Mark,
    pub(super) bytes: u64,
}

impl Segment {
    /// Creates an empty segment, durably.
    pub(super) fn create(dir: &Path, before: Mark) -> io::Result<Self> {
        let name = format!("{:020}.lines", before.number + 1);
        quorate_disk::replace(dir, &name, &before.encode())?;
        Ok(Self { path: dir.join(name), before, bytes: MARK_BYTES as u64 })
    }

    /// `None` if its mark is damaged.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut head = Vec::new();
        file.take(MARK_BYTES as u64).read_to_end(&mut head)?;
        Ok(Mark::decode(&head).map(|before| Self { path: path.to_owned(), before, bytes }))
    }

    /// Up to `length` bytes from `offset` on.
    pub(super) fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::new();
        file.take(length.min(self.bytes.saturating_sub(offset))).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// The place after line `number`, or after the last readable line if that comes first.
    pub(super) fn seek(&self, number: u64) -> io::Result<Place> {
        let first = Place::first(self.before);
        let bytes = self.read(first.offset, u64::MAX)?;
        let places = records(&bytes, first).map(|(place, _)| place);
        Ok(places.take_while(|place| place.mark.number <= number).last().unwrap_or(first))
    }
}

/// The paths of all segments, oldest first.
pub(super) fn segment_paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "lines"));
    paths.sort();
    Ok(paths)
}

/// The mark in the file `done`. That file is never synced, so a power loss may leave an old mark, or none.
pub(super) fn read_done(dir: &Path) -> Mark {
    fs::read(dir.join(DONE)).ok().and_then(|bytes| Mark::decode(&bytes)).unwrap_or_default()
}

/// Appends a line to the file `refused`, durably.
pub(super) fn keep_refused(dir: &Path, line: &str) -> io::Result<()> {
    let path = dir.join(REFUSED);
    if fs::metadata(&path).is_ok_and(|file| file.len() >= REFUSED_BYTES_MAX) {
        fs::rename(&path, path.with_extension("old"))?;
    }
    let mut file = File::options().create(true).append(true).mode(0o600).open(path)?;
    file.write_all(format!("{line}\n").as_bytes())?;
    file.sync_data()?;
    quorate_disk::sync(dir)
}

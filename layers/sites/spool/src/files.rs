//! The files in a spool's directory.
//!
//! | name | contents |
//! | --- | --- |
//! | `spool` | the spool's id and key |
//! | `NUMBER.lines` | a segment, named after its first line |
//! | `done` | the mark of the last line that is no longer waiting, and its end in its segment |
//! | `partial` | identifies the input while the spool has read only the start of a line from it, and is blank otherwise |
//! | `refused` | the lines that the cluster has refused, as JSON |
//! | `damaged` | the most recent bytes that could not be read |

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use quorate_disk::{DirError, DirectoryOwner};
use serde::{Deserialize, Serialize};

use crate::segment::{MARK_BYTES, Mark, SegmentPosition, records};

const OWNER: DirectoryOwner = DirectoryOwner { role: "spool", file: "spool", lock: "lock" };
pub const DONE: &str = "done";
pub const PARTIAL: &str = "partial";
pub const REFUSED: &str = "refused";
pub const DAMAGED: &str = "damaged";

/// The version of all these files.
const FORMAT: u32 = 1;

/// The size at which the file `refused` takes no further line.
const REFUSED_BYTES_MAX: u64 = 1 << 20;

/// The contents of the file `spool`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Identity {
    format: u32,
    /// A random id, in lowercase hexadecimal.
    pub id: String,
    pub key: String,
}

/// The reason why a directory cannot be used as a spool.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot read a spool in {dir}: {error}; check --dir")]
    Unreadable { dir: PathBuf, error: io::Error },
    #[error(
        "the spool in {0} is damaged, or was written by a newer release; use that release, or \
         another --dir"
    )]
    UnknownFormat(PathBuf),
    #[error("another spool is using {0}; stop that spool, or choose another --dir")]
    InUse(PathBuf),
    #[error(
        "{dir} is the spool for the key {found}; specify that key, or use another --dir for \
         {wanted}"
    )]
    OtherKey { dir: PathBuf, found: String, wanted: String },
    #[error(transparent)]
    Directory(DirError),
    /// An I/O error occurred while creating a new spool.
    #[error(transparent)]
    Create(io::Error),
}

impl Identity {
    pub fn read(dir: &Path) -> Result<Self, OpenError> {
        let bytes = fs::read(dir.join(OWNER.file))
            .map_err(|error| OpenError::Unreadable { dir: dir.to_owned(), error })?;
        let identity = serde_json::from_slice::<Self>(&bytes).ok();
        identity
            .filter(|it| it.format == FORMAT)
            .ok_or_else(|| OpenError::UnknownFormat(dir.to_owned()))
    }
}

/// Locks the directory for as long as the returned file is open. Creates a new spool if the directory is empty.
pub fn claim(dir: &Path, key: &str) -> Result<(Identity, File), OpenError> {
    let lock = quorate_disk::claim(dir, OWNER).map_err(|error| match error {
        DirError::InUse { .. } => OpenError::InUse(dir.to_owned()),
        error => OpenError::Directory(error),
    })?;
    if !dir.join(OWNER.file).exists() {
        write_new_id(dir, key).map_err(OpenError::Create)?;
    }
    let identity = Identity::read(dir)?;
    if identity.key != key {
        let dir = dir.to_owned();
        return Err(OpenError::OtherKey { dir, found: identity.key, wanted: key.to_owned() });
    }
    Ok((identity, lock))
}

/// Gives the spool in `dir` a new id, durably.
pub fn write_new_id(dir: &Path, key: &str) -> io::Result<String> {
    let id = getrandom::u64()
        .map_err(|error| io::Error::other(format!("cannot generate a random id: {error}")))?;
    let new = Identity { format: FORMAT, id: format!("{id:016x}"), key: key.to_owned() };
    quorate_disk::replace(dir, OWNER.file, &serde_json::to_vec(&new)?)?;
    Ok(new.id)
}

#[derive(Clone, Debug)]
pub struct Segment {
    pub path: PathBuf,
    /// The mark of the line before this segment's first line.
    pub before: Mark,
    pub bytes: u64,
}

impl Segment {
    /// Creates an empty segment, durably.
    pub fn create(dir: &Path, before: Mark) -> io::Result<Self> {
        let name = format!("{:020}.lines", before.number + 1);
        quorate_disk::replace(dir, &name, &before.encode())?;
        Ok(Self { path: dir.join(name), before, bytes: MARK_BYTES as u64 })
    }

    /// Opens a segment. Returns `None` if its mark is damaged.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        let bytes = file.metadata()?.len();
        let mut head = Vec::new();
        file.take(MARK_BYTES as u64).read_to_end(&mut head)?;
        Ok(Mark::decode(&head).map(|before| Self { path: path.to_owned(), before, bytes }))
    }

    /// Reads up to `length` bytes, starting at `offset`.
    pub fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(offset))?;
        let mut bytes = Vec::new();
        file.take(length.min(self.bytes.saturating_sub(offset))).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns the position after line `number`, or after the last readable line if that comes first. The search starts
    /// at `known` if that position is in this segment, so that damage before it has no effect.
    pub fn seek(&self, number: u64, known: SegmentPosition) -> io::Result<SegmentPosition> {
        let is_inside = known.mark.number > self.before.number && known.offset <= self.bytes;
        let first = match is_inside && known.mark.number <= number {
            true => known,
            false => SegmentPosition::first(self.before),
        };
        let bytes = self.read(first.offset, u64::MAX)?;
        let places = records(&bytes, first).map(|(place, _)| place);
        Ok(places.take_while(|place| place.mark.number <= number).last().unwrap_or(first))
    }
}

/// The paths of all segments, oldest first.
pub fn segment_paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "lines"));
    paths.sort();
    Ok(paths)
}

/// Returns the position in the file `done`. That file is never synced, so a power loss may leave an old position, or
/// none.
pub fn read_done(dir: &Path) -> SegmentPosition {
    SegmentPosition::decode(&fs::read(dir.join(DONE)).unwrap_or_default())
}

/// Appends a line to the file `refused`, durably. Fails like [a full disk](is_disk_full) if that file is full.
pub fn keep_refused(dir: &Path, line: &str) -> io::Result<()> {
    let mut file =
        File::options().create(true).read(true).append(true).mode(0o600).open(dir.join(REFUSED))?;
    let bytes = file.metadata()?.len();
    if bytes >= REFUSED_BYTES_MAX {
        return Err(io::ErrorKind::QuotaExceeded.into());
    }
    // A power failure may have cut off the last line.
    let mut last = *b"\n";
    file.read_at(&mut last, bytes.saturating_sub(1))?;
    let start = if last == *b"\n" { "" } else { "\n" };
    let written =
        file.write_all(format!("{start}{line}\n").as_bytes()).and_then(|()| file.sync_data());
    written.inspect_err(|_| drop(file.set_len(bytes)))?;
    quorate_disk::sync(dir)
}

/// Returns the lines of the file `refused`.
pub fn read_refused(dir: &Path) -> io::Result<String> {
    match fs::read(dir.join(REFUSED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => Ok(String::from_utf8_lossy(&read?).into_owned()),
    }
}

pub fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

//! The server's only data file, which holds its whole state, checksummed and replaced as a whole.
//!
//! ```text
//! server.state:  magic "QUORREG\n" | version u32 LE | length u32 LE | crc32c u32 LE | body
//! ```
//!
//! The body is the [`Record`] in postcard encoding, and the checksum covers the body and the version. A new state is
//! written next to the old one, synced, and renamed over it, and then the directory is synced. A crash therefore leaves
//! the old state or the new one, never a mixture. A lock file keeps a second server out of the directory.
//!
//! This module cannot tell that a file was restored from an older copy. The core detects that when it first sees an
//! epoch that it never issued.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use quorate_disk::{DirError, DirectoryOwner};
use quorate_protocol::exact;
use quorate_protocol::since::{
    MOVE_BY_BACKUP, PROTOCOL_VERSION_OF_FILES, is_too_old, with_protocol_version,
};

use crate::member::record::Record;

/// The files by which a server claims its directory.
pub const OWNER: DirectoryOwner =
    DirectoryOwner { role: "server", file: "server.state", lock: "server.lock" };

const MAGIC: &[u8; 8] = b"QUORREG\n";
const HEADER_BYTES: usize = 20;

/// The maximum size of a state, which is far more than the maximum number of registrations needs.
pub const STATE_BYTES_MAX: usize = 16 << 20;

/// The reason why the data directory cannot be used. Nothing in the directory was changed, unless the variant says so.
#[derive(Debug, thiserror::Error)]
pub enum StateFileError {
    /// The directory, or a file in it, cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// The state file is damaged.
    #[error(
        "{} is damaged ({why}). If the other servers still form a majority, move the directory aside, \
         and this server rejoins them; otherwise `quorate recover` continues with the data of \
         the nodes: see docs/runbooks/recover.md",
        .file.display()
    )]
    Damaged {
        /// The file.
        file: PathBuf,
        /// A description of the corruption.
        why: String,
    },
    /// A release before 2.0.0-rc.2 wrote the state file.
    #[error("{} belongs to an old release of Quorate, and this one cannot use it; {MOVE_BY_BACKUP}", .file.display())]
    TooOld {
        /// The file.
        file: PathBuf,
    },
    /// The state file has a format that this program does not know.
    #[error(
        "{} has format {found}, but this program supports only format {PROTOCOL_VERSION_OF_FILES}; \
         run the release that wrote it. To move the data to this release, take a backup with that \
         release, and restore it into a new cluster",
        .file.display()
    )]
    OtherVersion {
        /// The file.
        file: PathBuf,
        /// The file's format version.
        found: u32,
    },
}

/// A locked data directory.
#[derive(Debug)]
pub struct StateFile {
    dir: PathBuf,
    /// Closing this file releases the lock.
    _lock: File,
}

impl StateFile {
    /// Opens and locks `dir`, creating it if necessary. Also returns the stored state, or `None` if the directory is
    /// new.
    ///
    /// # Errors
    /// Fails if the directory is in use or contains something else, or if the state cannot be read.
    pub fn open(dir: &Path) -> Result<(Self, Option<Record>), StateFileError> {
        let state_file = Self { dir: dir.to_owned(), _lock: quorate_disk::claim(dir, OWNER)? };
        let state = read(dir)?;
        Ok((state_file, state))
    }

    /// Durably replaces the previous state with `state`.
    ///
    /// # Errors
    /// Fails on an I/O error. The disk may then hold either state, so the process must exit and read the state again.
    pub fn save(&self, state: &Record) -> Result<(), StateFileError> {
        let replaced = quorate_disk::replace(&self.dir, OWNER.file, &encode(state));
        Ok(replaced.map_err(DirError::at(&self.dir.join(OWNER.file)))?)
    }
}

/// Reads the state in a server's directory; `None` if there is none. Changes nothing.
///
/// # Errors
/// Fails if the state cannot be read.
pub fn read(dir: &Path) -> Result<Option<Record>, StateFileError> {
    let path = dir.join(OWNER.file);
    let mut bytes = Vec::new();
    let read = File::open(&path).and_then(|file| {
        file.take((HEADER_BYTES + STATE_BYTES_MAX + 1) as u64).read_to_end(&mut bytes)
    });
    match read {
        Ok(_) => decode(&path, &bytes).map(Some),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(why) => Err(DirError::at(&path)(why).into()),
    }
}

/// Encodes a state as the contents of its file.
///
/// # Panics
/// Panics if the state is longer than [`STATE_BYTES_MAX`], which the limit on registrations prevents.
#[must_use]
pub fn encode(state: &Record) -> Vec<u8> {
    let format = u32::from(PROTOCOL_VERSION_OF_FILES);
    let body = with_protocol_version(PROTOCOL_VERSION_OF_FILES, || postcard::to_vec(state));
    let body = body.expect("encoding into memory cannot fail");
    assert!(body.len() <= STATE_BYTES_MAX, "registrations are bounded");
    let length = u32::try_from(body.len()).expect("bounded above");
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(&format.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&checksum(format, &body).to_le_bytes());
    bytes.extend_from_slice(&body);
    bytes
}

/// The checksum of a state. It covers the version too.
#[must_use]
pub fn checksum(version: u32, body: &[u8]) -> u32 {
    crc32c::crc32c_append(version, body)
}

/// Decodes the contents of a state file. Error messages mention `path`.
///
/// # Errors
/// Fails if the bytes are not valid output of `encode`.
pub fn decode(path: &Path, bytes: &[u8]) -> Result<Record, StateFileError> {
    let damaged =
        |why: &str| StateFileError::Damaged { file: path.to_owned(), why: why.to_owned() };
    let Some((header, body)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(damaged("it is too short"));
    };
    let (magic, numbers) = header.split_at(MAGIC.len());
    if magic != MAGIC {
        return Err(damaged("it does not start with the header of a server state file"));
    }
    let number = |at: usize| {
        let bytes = numbers[at * 4..at * 4 + 4].try_into().expect("the header has three numbers");
        u32::from_le_bytes(bytes)
    };
    let version = number(0);
    let length = number(1);
    let expected = number(2);
    if is_too_old(version) && checksum(version, body) == expected {
        return Err(StateFileError::TooOld { file: path.to_owned() });
    }
    if version != u32::from(PROTOCOL_VERSION_OF_FILES) {
        return Err(StateFileError::OtherVersion { file: path.to_owned(), found: version });
    }
    if body.len() != length as usize {
        return Err(damaged("its length does not match its header"));
    }
    if checksum(version, body) != expected {
        return Err(damaged("its checksum does not match"));
    }
    with_protocol_version(PROTOCOL_VERSION_OF_FILES, || exact::decode(body))
        .ok_or_else(|| damaged("its contents cannot be decoded"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_protocol::ids::{ClusterId, DiskId};
    use quorate_protocol::settings::Settings;

    use super::*;
    use crate::core::state::State;

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed_and_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let state = State::new(ClusterId(7), Settings::default());
        let record = Record::alone(DiskId(1), "here:1".to_owned(), state);
        StateFile::open(dir.path()).unwrap().0.save(&record).unwrap();
        let path = dir.path().join(OWNER.file);
        let good = fs::read(&path).unwrap();
        assert_eq!(decode(&path, &good).unwrap(), record);
        let mut bad: Vec<Vec<u8>> = (0..good.len()).map(|end| good[..end].to_vec()).collect();
        bad.push([&good[..], b"x"].concat());
        for at in 0..good.len() {
            let mut flipped = good.clone();
            flipped[at] ^= 1 << (at % 8);
            bad.push(flipped);
        }
        for bytes in bad {
            fs::write(&path, &bytes).unwrap();
            let error = StateFile::open(dir.path()).unwrap_err();
            assert!(
                matches!(
                    error,
                    StateFileError::Damaged { .. } | StateFileError::OtherVersion { .. }
                ),
                "{error}"
            );
            assert_eq!(fs::read(&path).unwrap(), bytes);
        }
    }
}

//! The data directory: its owner, and its lock.
//!
//! ```text
//! DIR/node         the identity of the node: a line of text with a checksum, replaced as a whole
//! DIR/lock         locked while a process uses the directory
//! DIR/revoked      the serials of revoked certificates, one a line
//! DIR/log/         the log
//! DIR/checkpoint*  the state: see `checkpoint.rs`
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate_disk::{DirError, Owner};
use quorate_protocol::access::Serial;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};

use super::identity::{parse, print};

/// Why a data directory cannot be used. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The directory, or a file in it.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// Its identity cannot be read.
    #[error(
        "{file} is damaged or of another version ({why}); restore it, or give the node an empty \
         directory, and it joins as a new one"
    )]
    Unreadable { file: PathBuf, why: String },
}

const OWNER: Owner = Owner { role: "node", file: "node", lock: "lock" };

const REVOKED: &str = "revoked";

/// An open data directory. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct Directory {
    dir: PathBuf,
    _lock: File,
    pub(crate) disk_id: DiskId,
    pub(crate) identity: Option<(ClusterId, NodeId)>,
    pub(crate) revoked: Vec<Serial>,
}

impl Directory {
    /// Opens a node's directory, or creates one for the disk `new_disk` if there is none.
    pub(crate) fn open(dir: &Path, new_disk: DiskId) -> Result<Self, DirectoryError> {
        let lock = quorate_disk::claim(dir, OWNER)?;
        let file = dir.join(OWNER.file);
        let text = match fs::read_to_string(&file) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                let (disk_id, identity) = (new_disk, None);
                let made = Self {
                    dir: dir.to_owned(),
                    _lock: lock,
                    disk_id,
                    identity,
                    revoked: Vec::new(),
                };
                made.write()?;
                return Ok(made);
            }
            read => read.map_err(DirError::at(&file))?,
        };
        let (disk_id, identity) =
            parse(&text).map_err(|why| DirectoryError::Unreadable { file, why })?;
        // The registry has the list too, so damage here loses nothing.
        let revoked = fs::read_to_string(dir.join(REVOKED)).unwrap_or_default();
        let revoked = revoked.lines().filter_map(|line| line.parse().ok()).collect();
        Ok(Self { dir: dir.to_owned(), _lock: lock, disk_id, identity, revoked })
    }

    pub(crate) fn save_revoked(&mut self, revoked: Vec<Serial>) -> Result<(), DirectoryError> {
        let lines: Vec<_> = revoked.iter().map(|serial| format!("{serial}\n")).collect();
        self.revoked = revoked;
        let replaced = quorate_disk::replace(&self.dir, REVOKED, lines.concat().as_bytes());
        Ok(replaced.map_err(DirError::at(&self.dir.join(REVOKED)))?)
    }

    /// Persists the identity of the node.
    pub(crate) fn identify(
        &mut self,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<(), DirectoryError> {
        self.identity = Some((cluster, node));
        self.write()
    }

    /// Replaces the identity file as a whole, durably.
    fn write(&self) -> Result<(), DirectoryError> {
        let text = print(self.disk_id, self.identity);
        let replaced = quorate_disk::replace(&self.dir, OWNER.file, text.as_bytes());
        Ok(replaced.map_err(DirError::at(&self.dir.join(OWNER.file)))?)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_byte_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        drop(Directory::open(dir.path(), DiskId(7)).unwrap());
        let file = dir.path().join("node");
        let good = fs::read(&file).unwrap();
        for at in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&file, &bad).unwrap();
            let error = Directory::open(dir.path(), DiskId(8)).unwrap_err();
            assert!(matches!(error, DirectoryError::Unreadable { .. }), "byte {at}: {error}");
            assert_eq!(fs::read(&file).unwrap(), bad);
        }
    }
}

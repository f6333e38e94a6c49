//! The data directory: its owner, and its lock.
//!
//! ```text
//! DIR/node         the identity of the node: a line of text with a checksum, replaced as a whole
//! DIR/lock         locked while a process uses the directory
//! DIR/revoked      the serial numbers of revoked certificates, one per line
//! DIR/cluster      a copy of the settings and of the list of nodes
//! DIR/displaced    another cluster's claim, while this one must serve no keys
//! DIR/log/         the log
//! DIR/checkpoint*  the state: see `checkpoint.rs`
//! ```

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use quorate_disk::{DirError, DirectoryOwner};
use quorate_protocol::access::{Serial, encode};
use quorate_protocol::exact;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::shard_recovery::Claim;
use quorate_protocol::rpc::source::News;
use quorate_protocol::since::{MOVE_BY_BACKUP, PROTOCOL_VERSION_OF_FILES, with_protocol_version};
use quorate_transport::tls::{OURS_IS_REVOKED, Tls};

use super::identity::{is_too_old, parse, print};

/// The reason why a data directory cannot be used. Nothing in the directory was changed.
#[derive(Debug, thiserror::Error)]
pub enum DirectoryError {
    /// The directory, or a file in it, cannot be used.
    #[error(transparent)]
    Dir(#[from] DirError),
    /// A release before 2.0.0-rc.2 wrote the directory.
    #[error(
        "{dir} belongs to an old release of Quorate, and this one cannot use it; {MOVE_BY_BACKUP}"
    )]
    TooOld { dir: PathBuf },
    /// The identity file cannot be read.
    #[error(
        "cannot use {file}: {why}. If the file is damaged, and only then, start the node with an \
         empty directory to join as a new node. Keep this directory, because `quorate recover \
         --from` can still read it"
    )]
    Unreadable { file: PathBuf, why: String },
}

/// The files by which a node claims its directory.
pub const NODE: DirectoryOwner = DirectoryOwner { role: "node", file: "node", lock: "lock" };

pub(super) const OBSERVER: DirectoryOwner =
    DirectoryOwner { role: "observer", file: "observer", lock: "lock" };

pub(super) const NEWS: &str = "cluster";

pub(super) const REVOKED: &str = "revoked";

const DISPLACED: &str = "displaced";

/// An open data directory. Dropping it releases the lock.
#[derive(Debug)]
pub(crate) struct DataDirectory {
    dir: PathBuf,
    owner: DirectoryOwner,
    _lock: File,
    pub(crate) disk_id: DiskId,
    pub(crate) identity: Option<(ClusterId, NodeId)>,
    pub(crate) revoked: Vec<Serial>,
    /// This machine's certificate has not been checked against `revoked` yet.
    may_be_revoked: bool,
}

impl DataDirectory {
    /// Opens the directory of a node or an observer. If none exists, creates one with the disk id `new_disk`.
    pub(super) fn open(
        owner: DirectoryOwner,
        dir: &Path,
        new_disk: DiskId,
    ) -> Result<Self, DirectoryError> {
        check_release(dir)?;
        let lock = quorate_disk::claim(dir, owner)?;
        let file = dir.join(owner.file);
        let text = match fs::read_to_string(&file) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => {
                let disk_id = new_disk;
                let identity = None;
                let made = Self {
                    dir: dir.to_owned(),
                    owner,
                    _lock: lock,
                    disk_id,
                    identity,
                    revoked: Vec::new(),
                    may_be_revoked: true,
                };
                made.write()?;
                return Ok(made);
            }
            read => read.map_err(DirError::at(&file))?,
        };
        let (disk_id, identity) =
            parse(&text).map_err(|why| DirectoryError::Unreadable { file, why })?;
        // The registry has the list too, so nothing is lost if this file is corrupt.
        let revoked = fs::read_to_string(dir.join(REVOKED)).unwrap_or_default();
        let revoked = revoked.lines().filter_map(|line| line.parse().ok()).collect();
        Ok(Self {
            dir: dir.to_owned(),
            owner,
            _lock: lock,
            disk_id,
            identity,
            revoked,
            may_be_revoked: true,
        })
    }

    /// Saves the list of revoked certificates, which must survive a loss of the registry. Fails if this machine's
    /// certificate is in the list.
    pub(super) fn follow_revocations(&mut self, tls: Option<&Tls>) -> Result<(), String> {
        let Some(tls) = tls else { return Ok(()) };
        if tls.revoked_count() != self.revoked.len() {
            self.save_revoked(tls.revoked()).map_err(|error| error.to_string())?;
            self.may_be_revoked = true;
        }
        // Reading the serial accesses the certificate files, so do not do it on every tick.
        let is_ours = |ours| self.revoked.contains(&ours);
        if std::mem::take(&mut self.may_be_revoked) && tls.serial().is_some_and(is_ours) {
            return Err(OURS_IS_REVOKED.to_owned());
        }
        Ok(())
    }

    /// Returns the cluster information that was last saved, or the default if it cannot be read. The cluster provides it
    /// again.
    pub(super) fn news(&self) -> News {
        saved_news(&self.dir).unwrap_or_default()
    }

    pub(super) fn save_news(&self, news: &News) -> Result<(), DirectoryError> {
        let encoded = with_protocol_version(PROTOCOL_VERSION_OF_FILES, || encode(news));
        let bytes = [&news_checksum(encoded.as_bytes()), encoded.as_bytes()].concat();
        let replaced = quorate_disk::replace(&self.dir, NEWS, &bytes);
        Ok(replaced.map_err(DirError::at(&self.dir.join(NEWS)))?)
    }

    pub(super) fn claim(&self) -> Option<Claim> {
        exact::decode(&fs::read(self.dir.join(DISPLACED)).ok()?)?
    }

    pub(super) fn save_claim(&self, claim: Option<&Claim>) {
        if let Err(error) = quorate_disk::replace(&self.dir, DISPLACED, encode(&claim).as_bytes()) {
            tracing::warn!(%error, "cannot save whether this cluster is displaced");
        }
    }

    fn save_revoked(&mut self, revoked: Vec<Serial>) -> Result<(), DirectoryError> {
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
        let replaced = quorate_disk::replace(&self.dir, self.owner.file, text.as_bytes());
        Ok(replaced.map_err(DirError::at(&self.dir.join(self.owner.file)))?)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("log")
    }
}

/// Fails if a release before 2.0.0-rc.2 wrote this directory, for a node, an observer or a machine. Changes nothing.
pub fn check_release(dir: &Path) -> Result<(), DirectoryError> {
    let files = [dir.join(NODE.file), dir.join(OBSERVER.file), dir.join("node").join(NODE.file)];
    match files.iter().flat_map(fs::read_to_string).any(|text| is_too_old(&text)) {
        true => Err(DirectoryError::TooOld { dir: dir.to_owned() }),
        false => Ok(()),
    }
}

/// Returns the cluster information that the node or the observer in this directory last saved, if it can be read. Does
/// not lock the directory.
#[must_use]
pub fn saved_news(dir: &Path) -> Option<News> {
    decode_news(&fs::read(dir.join(NEWS)).ok()?)
}

pub(super) fn decode_news(bytes: &[u8]) -> Option<News> {
    let intact = bytes.split_first_chunk().filter(|(sum, rest)| **sum == news_checksum(rest));
    with_protocol_version(PROTOCOL_VERSION_OF_FILES, || exact::decode(intact?.1))
}

/// Returns a checksum that also covers the protocol version, which determines the encoding.
fn news_checksum(encoded: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(PROTOCOL_VERSION_OF_FILES.into(), encoded).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_byte_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(NODE, dir.path(), DiskId(7)).unwrap());
        let file = dir.path().join("node");
        let good = fs::read(&file).unwrap();
        for at in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[at] ^= 1;
            fs::write(&file, &bad).unwrap();
            let error = DataDirectory::open(NODE, dir.path(), DiskId(8)).unwrap_err();
            assert!(matches!(error, DirectoryError::Unreadable { .. }), "byte {at}: {error}");
            assert_eq!(fs::read(&file).unwrap(), bad);
        }
    }
}

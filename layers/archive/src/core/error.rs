//! The reasons why the archive cannot be written or read.

use std::fmt;

use quorate_protocol::ids::{ClusterId, Revision};
use quorate_protocol::time::Timestamp;

/// An error of the uploader or of a reader.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A request to the bucket has failed, or the archive cannot be opened. The text names the fix.
    #[error("{0}")]
    Bucket(String),
    /// A call to the node has failed.
    #[error("the node cannot be read: {0}")]
    Node(String),
    #[error("the archive was written with another key; give that key with --archive-key")]
    WrongKey,
    #[error("the archive is not encrypted; if you expect that, use `--archive-key none`")]
    NotEncrypted,
    #[error("another release has written the archive; use that release")]
    OtherRelease,
    #[error("{0}")]
    Damaged(Damage),
    #[error("the bucket has lost or damaged the last upload")]
    Lost,
    #[error("the archive has the data of cluster {0}, which this cluster does not continue")]
    OtherCluster(ClusterId),
    #[error(
        "this cluster uploads nothing, because the archive belongs to cluster {0} on other machines"
    )]
    OtherMachines(ClusterId),
    #[error(
        "the archive has writes that the cluster has lost, so the disks were probably rolled back"
    )]
    RolledBack,
    #[error("the archive has no readable snapshot")]
    NoSnapshot,
    /// The wanted state is older than this point, at which the archive begins.
    #[error("the archive begins at revision {}", .0.revision)]
    TooEarly(Point),
    /// The entries after this point are missing.
    #[error("the archive lacks the writes after revision {}", .0.revision)]
    Gap(Point),
    #[error("the cluster has skipped that revision")]
    Skipped,
    #[error("a coordinator's clock was wrong, so that time is ambiguous")]
    WrongClock,
}

/// A point in the history of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    pub revision: Revision,
    pub time: Timestamp,
}

/// An object that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub path: String,
    pub why: Flaw,
}

/// The reason why an object cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Flaw {
    #[error("is missing")]
    Missing,
    #[error("is truncated")]
    Truncated,
    #[error("is damaged, or was stored under another name")]
    Corrupt,
    #[error("contradicts another object; a copy of a disk may have uploaded one of them")]
    OtherHistory,
    #[error("gives a state that differs from the cluster's fingerprint")]
    OtherFingerprint,
    #[error("was written with another key")]
    OtherKey,
    #[error("is not encrypted")]
    NotEncrypted,
    #[error("was written by another release")]
    OtherRelease,
}

impl Flaw {
    /// Returns the error of an archive in which all objects have this flaw, if the reader's options may be the cause.
    /// Nothing authenticates these flaws, so a single object never gives such an error.
    pub(super) fn of_reader(self) -> Option<Error> {
        match self {
            Self::OtherKey => Some(Error::WrongKey),
            Self::NotEncrypted => Some(Error::NotEncrypted),
            Self::OtherRelease => Some(Error::OtherRelease),
            _ => None,
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the object {} {}", self.path, self.why)
    }
}

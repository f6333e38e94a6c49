//! Why files cannot be opened.

use std::io;

/// Why a log or a checkpoint cannot be opened. If it is any but `Io`, nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file is missing, or it does not belong there.
    #[error("{0}")]
    Foreign(String),
    /// A checkpoint is damaged.
    #[error("{0}")]
    Damaged(String),
    /// The system refuses.
    #[error("cannot use {file}: {source}")]
    Io {
        /// The file, or the directory.
        file: String,
        /// What the system says.
        source: io::Error,
    },
}

//! Errors from opening a log or a checkpoint.

use std::io;

/// The reason why a log or a checkpoint cannot be opened. For every variant except `Io`, nothing on disk was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file is missing, or does not belong in this directory.
    #[error("{0}")]
    Foreign(String),
    /// A checkpoint is damaged.
    #[error("{0}")]
    Damaged(String),
    /// The operating system reported an error.
    #[error("cannot use {file}: {source}")]
    Io {
        /// The file, or the directory.
        file: String,
        /// The operating system's error.
        source: io::Error,
    },
}

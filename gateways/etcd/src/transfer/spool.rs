//! Keeps the source's values in an anonymous temporary file until they are written.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;

use quorate_admin::AdminError;

/// The place of a value in the file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Spooled {
    offset: u64,
    bytes: usize,
}

pub(super) struct Spool {
    file: File,
    length: u64,
}

impl Spool {
    pub(super) fn new() -> Result<Self, AdminError> {
        Ok(Self { file: tempfile::tempfile().map_err(|it| unusable(&it))?, length: 0 })
    }

    pub(super) fn append(&mut self, value: &[u8]) -> Result<Spooled, AdminError> {
        self.file.write_all(value).map_err(|it| unusable(&it))?;
        let spooled = Spooled { offset: self.length, bytes: value.len() };
        self.length += value.len() as u64;
        Ok(spooled)
    }

    pub(super) fn read(&self, spooled: Spooled) -> Result<Vec<u8>, AdminError> {
        let mut value = vec![0; spooled.bytes];
        self.file.read_exact_at(&mut value, spooled.offset).map_err(|it| unusable(&it))?;
        Ok(value)
    }
}

fn unusable(error: &io::Error) -> AdminError {
    AdminError::unavailable(format!("cannot store the values in a temporary file: {error}"))
        .hint("set TMPDIR to a directory with enough free space")
}

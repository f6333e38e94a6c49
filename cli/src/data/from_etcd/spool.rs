//! Buffers the keys read from etcd in an anonymous temporary file until they are written.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;
use quorate_client::LeaseId;
use quorate_client::router::command::Put;
use quorate_etcd::source::SourceKey;

use quorate_cli_common::exit::Failure;

/// The location of a key in the file. The value follows the key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Spooled {
    pub(super) lease: LeaseId,
    offset: u64,
    key_bytes: u32,
    /// The combined size of the key and the value.
    pub(super) bytes: u32,
}

pub(super) struct Spool {
    file: File,
    length: u64,
    pub(super) keys: Vec<Spooled>,
}

impl Spool {
    pub(super) fn new() -> Result<Self, Failure> {
        Ok(Self { file: tempfile::tempfile().map_err(unusable)?, length: 0, keys: Vec::new() })
    }

    pub(super) fn append(&mut self, page: &[SourceKey]) -> Result<(), Failure> {
        let mut all = Vec::new();
        for SourceKey { key, value, lease } in page {
            let short = |length| u32::try_from(length).expect("a whole page is shorter");
            self.keys.push(Spooled {
                lease: *lease,
                offset: self.length + all.len() as u64,
                key_bytes: short(key.len()),
                bytes: short(key.len() + value.len()),
            });
            all.extend(key.as_bytes());
            all.extend(value.as_bytes());
        }
        self.length += all.len() as u64;
        self.file.write_all(&all).map_err(unusable)
    }

    /// Reads a key back, as the operation that writes it.
    pub(super) fn put(&self, spooled: Spooled) -> Result<Put, Failure> {
        let mut bytes = vec![0; spooled.bytes as usize];
        self.file.read_exact_at(&mut bytes, spooled.offset).map_err(unusable)?;
        let mut value = Bytes::from(bytes);
        let key = value.split_to(spooled.key_bytes as usize);
        Ok(Put::of(key.into(), value.into()).with_lease(spooled.lease))
    }
}

fn unusable(error: io::Error) -> Failure {
    Failure::cannot("store the keys in a temporary file")(error)
        .hint("set TMPDIR to a directory with enough free space")
}

//! A file of records that only grows at its end.
//!
//! ```text
//! record:  length of body u32 LE | crc32c of body u32 LE | body (postcard)
//! ```

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use quorate_protocol::entry::{FRAME_HEADER_BYTES, split_header};
use quorate_protocol::exact;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::{BLOCK_BYTES_MAX, encode};

const BODY_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;

#[derive(Debug)]
pub(super) struct Records {
    file: File,
    /// Without `unwritten`.
    length: u64,
    unwritten: Vec<u8>,
    is_synced: bool,
}

/// What is at an offset.
pub(super) enum Read<T> {
    /// With the offset of the next one.
    Record(T, u64),
    /// The file ends here, or within the record.
    End,
    Damaged,
}

impl Records {
    /// Creates the file if necessary. The caller syncs the directory.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let file =
            options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        // The last process may have written more than it has synced.
        file.sync_all()?;
        Ok(Self { length: file.metadata()?.len(), file, unwritten: Vec::new(), is_synced: true })
    }

    /// Where the next record will be.
    pub(super) fn end(&self) -> u64 {
        self.length + self.unwritten.len() as u64
    }

    /// The checksum of the record at an offset, and where the record ends.
    pub(super) fn header(&self, at: u64) -> io::Result<Read<u32>> {
        let mut header = [0; FRAME_HEADER_BYTES];
        let body_at = at.saturating_add(FRAME_HEADER_BYTES as u64);
        if body_at > self.length {
            return Ok(Read::End);
        }
        self.file.read_exact_at(&mut header, at)?;
        let (length, checksum) = split_header(header);
        Ok(match body_at + length as u64 {
            _ if length > BODY_BYTES_MAX => Read::Damaged,
            end if end > self.length => Read::End,
            end => Read::Record(checksum, end),
        })
    }

    pub(super) fn read<T: DeserializeOwned>(&self, at: u64) -> io::Result<Read<T>> {
        let (checksum, end) = match self.header(at)? {
            Read::Record(checksum, end) => (checksum, end),
            Read::End => return Ok(Read::End),
            Read::Damaged => return Ok(Read::Damaged),
        };
        let body_at = at + FRAME_HEADER_BYTES as u64;
        let mut body = vec![0; (end - body_at) as usize];
        self.file.read_exact_at(&mut body, body_at)?;
        let record = (crc32c::crc32c(&body) == checksum).then(|| exact::decode(&body)).flatten();
        Ok(record.map_or(Read::Damaged, |record| Read::Record(record, end)))
    }

    /// All records from an offset up to the first bad one. The file then ends there.
    pub(super) fn read_all<T: DeserializeOwned>(&mut self, mut at: u64) -> io::Result<Vec<T>> {
        let mut all = Vec::new();
        while let Read::Record(record, next) = self.read(at)? {
            all.push(record);
            at = next;
        }
        self.truncate(at)?;
        Ok(all)
    }

    pub(super) fn append(&mut self, record: &impl Serialize) {
        let body = encode(record);
        assert!(body.len() <= BODY_BYTES_MAX, "no record is much larger than a block");
        self.unwritten.extend((body.len() as u32).to_le_bytes());
        self.unwritten.extend(crc32c::crc32c(&body).to_le_bytes());
        self.unwritten.extend(body);
    }

    pub(super) fn write(&mut self) -> io::Result<()> {
        if !self.unwritten.is_empty() {
            self.file.write_all_at(&self.unwritten, self.length)?;
            (self.length, self.is_synced) = (self.end(), false);
            self.unwritten.clear();
        }
        Ok(())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.write()?;
        if !std::mem::replace(&mut self.is_synced, true) {
            self.file.sync_data()?;
        }
        Ok(())
    }

    pub(super) fn truncate(&mut self, length: u64) -> io::Result<()> {
        assert!(self.unwritten.is_empty(), "all is written first");
        if length < self.length {
            self.file.set_len(length)?;
            self.length = length;
            self.file.sync_all()?;
        }
        Ok(())
    }

    /// Copies all from an offset on into a new file.
    pub(super) fn copy_tail(&mut self, from: u64, to: &Path) -> io::Result<()> {
        let mut copy = quorate_disk::create(to)?;
        self.file.seek(SeekFrom::Start(from))?;
        io::copy(&mut self.file, &mut copy)?;
        copy.sync_all()
    }
}

//! The format of the records in a ledger's files.
//!
//! ```text
//! record:  length of body u32 LE | crc32c of body u32 LE | body (postcard)
//! ```

use std::io;

use quorate_disk::RecordFile;
use quorate_protocol::entry::{FRAME_HEADER_BYTES, split_header};
use quorate_protocol::exact;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::format::{self, BLOCK_BYTES_MAX};

const BODY_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;

/// The contents of a file at an offset.
pub(super) enum Read<T> {
    /// A record, and the offset of the next record.
    Record(T, u64),
    /// The file ends here, or within the record.
    End,
    Damaged,
}

/// The checksum of the record at an offset, and where the record ends.
pub(super) fn header(file: &RecordFile, at: u64) -> io::Result<Read<u32>> {
    let mut header = [0; FRAME_HEADER_BYTES];
    let body_at = at.saturating_add(FRAME_HEADER_BYTES as u64);
    if body_at > file.written_bytes() {
        return Ok(Read::End);
    }
    file.read_exact_at(&mut header, at)?;
    let (length, checksum) = split_header(header);
    Ok(match body_at + length as u64 {
        _ if length > BODY_BYTES_MAX => Read::Damaged,
        end if end > file.written_bytes() => Read::End,
        end => Read::Record(checksum, end),
    })
}

pub(super) fn read<T: DeserializeOwned>(file: &RecordFile, at: u64) -> io::Result<Read<T>> {
    let (checksum, end) = match header(file, at)? {
        Read::Record(checksum, end) => (checksum, end),
        Read::End => return Ok(Read::End),
        Read::Damaged => return Ok(Read::Damaged),
    };
    let body_at = at + FRAME_HEADER_BYTES as u64;
    let mut body = vec![0; (end - body_at) as usize];
    file.read_exact_at(&mut body, body_at)?;
    let record = (crc32c::crc32c(&body) == checksum).then(|| exact::decode(&body)).flatten();
    Ok(record.map_or(Read::Damaged, |record| Read::Record(record, end)))
}

/// Reads all records from an offset up to the first invalid one, and truncates the file there.
pub(super) fn read_all<T: DeserializeOwned>(
    file: &mut RecordFile,
    mut at: u64,
) -> io::Result<Vec<T>> {
    let mut all = Vec::new();
    while let Read::Record(record, next) = read(file, at)? {
        all.push(record);
        at = next;
    }
    file.truncate(at)?;
    Ok(all)
}

pub(super) fn encode(record: &impl Serialize) -> Vec<u8> {
    let body = format::encode(record);
    assert!(body.len() <= BODY_BYTES_MAX, "no record is much larger than a block");
    [&(body.len() as u32).to_le_bytes()[..], &crc32c::crc32c(&body).to_le_bytes(), &body].concat()
}

pub(super) fn append(file: &mut RecordFile, record: &impl Serialize) {
    file.append(&encode(record));
}

//! Segment files: their names, and the header that precedes their groups.
//!
//! ```text
//! magic "QUORLOG" 0     8
//! format u32            4
//! length of body u32    4
//! checksum u32          4   crc32c of format, length and body
//! body                      postcard of SegmentHeader
//! zeros                     up to 4 KiB
//! ```
//!
//! Numbers are little-endian. The first four fields stay the same in every format, so that every version of the program
//! recognizes files of another format.

use std::fmt;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::exact;
use quorate_protocol::ids::DiskId;
use serde::{Deserialize, Serialize};

use super::Meta;
use super::error::OpenError;

/// The length of a segment's header, which is the offset of its first group.
pub(super) const HEADER_BYTES: usize = 4096;

/// The only format version that this program supports.
const FORMAT: u32 = 4;

const MAGIC: [u8; 8] = *b"QUORLOG\0";
const BODY_AT: usize = 20;

/// Everything that is needed to start reading the log at a segment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SegmentHeader {
    /// The disk the log belongs to.
    pub(super) disk_id: DiskId,
    /// The segment's number, also in its name.
    pub(super) number: u64,
    /// The number of the previous segment in the chain, or zero if there is none.
    pub(super) previous: u64,
    /// The file's length.
    pub(super) bytes: u64,
    /// The sequence number of the segment's first group.
    pub(super) sequence: u64,
    /// The metadata at the start of the segment.
    pub(super) meta: Meta,
    /// The log's last entry at the start of the segment.
    pub(super) last: EntryId,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut header = vec![0; BODY_AT];
        header[0..8].copy_from_slice(&MAGIC);
        header[8..12].copy_from_slice(&FORMAT.to_le_bytes());
        exact::append(self, &mut header).expect("encoding into memory cannot fail");
        let length = u32::try_from(header.len() - BODY_AT).expect("a few dozen bytes");
        header[12..16].copy_from_slice(&length.to_le_bytes());
        let checksum = checksum(&header);
        header[16..20].copy_from_slice(&checksum.to_le_bytes());
        assert!(header.len() <= HEADER_BYTES, "a few dozen bytes");
        header.resize(HEADER_BYTES, 0);
        header
    }

    /// Decodes a header. Returns `None` if the header is corrupt, and an error if it is intact but has another format.
    pub(super) fn decode(header: &[u8], file: &str) -> Result<Option<Self>, OpenError> {
        let Some(fixed) = header.first_chunk::<BODY_AT>() else { return Ok(None) };
        let [format, length, sum] = [8, 12, 16].map(|at| {
            u32::from_le_bytes(*fixed[at..].first_chunk().expect("within the fixed part"))
        });
        let Some(whole) = header.get(..BODY_AT.saturating_add(length as usize)) else {
            return Ok(None);
        };
        if !fixed.starts_with(&MAGIC) || checksum(whole) != sum {
            return Ok(None);
        }
        if format != FORMAT {
            return Err(OpenError::Foreign(format!(
                "{file} has log format {format}, but this program supports only format {FORMAT}; \
                 run the release that wrote it"
            )));
        }
        Ok(exact::decode(&whole[BODY_AT..]))
    }
}

/// Returns the checksum of a header. `header` must not include the zeros after the body.
fn checksum(header: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[8..16]), &header[BODY_AT..])
}

/// Returns the value that identifies the groups of a segment. Every segment has a different salt.
pub(super) fn salt(disk_id: DiskId, number: u64) -> u64 {
    let mut name = [0; 24];
    name[..16].copy_from_slice(&disk_id.0.to_le_bytes());
    name[16..].copy_from_slice(&number.to_le_bytes());
    xxhash_rust::xxh3::xxh3_64(&name)
}

/// The name of a file in the log's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileName {
    /// A segment.
    Segment(u64),
    /// A dropped segment that is kept for reuse, with its former number.
    Spare(u64),
    /// An unfinished file.
    New(u64),
    /// A segment that was set aside.
    Lost(u64),
}

impl FileName {
    /// Parses a file name. Returns `None` if the file does not belong to the log.
    pub(super) fn parse(name: &str) -> Option<Self> {
        let number = name.strip_suffix(".seg")?.split_once('-')?.1.parse().ok()?;
        let kinds = [Self::Segment, Self::Spare, Self::New, Self::Lost];
        // Also reject other spellings of a number, because the log could not open such a file by its name.
        kinds.into_iter().map(|kind| kind(number)).find(|it| it.to_string() == name)
    }

    pub(super) fn number(self) -> u64 {
        self.parts().1
    }

    fn parts(self) -> (&'static str, u64) {
        match self {
            Self::Segment(number) => ("log", number),
            Self::Spare(number) => ("spare", number),
            Self::New(number) => ("new", number),
            Self::Lost(number) => ("lost", number),
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, number) = self.parts();
        write!(f, "{kind}-{number:012}.seg")
    }
}

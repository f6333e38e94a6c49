//! The format of the spool's files. Integers are little-endian.
//!
//! ```text
//! segment := mark record*                         the mark is that of the line before the first record
//! mark    := number:u64 time:u64 sum:u32 crc:u32
//! record  := sum:u32 length:u32 time:u64 bytes
//! done    := mark offset:u64 crc:u32
//! ```
//!
//! The `sum` of a record is a CRC-32C of its other fields, seeded with the sum of the previous line. The sum detects
//! corruption. It also distinguishes two copies of a spool directory, once different lines have been appended to them.

use crc32c::{crc32c, crc32c_append};

pub const MARK_BYTES: usize = 24;

/// The size of a record, excluding its line.
pub const RECORD_HEAD_BYTES: usize = 16;

/// The maximum length of a line. The default of the setting `value_bytes_max` allows this length.
pub const LINE_BYTES_MAX: usize = 1 << 20;

/// Identifies a line. The default is the mark before the first line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    /// The first line has number 1.
    pub number: u64,
    /// The time at which the line was read, in microseconds since 1970. Always later than the time of the previous
    /// line.
    pub time_us: u64,
    /// The checksum of all lines up to this one.
    pub sum: u32,
}

impl Mark {
    pub fn encode(self) -> Vec<u8> {
        let mut bytes = self.number.to_le_bytes().to_vec();
        bytes.extend(self.time_us.to_le_bytes());
        bytes.extend(self.sum.to_le_bytes());
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    /// The mark at the start of `bytes`; `None` if it is damaged.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (number, rest) = bytes.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk()?;
        let mark = Self {
            number: u64::from_le_bytes(*number),
            time_us: u64::from_le_bytes(*time),
            sum: u32::from_le_bytes(*rest.first_chunk()?),
        };
        bytes.starts_with(&mark.encode()).then_some(mark)
    }

    /// Adds the record of the next line to `out`, and returns its mark.
    pub fn append(self, line: &[u8], now_us: u64, out: &mut Vec<u8>) -> Self {
        assert!(line.len() <= LINE_BYTES_MAX, "the input leaves out longer lines");
        let next = self.next(line, now_us.max(self.time_us + 1));
        out.extend(next.sum.to_le_bytes());
        out.extend((line.len() as u32).to_le_bytes());
        out.extend(next.time_us.to_le_bytes());
        out.extend(line);
        next
    }

    fn next(self, line: &[u8], time_us: u64) -> Self {
        let sum = crc32c_append(self.sum, &(line.len() as u32).to_le_bytes());
        let sum = crc32c_append(crc32c_append(sum, &time_us.to_le_bytes()), line);
        Self { number: self.number + 1, time_us, sum }
    }
}

/// A position in a segment, just after the line of `mark`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentPosition {
    pub mark: Mark,
    pub offset: u64,
}

impl SegmentPosition {
    /// Returns the position before the first record of the segment that starts with `mark`.
    pub fn first(mark: Mark) -> Self {
        Self { mark, offset: MARK_BYTES as u64 }
    }

    pub fn encode(self) -> Vec<u8> {
        let mut bytes = self.mark.encode();
        bytes.extend(self.offset.to_le_bytes());
        // The seed ties the offset to its mark.
        bytes.extend(crc32c_append(self.mark.sum, &self.offset.to_le_bytes()).to_le_bytes());
        bytes
    }

    /// Decodes a position. A damaged mark becomes the default mark. A missing or damaged offset becomes one that lies
    /// in no segment.
    pub fn decode(bytes: &[u8]) -> Self {
        let mark = Mark::decode(bytes).unwrap_or_default();
        let offset = bytes.get(MARK_BYTES..).and_then(<[u8]>::first_chunk);
        let found = offset.map(|offset| Self { mark, offset: u64::from_le_bytes(*offset) });
        found
            .filter(|it| bytes.starts_with(&it.encode()))
            .unwrap_or(Self { mark, offset: u64::MAX })
    }
}

/// Returns the lines in `bytes`, which start at `from`, each with the position after it. Stops at the first incomplete
/// or damaged record.
pub fn records(
    mut bytes: &[u8],
    mut from: SegmentPosition,
) -> impl Iterator<Item = (SegmentPosition, &[u8])> {
    std::iter::from_fn(move || {
        let (sum, rest) = bytes.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk()?;
        let (line, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        let mark = from.mark.next(line, u64::from_le_bytes(*time));
        if mark.sum != u32::from_le_bytes(*sum) || mark.time_us <= from.mark.time_us {
            return None;
        }
        from =
            SegmentPosition { mark, offset: from.offset + (RECORD_HEAD_BYTES + line.len()) as u64 };
        bytes = rest;
        Some((from, line))
    })
}

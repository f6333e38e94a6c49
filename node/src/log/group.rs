//! Groups: the on-disk record of one `write`.
//!
//! ```text
//! magic "QGRP"          4
//! checksum u32          4   crc32c of everything after it, to the end of the group
//! salt u64              8   the salt of the segment
//! sequence u64          8   the sequence number of the previous group, plus one
//! length of items u32   4
//! length of batches u32 4
//! items                     postcard, one for each op, in order
//! batches                   the frames of each append, verbatim, one after the other
//! ```
//!
//! Numbers are little-endian.

use bytes::Bytes;
use quorate_protocol::exact;

use super::LogOp;

const MAGIC: [u8; 4] = *b"QGRP";
const HEADER_BYTES: usize = 32;

/// The maximum length of a group, and therefore of one write.
pub const GROUP_BYTES_MAX: usize = 128 << 20;

impl<Batch> LogOp<Batch> {
    /// Replaces the batch of an append.
    fn with_batch<New>(self, new: impl FnOnce(Batch) -> Option<New>) -> Option<LogOp<New>> {
        Some(match self {
            Self::Promise(promise) => LogOp::Promise(promise),
            Self::Append { prev, last, batch } => LogOp::Append { prev, last, batch: new(batch)? },
            Self::Rebase(base) => LogOp::Rebase(base),
            Self::DurableApplied(applied) => LogOp::DurableApplied(applied),
            Self::Mark(lost_data) => LogOp::Mark(lost_data),
        })
    }
}

/// Encodes a group without the fields that depend on its position, which [`seal`] adds. Also returns the offset of the
/// batches.
pub(super) fn encode(ops: &[LogOp]) -> (Vec<u8>, usize) {
    let mut group = vec![0; HEADER_BYTES];
    for op in ops {
        let item = op.clone().with_batch(|batch| u32::try_from(batch.len()).ok());
        let item = item.expect("bounded by GROUP_BYTES_MAX");
        exact::append(&item, &mut group).expect("encoding into memory cannot fail");
    }
    let batches_at = group.len();
    for op in ops {
        if let LogOp::Append { batch, .. } = op {
            group.extend_from_slice(batch);
        }
    }
    let bytes = group.len();
    assert!(bytes <= GROUP_BYTES_MAX, "a group of {bytes} bytes; the limit is {GROUP_BYTES_MAX}");
    let length = |bytes: usize| u32::try_from(bytes).expect("bounded above").to_le_bytes();
    group[24..28].copy_from_slice(&length(batches_at - HEADER_BYTES));
    group[28..32].copy_from_slice(&length(bytes - batches_at));
    (group, batches_at)
}

/// Completes the header of a group.
pub(super) fn seal(group: &mut [u8], salt: u64, sequence: u64) {
    group[0..4].copy_from_slice(&MAGIC);
    group[8..16].copy_from_slice(&salt.to_le_bytes());
    group[16..24].copy_from_slice(&sequence.to_le_bytes());
    let checksum = crc32c::crc32c(&group[8..]);
    group[4..8].copy_from_slice(&checksum.to_le_bytes());
}

/// The header of a group. The rest of the group may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) sequence: u64,
    checksum: u32,
    items: u32,
    batches: u32,
}

impl Header {
    /// Returns the header at the start of `bytes`, if there is one that belongs to the segment with this `salt`.
    pub(super) fn find(bytes: &[u8], salt: u64) -> Option<Self> {
        let header = bytes.first_chunk::<HEADER_BYTES>()?;
        if !header.starts_with(&MAGIC) || u64_at(&header[8..]) != salt {
            return None;
        }
        Some(Self {
            sequence: u64_at(&header[16..]),
            checksum: u32_at(&header[4..]),
            items: u32_at(&header[24..]),
            batches: u32_at(&header[28..]),
        })
    }

    /// Returns the length of the group.
    pub(super) fn group_bytes(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.items) + u64::from(self.batches)
    }

    /// Returns the offset of the batches within the group.
    pub(super) fn batches_at(&self) -> u64 {
        HEADER_BYTES as u64 + u64::from(self.items)
    }

    /// Returns the group with this header at the start of `bytes`, if the whole group is intact.
    pub(super) fn whole<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let length = usize::try_from(self.group_bytes()).ok()?;
        let group = bytes.get(..length).filter(|group| group.len() <= GROUP_BYTES_MAX)?;
        (crc32c::crc32c(&group[8..]) == self.checksum).then_some(group)
    }

    /// Returns the operations of an intact group, or `None` if the group was not written by a log of this format.
    pub(super) fn ops(&self, group: &Bytes) -> Option<Vec<LogOp>> {
        let batches_at = usize::try_from(self.batches_at()).ok()?;
        let mut items = group.get(HEADER_BYTES..batches_at)?;
        let mut batches = group.slice(batches_at..);
        let mut ops = Vec::new();
        while !items.is_empty() {
            let (item, rest) = postcard::take_from_bytes::<LogOp<u32>>(items).ok()?;
            items = rest;
            ops.push(item.with_batch(|bytes| {
                let bytes = usize::try_from(bytes).ok().filter(|it| *it <= batches.len())?;
                Some(batches.split_to(bytes))
            })?);
        }
        batches.is_empty().then_some(ops)
    }
}

/// Searches `bytes` at every offset for an intact group that has this `salt` and a sequence number of at least
/// `sequence`. Returns whether such a group exists.
pub(super) fn any_within(bytes: &[u8], salt: u64, sequence: u64) -> bool {
    let mut rest = bytes;
    while let Some(at) = rest.iter().position(|byte| *byte == MAGIC[0]) {
        rest = &rest[at..];
        let whole = Header::find(rest, salt)
            .is_some_and(|header| header.sequence >= sequence && header.whole(rest).is_some());
        if whole {
            return true;
        }
        rest = &rest[1..];
    }
    false
}

fn u32_at(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(*bytes.first_chunk().expect("within a header"))
}

fn u64_at(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().expect("within a header"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: u64 = 77;

    fn group(sequence: u64) -> Vec<u8> {
        let (mut group, _) = encode(&[LogOp::Mark(true)]);
        seal(&mut group, SALT, sequence);
        group
    }

    #[test]
    fn a_group_is_found_at_any_byte() {
        let bytes = [&b"QQGRPQ"[..], &group(5), b"Q"].concat();
        assert!(any_within(&bytes, SALT, 5));
        assert!(!any_within(&bytes, SALT, 6), "an older group says nothing");
        assert!(!any_within(&bytes, SALT + 1, 5), "another segment's group says nothing");
        assert!(!any_within(&bytes[..bytes.len() - 2], SALT, 5));
        assert!(!any_within(&bytes[7..], SALT, 5));
    }
}

//! Entries: ordered requests, and their encoding in the log and on the wire.
//!
//! A *frame* is one entry with its length and checksum. The coordinator encodes each entry once. All
//! members and logs get the same bytes, and check them. A *batch* is a sequence of frames.
//!
//! ```text
//! frame:  length of body u32 LE | crc32c of body u32 LE | body (postcard of Entry)
//! ```

use std::fmt;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::access::Author;
use crate::command::Command;
use crate::entry_id::EntryId;
use crate::exact;
use crate::ids::{ClientId, Index, RequestNumber};
use crate::time::Timestamp;

/// The length and checksum before an entry's body.
pub const FRAME_HEADER_BYTES: usize = 8;

/// The maximum length of an entry's body. It fits the largest key and value that the settings allow.
pub const FRAME_BODY_BYTES_MAX: usize = 24 << 20;

/// The maximum memory for the decoded entries of a batch, excluding their keys and values (which are no longer than the
/// batch itself). This is enough for 8 MiB of the smallest entries. A coordinator sends shorter batches, or a single
/// large entry.
pub const BATCH_MEMORY_MAX: usize = 128 << 20;

/// Identifies a request through all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Token {
    pub client: ClientId,
    pub request: RequestNumber,
    /// The client no longer needs the results of requests below this number, because it has received them or has given
    /// up.
    pub done: RequestNumber,
    /// The start index: the newest committed index that the client knew when it first sent the request. The store uses
    /// it to detect that the request's session might have been evicted since then. Such a request gets `Expired`, so it
    /// is never executed twice.
    pub start_index: Index,
}

impl Token {
    /// The part that identifies the request.
    #[must_use]
    pub fn id(&self) -> TokenId {
        TokenId { client: self.client, request: self.request }
    }
}

/// Shows 8 digits of the client id, which is enough to distinguish the clients in a trace.
impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}.{}", (self.client.0 >> 96) as u32, self.request.0)
    }
}

/// The part of a [`Token`] that identifies the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TokenId {
    pub client: ClientId,
    pub request: RequestNumber,
}

/// An ordered request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: EntryId,
    /// The time when the entry was ordered, by the coordinator's clock.
    pub time: Timestamp,
    pub author: Author,
    /// The client request that produced this entry. `None` for the coordinator's own commands.
    pub token: Option<Token>,
    /// The command that every node executes when it applies the entry.
    pub command: Command,
}

impl Entry {
    /// Creates an entry whose author is the coordinator itself. Its time is zero.
    #[must_use]
    pub fn of(id: EntryId, command: Command) -> Self {
        Self { id, time: Timestamp(0), author: Author::MACHINE, token: None, command }
    }

    /// A barrier, for tests.
    #[must_use]
    pub fn barrier(id: EntryId) -> Self {
        Self::of(id, Command::Barrier)
    }

    /// Appends this entry's frame to a batch.
    ///
    /// # Panics
    /// Panics if the entry is longer than [`FRAME_BODY_BYTES_MAX`]. The coordinator checks sizes before ordering.
    pub fn encode(&self, batch: &mut BytesMut) {
        let start = batch.len();
        batch.put_bytes(0, FRAME_HEADER_BYTES);
        let mut body = batch.split_off(start + FRAME_HEADER_BYTES);
        exact::append(self, &mut body).expect("encoding into memory cannot fail");
        assert!(body.len() <= FRAME_BODY_BYTES_MAX, "sizes are checked before ordering");
        let length = u32::try_from(body.len()).expect("bounded above");
        batch[start..start + 4].copy_from_slice(&length.to_le_bytes());
        batch[start + 4..start + 8].copy_from_slice(&crc32c::crc32c(&body).to_le_bytes());
        batch.unsplit(body);
    }
}

/// The reason why a batch is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}, at byte {at} of the batch")]
pub struct BadBatch {
    /// The offset of the first bad frame.
    at: usize,
    why: String,
}

/// One frame of a batch, checked and decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub entry: Entry,
    /// The offset in the batch at which the frame starts.
    pub start: usize,
    /// The offset in the batch at which the frame ends.
    pub end: usize,
}

/// Decodes and checks the frames of a batch one by one. Keys and values are copied, so that the state can keep them
/// without keeping the batch. Iteration stops after a bad frame, because the positions of all later frames are unknown.
pub fn decode_frames(batch: &[u8]) -> impl Iterator<Item = Result<Frame, BadBatch>> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let frame = (at < batch.len()).then(|| decode_frame(batch, at))?;
        at = frame.as_ref().map_or(batch.len(), |frame| frame.end);
        Some(frame)
    })
}

fn decode_frame(batch: &[u8], start: usize) -> Result<Frame, BadBatch> {
    let bad = |why: &str| BadBatch { at: start, why: why.to_owned() };
    let Some((header, behind)) = batch[start..].split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return Err(bad("a frame is truncated"));
    };
    let (length, checksum) = split_header(*header);
    if length > FRAME_BODY_BYTES_MAX {
        return Err(bad("a frame is too long"));
    }
    let body = behind.get(..length).ok_or_else(|| bad("a frame is truncated"))?;
    if crc32c::crc32c(body) != checksum {
        return Err(bad("a frame is damaged"));
    }
    let entry = exact::decode(body).ok_or_else(|| bad("a frame is damaged"))?;
    Ok(Frame { entry, start, end: start + FRAME_HEADER_BYTES + length })
}

/// The body's length and checksum from a frame header.
#[must_use]
pub fn split_header(header: [u8; FRAME_HEADER_BYTES]) -> (usize, u32) {
    let [a, b, c, d, e, f, g, h] = header;
    (u32::from_le_bytes([a, b, c, d]) as usize, u32::from_le_bytes([e, f, g, h]))
}

/// Returns the end offset of each complete frame in `batch`, using only the length fields.
fn frame_ends(batch: &[u8]) -> impl Iterator<Item = usize> {
    let mut rest = batch;
    std::iter::from_fn(move || {
        let (header, behind) = rest.split_first_chunk::<FRAME_HEADER_BYTES>()?;
        rest = behind.get(split_header(*header).0..)?;
        Some(batch.len() - rest.len())
    })
}

/// The number of frames in `batch`.
#[must_use]
pub fn count_frames(batch: &[u8]) -> usize {
    frame_ends(batch).count()
}

/// The first `count` frames of `batch`, or all if it has fewer.
#[must_use]
pub fn first_frames(batch: &[u8], count: u64) -> &[u8] {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    &batch[..frame_ends(batch).take(count).last().unwrap_or(0)]
}

/// Decodes a batch, and checks that its entries follow `prev` without gaps.
///
/// # Errors
/// Returns the first problem found. No entry of an invalid batch may be used.
pub fn decode_batch(prev: EntryId, batch: &Bytes) -> Result<Vec<Frame>, BadBatch> {
    let mut before = prev;
    let count = count_frames(batch);
    let mut memory = count.saturating_mul(size_of::<Frame>());
    // If `count` exceeds this cap, the loop below fails on its first entry.
    let mut frames = Vec::with_capacity(count.min(BATCH_MEMORY_MAX / size_of::<Frame>()));
    for frame in decode_frames(batch) {
        let frame = frame?;
        memory += frame.entry.command.overhead();
        if memory > BATCH_MEMORY_MAX {
            let why = format!("the entries take more than {BATCH_MEMORY_MAX} bytes of memory");
            return Err(BadBatch { at: frame.start, why });
        }
        let found = frame.entry.id;
        if !found.index.follows(before.index) || found.epoch < before.epoch {
            let why = format!("entry {found} cannot follow {before}");
            return Err(BadBatch { at: frame.start, why });
        }
        before = found;
        frames.push(frame);
    }
    Ok(frames)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::command::Txn;

    fn entry(epoch: u64, index: u64, value: &[u8]) -> Entry {
        Entry {
            token: Some(Token {
                client: ClientId(7),
                request: RequestNumber(index),
                done: RequestNumber(index),
                start_index: Index(1),
            }),
            ..Entry::of(EntryId::new(epoch, index), Command::Txn(Txn::put("k", value.to_vec())))
        }
    }

    fn batch(entries: &[Entry]) -> Bytes {
        let mut batch = BytesMut::new();
        for entry in entries {
            entry.encode(&mut batch);
        }
        batch.freeze()
    }

    #[test]
    fn a_trailing_byte_is_damage() {
        let mut bytes = batch(&[entry(2, 5, b"x")]).to_vec();
        bytes.push(0);
        let body = bytes.split_off(FRAME_HEADER_BYTES);
        let length = u32::try_from(body.len()).unwrap();
        bytes[..4].copy_from_slice(&length.to_le_bytes());
        bytes[4..].copy_from_slice(&crc32c::crc32c(&body).to_le_bytes());
        bytes.extend(body);
        let error = decode_batch(EntryId::new(1, 4), &Bytes::from(bytes)).unwrap_err();
        assert!(error.why.contains("damaged"), "{error}");
    }

    #[test]
    fn a_batch_survives_a_round_trip() {
        let entries = [Entry::barrier(EntryId::new(2, 5)), entry(2, 6, b"x"), entry(2, 7, b"")];
        let frames = decode_batch(EntryId::new(1, 4), &batch(&entries)).unwrap();
        assert_eq!(frames.iter().map(|f| f.entry.clone()).collect::<Vec<_>>(), entries);
        assert!(frames.windows(2).all(|pair| pair[0].end == pair[1].start));
    }

    #[test]
    fn nothing_follows_the_highest_index() {
        let batch = batch(&[entry(2, 1, b""), entry(2, 2, b"")]);
        let prev = EntryId::new(1, u64::MAX);
        let error = decode_batch(prev, &batch).unwrap_err();
        assert_eq!(error.why, format!("entry {} cannot follow {prev}", EntryId::new(2, 1)));
    }

    #[test]
    fn entries_out_of_order_are_refused() {
        let skip = batch(&[entry(2, 5, b""), entry(2, 7, b"")]);
        let fall = batch(&[entry(2, 5, b""), entry(1, 6, b"")]);
        for bad in [skip, fall] {
            let error = decode_batch(EntryId::new(1, 4), &bad).unwrap_err();
            assert!(error.why.contains("cannot follow"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn no_cut_and_no_flip_goes_unnoticed(
            values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6),
            at in any::<prop::sample::Index>(),
            flip in 1u8..,
            cut in any::<bool>(),
        ) {
            let entries: Vec<_> =
                values.iter().enumerate().map(|(i, v)| entry(1, i as u64 + 1, v)).collect();
            let whole = batch(&entries);
            let at = at.index(whole.len());
            let mut bytes = whole.to_vec();
            if cut { bytes.truncate(at) } else { bytes[at] ^= flip }
            if let Ok(frames) = decode_batch(EntryId::ZERO, &Bytes::from(bytes)) {
                // Truncating at a frame boundary leaves a valid, shorter batch.
                prop_assert!(cut && frames.len() < entries.len());
            }
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_batch(EntryId::ZERO, &Bytes::from(bytes));
        }
    }
}

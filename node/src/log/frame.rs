//! Reads the length and the id of frames without decoding entries.

use quorate_protocol::entry::{FRAME_BODY_BYTES_MAX, FRAME_HEADER_BYTES, split_header};
use quorate_protocol::entry_id::EntryId;

/// Returns the length of the frame at the start of `bytes`, including its header, or `None` if no frame starts there.
pub(super) fn length(bytes: &[u8]) -> Option<usize> {
    let (body, _) = split_header(*bytes.first_chunk::<FRAME_HEADER_BYTES>()?);
    (body <= FRAME_BODY_BYTES_MAX).then_some(FRAME_HEADER_BYTES + body)
}

/// Returns the id of the entry in this frame. An entry's encoding starts with its id.
pub(super) fn entry_id(frame: &[u8]) -> Option<EntryId> {
    let body = frame.get(FRAME_HEADER_BYTES..)?;
    postcard::take_from_bytes(body).ok().map(|(entry_id, _)| entry_id)
}

/// Whether `frame` is exactly one intact frame of the entry `expected`.
pub(super) fn is_whole(frame: &[u8], expected: EntryId) -> bool {
    let Some((header, body)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return false;
    };
    split_header(*header) == (body.len(), crc32c::crc32c(body)) && entry_id(frame) == Some(expected)
}

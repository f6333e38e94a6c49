//! Fuzzes batches of entries, as a node receives them from a coordinator or reads them from its log.
//!
//! The entries of an accepted batch must follow `prev` without a gap, and must re-encode to the same bytes. A batch
//! with a missing or an extra byte must be rejected.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use quorate_fuzz::{check_encoded_again, checksums, choose};
use quorate_protocol::entry::{FRAME_HEADER_BYTES, decode_batch, decode_frames};
use quorate_protocol::entry_id::EntryId;

fuzz_target!(|data: &[u8]| {
    let Some((fixed, rest)) = choose(data) else { return };
    let Some((prev, rest)) = rest.split_first_chunk::<16>() else { return };
    let number = |at: usize| u64::from_le_bytes(prev[at..at + 8].try_into().expect("eight"));
    let prev = EntryId::new(number(0), number(8));
    let mut batch = rest.to_vec();
    if fixed & 1 == 1 {
        checksums::batch(&mut batch);
    }
    let batch = Bytes::from(batch);
    let Ok(frames) = decode_batch(prev, &batch) else { return };

    let mut before = prev;
    let mut end = 0;
    let mut again = BytesMut::new();
    for frame in &frames {
        let entry_id = frame.entry.id;
        assert!(entry_id.index.follows(before.index) && entry_id.epoch >= before.epoch);
        assert_eq!(frame.start, end);
        let from = again.len();
        frame.entry.encode(&mut again);
        let body = &batch[frame.start + FRAME_HEADER_BYTES..frame.end];
        let body_again = &again[from + FRAME_HEADER_BYTES..];
        check_encoded_again(body, body_again);
        (before, end) = (entry_id, frame.end);
    }
    assert_eq!(end, batch.len());
    let again = again.freeze();
    let second = decode_batch(prev, &again).expect("it was just encoded");
    assert!(second.iter().map(|frame| &frame.entry).eq(frames.iter().map(|frame| &frame.entry)));

    let Some(last) = frames.last() else { return };
    assert!(decode_batch(prev, &batch.slice(..batch.len() - 1)).is_err(), "a missing byte");
    let mut longer = batch[last.start..last.end].to_vec();
    longer.push(0);
    let body = u32::try_from(longer.len() - FRAME_HEADER_BYTES).expect("inputs are short");
    longer[..4].copy_from_slice(&body.to_le_bytes());
    checksums::batch(&mut longer);
    assert!(decode_frames(&longer).any(|frame| frame.is_err()), "an extra byte");
});

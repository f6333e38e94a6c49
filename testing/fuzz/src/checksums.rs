//! Corrects the checksums and lengths in a fuzz input. An attacker can compute valid checksums, but random mutations
//! almost never produce them.

use xxhash_rust::xxh3::xxh3_64;

/// The header of an entry, and of a part of a snapshot: length and checksum.
const FRAME_HEADER_BYTES: usize = 8;

/// The offset of the groups in a segment.
const SEGMENT_HEADER_BYTES: usize = 4096;

/// The offset of the body in the header of a segment.
const SEGMENT_BODY_AT: usize = 20;

const GROUP_HEADER_BYTES: usize = 32;

const GROUP_MAGIC: &[u8] = b"QGRP";

/// Corrects the checksums of consecutive frames. The frames hold either entries or the parts of a snapshot.
pub fn batch(batch: &mut [u8]) {
    let mut rest = batch;
    while rest.len() >= FRAME_HEADER_BYTES {
        let end = FRAME_HEADER_BYTES.saturating_add(number(rest, 0));
        if end > rest.len() {
            return;
        }
        let (frame, next) = rest.split_at_mut(end);
        let sum = crc32c::crc32c(&frame[FRAME_HEADER_BYTES..]);
        frame[4..8].copy_from_slice(&sum.to_le_bytes());
        rest = next;
    }
}

/// Corrects the header and the groups of a log segment with this disk id and number.
pub fn segment(file: &mut [u8], disk_id: u128, segment: u64) {
    if file.len() < SEGMENT_HEADER_BYTES {
        return;
    }
    let (header, groups) = file.split_at_mut(SEGMENT_HEADER_BYTES);
    let end = SEGMENT_BODY_AT.saturating_add(number(header, 12)).min(header.len());
    let sum = crc32c::crc32c_append(
        crc32c::crc32c(&header[8..16]),
        &header[SEGMENT_BODY_AT.min(end)..end],
    );
    header[16..20].copy_from_slice(&sum.to_le_bytes());
    let mut name = [0; 24];
    name[..16].copy_from_slice(&disk_id.to_le_bytes());
    name[16..].copy_from_slice(&segment.to_le_bytes());
    fix_groups(groups, xxh3_64(&name));
}

fn fix_groups(groups: &mut [u8], salt: u64) {
    let mut rest = groups;
    while rest.len() >= GROUP_HEADER_BYTES && rest.starts_with(GROUP_MAGIC) {
        let batches_at = GROUP_HEADER_BYTES.saturating_add(number(rest, 24));
        let end = batches_at.saturating_add(number(rest, 28));
        if end > rest.len() {
            return;
        }
        let (group, next) = rest.split_at_mut(end);
        batch(&mut group[batches_at..]);
        group[8..16].copy_from_slice(&salt.to_le_bytes());
        let sum = crc32c::crc32c(&group[8..]);
        group[4..8].copy_from_slice(&sum.to_le_bytes());
        rest = next;
    }
}

/// Replaces the last word of a node's identity file by the correct checksum.
#[must_use]
pub fn identity(text: &str) -> String {
    let line = text.trim_end_matches('\n');
    let line = line.rsplit_once(' ').map_or(line, |(line, _)| line);
    format!("{line} {:08x}\n", crc32c::crc32c(line.as_bytes()))
}

/// Corrects the length and the checksum of a server's state file.
pub fn server_state(file: &mut [u8]) {
    let Some((header, body)) = file.split_first_chunk_mut::<20>() else { return };
    let length = u32::try_from(body.len()).expect("inputs are short");
    header[12..16].copy_from_slice(&length.to_le_bytes());
    let version = u32::from_le_bytes(*header[8..].first_chunk().expect("of 20 bytes"));
    header[16..20]
        .copy_from_slice(&quorate_server::shell::state_file::checksum(version, body).to_le_bytes());
}

/// Wraps `payload` in one transport frame.
#[must_use]
pub fn frame(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(1 + payload.len()).expect("inputs are short");
    [&length.to_le_bytes()[..], &[0], payload].concat()
}

fn number(bytes: &[u8], at: usize) -> usize {
    let four = bytes[at..at + 4].try_into().expect("four bytes");
    u32::from_le_bytes(four) as usize
}

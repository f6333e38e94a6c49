//! A compact encoding of a log's directory as a fuzz input. The encoding can express any log directory.

use quorate_faulty_disk::TornDisk;
use serde::{Deserialize, Serialize};

use crate::checksums;

/// The disk id in all logs.
pub const DISK_ID: u128 = 0xfeed;

/// The limits of a decoded directory.
const FILE_BYTES_MAX: usize = 64 << 10;
const FILES_MAX: usize = 16;

const HEADER_BYTES: usize = 4096;

/// A file of a log. Runs of zeros are left out.
#[derive(Debug, Serialize, Deserialize)]
pub struct File {
    /// An index in `KINDS`. Larger numbers give a file that does not belong to a log.
    kind: u8,
    number: u64,
    /// Whether to correct the checksums.
    fixed: bool,
    /// The file's length.
    bytes: u32,
    /// The leading bytes of the header.
    header: Vec<u8>,
    /// The leading bytes of the groups.
    groups: Vec<u8>,
}

const KINDS: [&str; 4] = ["log", "spare", "new", "lost"];

impl File {
    fn name(&self) -> String {
        let kind = KINDS.get(usize::from(self.kind)).unwrap_or(&"other");
        format!("{kind}-{:012}.seg", self.number)
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; (self.bytes as usize).min(FILE_BYTES_MAX)];
        // Spare and new files get no groups. The log reuses these files for new segments, and assumes that no old group
        // in them looks like part of the new segment. Only a forged file could break that assumption.
        let nothing = Vec::new();
        let is_reused = matches!(self.kind, 1 | 2);
        let groups = if is_reused { &nothing } else { &self.groups };
        for (at, part) in [(0, &self.header), (HEADER_BYTES, groups)] {
            if let Some(place) = content.get_mut(at..) {
                let fits = place.len().min(part.len());
                place[..fits].copy_from_slice(&part[..fits]);
            }
        }
        if self.fixed {
            checksums::segment(&mut content, DISK_ID, self.number);
        }
        content
    }
}

/// The directory that an input describes.
#[must_use]
pub fn decode(input: &[u8]) -> Option<TornDisk> {
    let files: Vec<File> = postcard::from_bytes(input).ok()?;
    let disk = TornDisk::default();
    for file in files.iter().take(FILES_MAX) {
        disk.put(&file.name(), &file.content());
    }
    Some(disk)
}

/// The input that describes the directory on `disk`.
///
/// # Panics
/// Panics if a file does not belong to a log.
#[must_use]
pub fn encode(disk: &TornDisk, fixed: bool) -> Vec<u8> {
    let file = |(name, content): (String, Vec<u8>)| {
        let (kind, number) = name.strip_suffix(".seg").unwrap().split_once('-').unwrap();
        let kind = KINDS.iter().position(|it| *it == kind).unwrap();
        let (header, groups) = content.split_at(HEADER_BYTES);
        File {
            kind: u8::try_from(kind).unwrap(),
            number: number.parse().unwrap(),
            fixed,
            bytes: u32::try_from(content.len()).unwrap(),
            header: trimmed(header),
            groups: trimmed(groups),
        }
    };
    let files: Vec<File> = disk.contents().into_iter().map(file).collect();
    postcard::to_vec(&files).unwrap()
}

/// The bytes without the zeros at their end.
fn trimmed(bytes: &[u8]) -> Vec<u8> {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    bytes[..end].to_vec()
}

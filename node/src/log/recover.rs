//! Recovers the contents of a log directory, without changing it.
//!
//! See "Recovery rules" in [`super`].

use std::io;

use bytes::{Bytes, BytesMut};
use quorate_protocol::ids::DiskId;

use super::epoch_index::EpochIndex;
use super::error::OpenError;
use super::files::{Files, LogFile};
use super::offset_index::OffsetIndex;
use super::segment::{self, FileName, SegmentHeader};
use super::state::{BrokenRule, LogState};
use super::{LogOp, group};

/// The problems that were found when the log was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// The number of bytes of an unfinished write that were truncated.
    pub torn_bytes: u64,
    /// The first corruption of acknowledged data. The log ends before it, and `lost_data` is set.
    pub rot: Option<Corruption>,
    /// The new names of the segments that were set aside.
    pub set_aside: Vec<String>,
}

/// Corruption of acknowledged data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct Corruption {
    /// The file.
    pub file: String,
    /// The offset in the file at which the corruption starts.
    pub offset: u64,
    /// A sentence that describes the corruption and identifies the file.
    pub what: String,
}

/// A segment of the log.
#[derive(Debug)]
pub(super) struct Segment<File> {
    pub(super) number: u64,
    pub(super) file: File,
    pub(super) bytes: u64,
    /// The offset at which the segment's last group ends.
    pub(super) used: u64,
    /// Every block before this offset has been written at least once, or is assumed to have been.
    pub(super) touched: u64,
}

/// The recovered contents of a log directory.
pub(super) struct RecoveredLog<File> {
    pub(super) index: OffsetIndex,
    /// The valid segments, oldest first.
    pub(super) segments: Vec<Segment<File>>,
    /// The sequence number of the next group.
    pub(super) sequence: u64,
    /// The last group of the last segment, and its offset.
    pub(super) last_group: Option<(u64, Vec<u8>)>,
    /// The highest number that any file has.
    pub(super) highest: u64,
    /// Segments to set aside.
    pub(super) invalid: Vec<u64>,
    /// The other files of the log.
    pub(super) others: Vec<FileName>,
    pub(super) report: OpenReport,
}

/// Reads everything in the directory. `begun` says that a log was created here earlier, so finding none is data loss.
pub(super) fn recover<F: Files>(
    files: &F,
    disk_id: DiskId,
    begun: bool,
) -> Result<RecoveredLog<F::File>, OpenError> {
    let place = files.place();
    let names = files.list().map_err(|source| io_error(&place, source))?;
    let mut names: Vec<FileName> = names.iter().filter_map(|it| FileName::parse(it)).collect();
    names.sort_unstable();
    let mut log = RecoveredLog {
        index: OffsetIndex::default(),
        segments: Vec::new(),
        sequence: 1,
        last_group: None,
        highest: names.iter().map(|name| name.number()).max().unwrap_or(0),
        invalid: Vec::new(),
        others: Vec::new(),
        report: OpenReport::default(),
    };
    let mut numbers = Vec::new();
    let mut found = Vec::new();
    for name in names {
        if let FileName::Segment(number) = name {
            numbers.push(number);
            found.push(open_segment(files, number, disk_id)?);
        } else {
            log.others.push(name);
        }
    }

    // Build the chain, newest segment first. An invalid header discards all newer segments.
    let mut chain: Vec<(Segment<F::File>, SegmentHeader)> = Vec::new();
    let mut bad_header = None;
    for (segment, header) in found.into_iter().rev() {
        if chain.last().is_some_and(|(_, next)| next.previous != segment.number) {
            // The next segment specifies a different predecessor.
            continue;
        }
        match header {
            Ok(header) => chain.push((segment, header)),
            Err(rot) => {
                chain.clear();
                bad_header = Some(rot);
            }
        }
    }
    check_start(chain.last().map(|(_, oldest)| oldest), &numbers, &log.others)?;
    let mut buffer = BytesMut::new();
    while log.report.rot.is_none()
        && let Some((segment, header)) = chain.pop()
    {
        let end = chain.last().map(|(_, next)| next.sequence);
        log.read_segment(segment, &header, end, &mut buffer)?;
    }

    let LogState { meta, epochs } = &mut log.index.state;
    let lost = match log.segments.first() {
        // An intact log never starts after `durable_applied`. So either the group that recorded a higher
        // `durable_applied` is lost, or the oldest segments are.
        Some(oldest) if epochs.base() > meta.durable_applied => {
            let file = FileName::Segment(oldest.number).to_string();
            let what =
                format!("the end of the log is damaged, or a file older than {file} is missing");
            Some(Corruption { file, offset: 0, what })
        }
        None if begun && numbers.is_empty() => {
            let what = "all log files are missing".to_owned();
            Some(Corruption { file: FileName::Segment(1).to_string(), offset: 0, what })
        }
        _ => None,
    };
    log.report.rot = log.report.rot.take().or(bad_header).or(lost);
    if log.report.rot.is_some() {
        // The flag is written in the next segment's header. That header also makes the truncation permanent, so both
        // become durable together.
        meta.lost_data = true;
        // The base of an intact log is never beyond `durable_applied`. If it is now, the group that raised
        // `durable_applied` was lost, so restore the value from the base.
        meta.durable_applied = meta.durable_applied.max(epochs.base());
    }
    numbers.retain(|it| log.segments.binary_search_by_key(it, |valid| valid.number).is_err());
    log.report.set_aside = numbers.iter().map(|it| FileName::Lost(*it).to_string()).collect();
    log.invalid = numbers;
    Ok(log)
}

/// A file with a segment's name, and its header.
type FoundSegment<File> = (Segment<File>, Result<SegmentHeader, Corruption>);

/// Returns the disk of the segment that starts with these bytes.
#[cfg(feature = "shell")]
pub(crate) fn owner_of_segment(start: &[u8]) -> Option<DiskId> {
    Some(SegmentHeader::decode(start.get(..segment::HEADER_BYTES)?, "").ok()??.disk_id)
}

fn open_segment<F: Files>(
    files: &F,
    number: u64,
    disk_id: DiskId,
) -> Result<FoundSegment<F::File>, OpenError> {
    let name = FileName::Segment(number).to_string();
    let failed = |source| io_error(&name, source);
    let file = files.open(&name).map_err(failed)?;
    let bytes = file.bytes().map_err(failed)?;
    let header_bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(segment::HEADER_BYTES);
    let mut header = vec![0; header_bytes];
    file.read_at(0, &mut header).map_err(failed)?;
    let rot = |offset, what: String| {
        Err(Corruption { file: name.clone(), offset, what: format!("{name} is damaged: {what}") })
    };
    let header = match SegmentHeader::decode(&header, &name)? {
        None => rot(0, "its header is invalid".to_owned()),
        Some(header) => {
            check_disk(&name, header.disk_id, disk_id)?;
            if header.number != number {
                let written = FileName::Segment(header.number);
                let why = format!("{name} was originally named {written}; rename it back");
                return Err(OpenError::Foreign(why));
            }
            if header.bytes == bytes {
                Ok(header)
            } else {
                rot(bytes, format!("it ends at byte {bytes}"))
            }
        }
    };
    Ok((Segment { number, file, bytes, used: 0, touched: bytes }, header))
}

/// Fails if a segment is missing. `oldest` is the header of the oldest segment in the chain, and `numbers` lists all
/// segment files. Segments are dropped oldest first, so a gap between two segments means that a file was lost.
fn check_start(
    oldest: Option<&SegmentHeader>,
    numbers: &[u64],
    others: &[FileName],
) -> Result<(), OpenError> {
    let missing = match oldest {
        Some(oldest) if numbers[0] < oldest.number && oldest.previous != 0 => oldest.previous,
        // There are no segments. An interrupted first start leaves only `new-` files, so any other file proves that a
        // log existed. In that case, report the number after the highest leftover file as missing.
        None if numbers.is_empty() => {
            let leftovers = others.iter().filter(|name| !matches!(name, FileName::New(_)));
            match leftovers.map(|name| name.number()).max() {
                Some(number) => number.saturating_add(1),
                None => return Ok(()),
            }
        }
        _ => return Ok(()),
    };
    Err(OpenError::Foreign(format!(
        "{} is missing; restore it, or move the node's directory aside to join as a new \
         node",
        FileName::Segment(missing)
    )))
}

impl<File: LogFile> RecoveredLog<File> {
    /// Reads the groups of the next segment. `end` is the sequence number of the following segment's first group, if a
    /// segment follows. All segments share `buffer`, because the allocator would keep a second one after it is freed.
    fn read_segment(
        &mut self,
        mut segment: Segment<File>,
        header: &SegmentHeader,
        end: Option<u64>,
        buffer: &mut BytesMut,
    ) -> Result<(), OpenError> {
        let name = FileName::Segment(segment.number).to_string();
        let broken = |offset: usize, rule: BrokenRule| {
            OpenError::Foreign(format!(
                "{name} has invalid contents at byte {offset} (violated rule: {rule}); restore \
                 this node's original files, or move the node's directory aside"
            ))
        };
        let state = &mut self.index.state;
        if self.segments.is_empty() {
            self.sequence = header.sequence;
            state.epochs = EpochIndex::empty(header.last);
        } else if header.sequence != self.sequence || header.last != state.epochs.last() {
            return Err(broken(0, "a segment must start where the previous one ends"));
        }
        state.meta = header.meta;
        state.check().map_err(|rule| broken(0, rule))?;

        let failed = |source| io_error(&name, source);
        let bytes = usize::try_from(segment.bytes).map_err(io::Error::other).map_err(failed)?;
        if bytes < segment::HEADER_BYTES {
            return Err(broken(0, "a segment must have a complete header"));
        }
        buffer.resize(bytes, 0);
        segment.file.read_at(0, buffer).map_err(failed)?;
        let content = buffer.split().freeze();
        let salt = segment::salt(header.disk_id, header.number);
        let mut at = segment::HEADER_BYTES;
        let mut last_group = None;
        while end.is_none_or(|end| self.sequence < end) {
            let rest = &content[at..];
            let next = group::Header::find(rest, salt).filter(|it| it.sequence == self.sequence);
            let Some((next, whole)) = next.and_then(|next| Some((next, next.whole(rest)?))) else {
                // This is corruption, a torn write, or simply the end of the log.
                if end.is_some() || group::any_within(rest, salt, self.sequence) {
                    let what = format!("{name} is damaged at byte {at}");
                    self.report.rot =
                        Some(Corruption { file: name.clone(), offset: at as u64, what });
                } else if let Some(torn) = group::Header::find(rest, salt) {
                    self.report.torn_bytes = torn.group_bytes().min(rest.len() as u64);
                }
                break;
            };
            let group = content.slice_ref(whole);
            self.apply_group(next, &group, segment.number, at).map_err(|rule| broken(at, rule))?;
            last_group = Some((at as u64, group));
            at += whole.len();
        }
        // Copy the group, so that it does not keep the whole segment in memory.
        self.last_group = last_group.map(|(at, group)| (at, group.to_vec()));
        segment.used = at as u64;
        self.segments.push(segment);
        Ok(())
    }

    fn apply_group(
        &mut self,
        header: group::Header,
        group: &Bytes,
        segment: u64,
        at: usize,
    ) -> Result<(), BrokenRule> {
        let mut at = at as u64 + header.batches_at();
        for op in &header.ops(group).ok_or("a group must consist of valid operations")? {
            if let LogOp::Append { prev, .. } = op
                && prev.index < self.index.state.epochs.base().index
            {
                // This append truncates the log to an entry whose segment was dropped later. Restart the log at that
                // entry. `recover` later checks that the log does not start after `durable_applied`.
                self.index.restart(*prev);
            }
            self.index.apply(op, segment, &mut at)?;
        }
        self.sequence = self.sequence.checked_add(1).ok_or("sequence numbers must not wrap")?;
        Ok(())
    }
}

/// Fails if a file belongs to another disk.
pub(crate) fn check_disk(file: &str, found: DiskId, expected: DiskId) -> Result<(), OpenError> {
    if found == expected {
        return Ok(());
    }
    Err(OpenError::Foreign(format!(
        "{file} belongs to disk {found}, but this is disk {expected}; restore this node's \
         original files, or move the node's directory aside"
    )))
}

pub(crate) fn io_error(file: &str, source: io::Error) -> OpenError {
    OpenError::Io { file: file.to_owned(), source }
}

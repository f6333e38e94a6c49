//! The log on disk: opening it for use, writing groups, dropping segments.
//!
//! [`super`] describes the layout, and why it is safe.

use std::collections::VecDeque;
use std::io;

use bytes::{Bytes, BytesMut};
use quorate_protocol::ids::{DiskId, Index, Revision};

use super::epoch_index::EpochIndex;
use super::error::OpenError;
use super::files::{Files, LogFile};
use super::offset_index::{Extent, OffsetIndex};
use super::recover::{self, OpenReport, RecoveredLog, Segment};
use super::segment::{self, FileName, SegmentHeader};
use super::{LogOp, Meta, PurgeProgress, ReadError, Retention, frame, group, state};

/// The maximum number of dropped segments that are kept as spares for reuse. Further segments are deleted. Reuse avoids
/// writing the blocks of a new file twice, and a busy log drops many segments at once after a checkpoint.
pub const SPARES_MAX: usize = 16;

/// The minimum length of a segment: twice the length of its header.
pub const SEGMENT_BYTES_MIN: u64 = 2 * segment::HEADER_BYTES as u64;

/// The maximum configurable length of a segment. A large group may still get a longer segment.
pub const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// The default length of a segment.
pub const SEGMENT_BYTES_DEFAULT: u64 = 16 << 20;

/// The approximate maximum number of bytes that one call drops. Each dropped segment costs a sync, during which no
/// entry is written.
const DROPPED_BYTES_MAX: u64 = 48 << 20;

/// The number of zero bytes that are written ahead of the groups in a new file. The first write to a block also changes
/// the file's metadata, so its sync takes three disk writes instead of one. Writing zeros ahead pays that cost once for
/// many small groups.
const TOUCH_BYTES: u64 = 256 << 10;

/// The length of a segment for a single large group is rounded up to a multiple of this value.
const ROUND_BYTES: u64 = 4096;

/// The start of the name of the empty file that records a finished purge.
const PURGED: &str = "purged-";

/// Options for storing a log on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskOptions {
    /// The disk the log belongs to.
    pub disk_id: DiskId,
    /// The length of a segment, from [`SEGMENT_BYTES_MIN`] to [`SEGMENT_BYTES_MAX`]. A group that does not fit gets a
    /// longer segment. The value may change between runs.
    pub segment_bytes: u64,
    /// A log was created in this directory before. If no log exists now, the node has lost data that it had
    /// acknowledged.
    pub begun: bool,
}

impl DiskOptions {
    /// The default options, for a directory that may never have had a log.
    #[must_use]
    pub const fn new(disk_id: DiskId) -> Self {
        Self { disk_id, segment_bytes: SEGMENT_BYTES_DEFAULT, begun: false }
    }
}

/// A node's log, in a directory that no other process uses.
///
/// After an error from any call but `read`, the log refuses every further call, and `epoch_index` and `meta` are no longer
/// valid. The caller must end the process, because a failed fsync must not be retried.
#[derive(Debug)]
pub struct DiskLog<F: Files> {
    segments: VecDeque<Segment<F::File>>,
    files: F,
    options: DiskOptions,
    index: OffsetIndex,
    /// The sequence number of the next group.
    sequence: u64,
    /// The highest number any segment ever had.
    highest_number: u64,
    /// The numbers of the spares.
    spares: Vec<u64>,
    /// During a purge, its revision and the number of the first segment that was started for it.
    purging: Option<(Revision, u64)>,
    /// Set before each change and cleared when it succeeds.
    failed: bool,
}

impl<F: Files> DiskLog<F> {
    /// Opens the log in a directory, or creates one if none exists.
    ///
    /// If the report contains corruption (`rot`), the log ends before the corruption and is marked, because the node
    /// has lost data that it had acknowledged.
    ///
    /// # Errors
    /// Fails if the directory belongs to something else, has another format or is incomplete, or if the disk fails.
    ///
    /// # Panics
    /// Panics if the segment length is out of bounds.
    pub fn open(files: F, options: DiskOptions) -> Result<(Self, OpenReport), OpenError> {
        let bounds = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
        assert!(bounds.contains(&options.segment_bytes), "segments of {bounds:?} bytes");
        let place = files.place();
        let found = recover::recover(&files, options.disk_id, options.begun)?;
        Self::finish_open(files, options, found)
            .map_err(|source| OpenError::Io { file: place, source })
    }

    /// Opens a log only to read it, and changes no file.
    ///
    /// # Errors
    /// Fails like [`open`](Self::open).
    pub fn inspect(files: F, options: DiskOptions) -> Result<Self, OpenError> {
        let mut found = recover::recover(&files, options.disk_id, options.begun)?;
        Ok(Self::of(files, options, &mut found))
    }

    fn of(files: F, options: DiskOptions, found: &mut RecoveredLog<F::File>) -> Self {
        Self {
            segments: std::mem::take(&mut found.segments).into(),
            files,
            options,
            index: std::mem::take(&mut found.index),
            sequence: found.sequence,
            highest_number: found.highest,
            spares: Vec::new(),
            purging: None,
            failed: false,
        }
    }

    /// Makes the recovered data durable, sets invalid segments aside, and prepares for writing.
    fn finish_open(
        files: F,
        options: DiskOptions,
        mut found: RecoveredLog<F::File>,
    ) -> io::Result<(Self, OpenReport)> {
        let mut log = Self::of(files, options, &mut found);
        let RecoveredLog { others, invalid, report, .. } = found;
        if let (Some(last), Some((at, group))) = (log.segments.back(), &found.last_group) {
            // The last group may never have been synced, or its sync may have failed.
            last.file.write_at(*at, group)?;
            last.file.sync()?;
        }
        log.files.sync_names()?;
        log.clean_up(&others)?;
        if log.segments.is_empty() || report.rot.is_some() || report.torn_bytes > 0 {
            log.start_segment(0)?;
        }
        // Set the invalid segments aside only now. Until the new segment's header is written, they are still part of
        // the chain.
        log.set_aside(&invalid, &others, report.rot.is_some())?;
        Ok((log, report))
    }

    /// Returns the ids of the entries that the log holds.
    #[must_use]
    pub fn epochs(&self) -> &EpochIndex {
        &self.index.state.epochs
    }

    /// Returns the log's metadata.
    #[must_use]
    pub fn meta(&self) -> &Meta {
        &self.index.state.meta
    }

    /// Returns the total length of the log's segments, excluding the spares (up to [`SPARES_MAX`]).
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Makes all of `ops` durable, in order and atomically: either all or none of them survive a crash. Does nothing if
    /// `ops` is empty.
    ///
    /// # Errors
    /// Fails if the disk fails. Whether the operations are durable is then unknown.
    ///
    /// # Panics
    /// Panics if an operation violates a rule of [`LogOp`], or the group is longer than
    /// [`GROUP_BYTES_MAX`](super::GROUP_BYTES_MAX).
    pub fn write(&mut self, ops: &[LogOp]) -> io::Result<()> {
        self.check_usable()?;
        if ops.is_empty() {
            return Ok(());
        }
        state::debug_check(ops);
        self.failed = true;
        self.write_group(ops)?;
        self.failed = false;
        Ok(())
    }

    /// Returns the frames of the entries that follow `after`: at most `bytes_max` bytes, but at least one entry. The
    /// result is empty at the end of the log.
    pub fn read(&self, after: Index, bytes_max: usize) -> Result<Bytes, ReadError> {
        self.check_usable()?;
        let base = self.epochs().base();
        if after < base.index {
            return Err(ReadError::Dropped(base));
        }
        let mut frames = BytesMut::new();
        for extent in self.index.from(Index(after.0.saturating_add(1))) {
            if !self.read_extent(extent, after, bytes_max, &mut frames)? {
                break;
            }
        }
        Ok(frames.freeze())
    }

    /// Verifies and adds the frames of the entries that follow `after`. Returns `false` once enough frames have been
    /// read.
    fn read_extent(
        &self,
        extent: &Extent,
        after: Index,
        bytes_max: usize,
        frames: &mut BytesMut,
    ) -> Result<bool, ReadError> {
        let nth = self.segments.partition_point(|segment| segment.number < extent.segment);
        let name = FileName::Segment(extent.segment);
        let mut content = vec![0; extent.bytes as usize];
        let read = self.segments[nth].file.read_at(extent.offset.into(), &mut content);
        read.map_err(|error| at(name, &error))?;
        let mut rest = &content[..];
        for index in (extent.first.0..=extent.last().0).map(Index) {
            let offset = u64::from(extent.offset) + (content.len() - rest.len()) as u64;
            let damaged = || ReadError::Damaged { index, file: name.to_string(), offset };
            let length = frame::length(rest).filter(|length| *length <= rest.len());
            let (frame, behind) = rest.split_at(length.ok_or_else(damaged)?);
            rest = behind;
            if index <= after {
                continue;
            }
            if !frames.is_empty() && frames.len().saturating_add(frame.len()) > bytes_max {
                return Ok(false);
            }
            let entry_id = self.epochs().id_at(index).expect("extents are within the log");
            if !frame::is_whole(frame, entry_id) {
                return Err(damaged());
            }
            frames.extend_from_slice(frame);
        }
        Ok(frames.len() < bytes_max)
    }

    /// Drops segments whose entries are all at or below `through`, except for the tail that `keep` specifies. One call
    /// drops only a limited amount, unless the log is over its size limit.
    ///
    /// A log that is over its size limit keeps no tail. When large groups alternate with small ones, segments are
    /// mostly empty, so even a short tail could exceed the limit and block writes permanently.
    ///
    /// # Panics
    /// Panics if `through` is beyond `durable_applied`.
    pub fn shorten(&mut self, through: Index, keep: Retention) -> io::Result<()> {
        self.check_usable()?;
        let applied = self.meta().durable_applied.index;
        assert!(through <= applied, "only what is durably applied is dropped");
        self.failed = true;
        let mut dropped = 0;
        while self.segments.len() > 1 {
            let is_full = self.bytes() > keep.bytes_max;
            let later = self.segments.iter().skip(1);
            let tail_bytes: u64 = later.map(|it| it.used - segment::HEADER_BYTES as u64).sum();
            let is_needed_for_tail = !is_full && tail_bytes < keep.tail_bytes;
            let is_kept = |last| last > through || is_needed_for_tail;
            // Segments from before a `Rebase` have no entries (`None`), and are always dropped.
            let last = self.index.last_within(self.segments[0].number);
            let has_dropped_enough = !is_full && dropped >= DROPPED_BYTES_MAX;
            if last.is_some_and(is_kept) || has_dropped_enough {
                break;
            }
            dropped += self.segments[0].bytes;
            self.drop_oldest()?;
        }
        self.failed = false;
        Ok(())
    }

    /// Takes the next step of the purge with this revision, which deletes every file that held entries when the purge
    /// began. Call it again until it is done. It drops only segments whose entries are all at or below `through`.
    ///
    /// # Panics
    /// Panics if `through` is beyond `durable_applied`.
    pub fn purge(&mut self, revision: Revision, through: Index) -> io::Result<PurgeProgress> {
        self.check_usable()?;
        assert!(
            through <= self.meta().durable_applied.index,
            "only what is durably applied is dropped"
        );
        let marker = format!("{PURGED}{revision}");
        let names = self.files.list()?;
        if names.contains(&marker) {
            return Ok(PurgeProgress::Done(revision));
        }
        self.failed = true;
        if self.purging.is_none_or(|(begun, _)| begun != revision) {
            // A reused file keeps its old bytes, so the new segment must not be one.
            while let Some(spare) = self.spares.pop() {
                self.files.remove(&FileName::Spare(spare).to_string())?;
            }
            self.start_segment(0)?;
            self.purging = Some((revision, self.highest_number));
        }
        let (_, first_new) = self.purging.expect("it was just set");
        while self.segments[0].number < first_new {
            let last = self.index.last_within(self.segments[0].number);
            if last.is_some_and(|last| last > through) {
                let old = self.segments.iter().take_while(|it| it.number < first_new);
                let needed = old.filter_map(|it| self.index.last_within(it.number)).max();
                self.failed = false;
                return Ok(PurgeProgress::NeedsCheckpoint(needed.unwrap_or_default()));
            }
            self.drop_oldest()?;
        }
        for name in names.iter().filter(|name| name.starts_with(PURGED)) {
            self.files.remove(name)?;
        }
        self.files.create(&marker, 0)?.sync()?;
        self.files.sync_names()?;
        self.purging = None;
        self.failed = false;
        Ok(PurgeProgress::Done(revision))
    }

    /// Sets invalid segments aside for the operator. Keeps only the segments from the latest corruption, so that they
    /// do not fill the disk.
    fn set_aside(&self, invalid: &[u64], others: &[FileName], damaged: bool) -> io::Result<()> {
        if invalid.is_empty() {
            return Ok(());
        }
        if damaged {
            for lost in others.iter().filter(|name| matches!(name, FileName::Lost(_))) {
                self.files.remove(&lost.to_string())?;
            }
        }
        for number in invalid {
            self.rename(FileName::Segment(*number), FileName::Lost(*number))?;
        }
        self.files.sync_names()
    }

    /// Removes unfinished files, surplus spares, and spares of a different length.
    fn clean_up(&mut self, others: &[FileName]) -> io::Result<()> {
        for name in others {
            match *name {
                FileName::New(_) => self.files.remove(&name.to_string())?,
                FileName::Spare(number) => {
                    let bytes = self.files.open(&name.to_string())?.bytes()?;
                    if bytes == self.options.segment_bytes && self.spares.len() < SPARES_MAX {
                        self.spares.push(number);
                    } else {
                        self.files.remove(&name.to_string())?;
                    }
                }
                FileName::Lost(_) | FileName::Segment(_) => {}
            }
        }
        Ok(())
    }

    fn rename(&self, from: FileName, to: FileName) -> io::Result<()> {
        self.files.rename(&from.to_string(), &to.to_string()).map_err(|error| at(from, &error))
    }

    fn check_usable(&self) -> io::Result<()> {
        let why = "the log failed earlier and accepts no more operations; restart the node";
        if self.failed { Err(io::Error::other(why)) } else { Ok(()) }
    }

    fn write_group(&mut self, ops: &[LogOp]) -> io::Result<()> {
        let next = self.sequence.checked_add(1).ok_or_else(no_number_left)?;
        let (mut group, batches_at) = group::encode(ops);
        let bytes = group.len() as u64;
        if self.segments.back().is_none_or(|segment| segment.bytes - segment.used < bytes) {
            self.start_segment(bytes)?;
        }
        let segment = self.segments.back_mut().expect("one was started if there was none");
        let salt = segment::salt(self.options.disk_id, segment.number);
        group::seal(&mut group, salt, self.sequence);
        let mut batches_at = segment.used + batches_at as u64;
        for op in ops {
            if let Err(rule) = self.index.apply(op, segment.number, &mut batches_at) {
                panic!("{rule}");
            }
        }
        if segment.used + bytes > segment.touched {
            let ahead = if bytes < TOUCH_BYTES { TOUCH_BYTES } else { 0 };
            segment.touched = (segment.used + bytes + ahead).min(segment.bytes);
            group.resize((segment.touched - segment.used) as usize, 0);
        }
        let written = segment.file.write_at(segment.used, &group);
        let written = written.and_then(|()| segment.file.sync());
        written.map_err(|error| at(FileName::Segment(segment.number), &error))?;
        segment.used += bytes;
        self.sequence = next;
        Ok(())
    }

    /// Starts the next segment, with space for a group of `group_bytes`.
    fn start_segment(&mut self, group_bytes: u64) -> io::Result<()> {
        let needed = (segment::HEADER_BYTES as u64 + group_bytes).next_multiple_of(ROUND_BYTES);
        let number = self.highest_number.checked_add(1).ok_or_else(no_number_left)?;
        let header = SegmentHeader {
            disk_id: self.options.disk_id,
            number,
            previous: self.segments.back().map_or(0, |segment| segment.number),
            bytes: needed.max(self.options.segment_bytes),
            sequence: self.sequence,
            meta: self.index.state.meta,
            last: self.index.state.epochs.last(),
        };
        let name = FileName::Segment(number);
        let (file, is_new) = self.make_segment(&header).map_err(|error| at(name, &error))?;
        self.highest_number = number;
        self.segments.push_back(Segment {
            number,
            file,
            bytes: header.bytes,
            used: segment::HEADER_BYTES as u64,
            touched: if is_new { 0 } else { header.bytes },
        });
        Ok(())
    }

    /// Creates the file for a segment. The file gets its final name only once its header is durable. Also returns
    /// whether its blocks have never been written.
    fn make_segment(&mut self, header: &SegmentHeader) -> io::Result<(F::File, bool)> {
        let fits = header.bytes == self.options.segment_bytes;
        let (was, file, is_new) = match self.spares.pop_if(|_| fits) {
            Some(number) => {
                let spare = FileName::Spare(number);
                (spare, self.files.open(&spare.to_string())?, false)
            }
            None => {
                let new = FileName::New(header.number);
                (new, self.files.create(&new.to_string(), header.bytes)?, true)
            }
        };
        file.write_at(0, &header.encode())?;
        file.sync()?;
        self.rename(was, FileName::Segment(header.number))?;
        self.files.sync_names()?;
        Ok((file, is_new))
    }

    fn drop_oldest(&mut self) -> io::Result<()> {
        let Some(Segment { number, bytes, .. }) = self.segments.pop_front() else { return Ok(()) };
        self.index.drop_segments(number);
        let is_wanted = self.spares.len() < SPARES_MAX && self.purging.is_none();
        if bytes == self.options.segment_bytes && is_wanted {
            self.rename(FileName::Segment(number), FileName::Spare(number))?;
            self.spares.push(number);
        } else {
            let name = FileName::Segment(number);
            self.files.remove(&name.to_string()).map_err(|error| at(name, &error))?;
        }
        // Sync the directory after each dropped segment. Otherwise a crash could leave a gap between segments, or a
        // reused file could reappear under its old segment name.
        self.files.sync_names()
    }
}

/// Returns the error for exhausted segment or sequence numbers, which only a forged file can cause.
fn no_number_left() -> io::Error {
    io::Error::other("the log has run out of sequence numbers; move the node's directory aside")
}

/// Adds the name of the file to an error.
fn at(name: FileName, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{name}: {error}"))
}

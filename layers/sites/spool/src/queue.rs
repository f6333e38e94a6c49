//! The on-disk queue of lines that wait to be confirmed.
//!
//! Lines are appended to the newest segment, and read from the oldest. A segment is deleted when none of its lines is
//! waiting. If a waiting line is corrupt, the rest of its segment is lost, but the spool continues, because devices
//! usually run unattended. Confirmed lines are never read again, so their corruption is harmless.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use quorate_delivery::Lines;
use quorate_disk::RecordFile;

use crate::files::{self, DAMAGED, DONE, Segment};
use crate::segment::{LINE_BYTES_MAX, Mark, RECORD_HEAD_BYTES, SegmentPosition, records};

/// The size at which a new segment is started. A small spool uses smaller segments, so that it has at least
/// [`SEGMENTS_MIN`].
const SEGMENT_BYTES_MAX: u64 = 1 << 20;
const SEGMENTS_MIN: u64 = 8;

/// The maximum number of bytes returned by one [`Queue::peek`], unless its first line is longer.
const BATCH_BYTES_MAX: u64 = 128 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The position just after this line.
    pub place: SegmentPosition,
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
pub struct Queue {
    dir: PathBuf,
    bytes_max: u64,
    /// The segments, oldest first. Never empty.
    segments: VecDeque<Segment>,
    /// The newest durable line, which is the last line of the newest segment.
    last: Mark,
    /// The position after the last line that is no longer waiting. Always in the oldest segment.
    done: SegmentPosition,
    done_file: File,
    /// The number of lines dropped, refused or damaged since startup.
    left_out: u64,
    warn: fn(&str),
}

impl Queue {
    /// Opens the queue. The caller must have locked the directory. `warn` receives a message whenever lines are lost.
    pub fn open(dir: &Path, bytes_max: u64, warn: fn(&str)) -> io::Result<Self> {
        let done = files::read_done(dir);
        let mut segments = VecDeque::new();
        for path in files::segment_paths(dir)? {
            match Segment::open(&path)? {
                Some(segment) => segments.push_back(segment),
                None => {
                    fs::rename(&path, dir.join(DAMAGED))?;
                    let path = path.display();
                    warn(&format!("{path} is damaged; its lines are lost"));
                }
            }
        }
        let last = segments.back_mut().map(|it| recover(dir, it, done, warn)).transpose()?;
        // After damage, the numbers and times of published lines must not be used again.
        let last = match last.filter(|last| last.number >= done.mark.number) {
            Some(last) => last,
            None => {
                segments.push_back(Segment::create(dir, done.mark)?);
                done.mark
            }
        };
        // The previous process may have been killed before it synced the directory entry of a new segment.
        quorate_disk::sync(dir)?;
        let mut options = File::options();
        options.write(true).create(true).truncate(false).mode(0o600);
        let mut queue = Self {
            dir: dir.to_owned(),
            bytes_max,
            last,
            done: SegmentPosition::first(segments[0].before),
            done_file: options.open(dir.join(DONE))?,
            segments,
            left_out: 0,
            warn,
        };
        let place = queue.find_from(done.mark.number.max(queue.done.mark.number), done)?;
        queue.advance(place)?;
        Ok(queue)
    }

    pub fn last(&self) -> Mark {
        self.last
    }

    pub fn done(&self) -> Mark {
        self.done.mark
    }

    pub fn waiting(&self) -> u64 {
        self.last.number - self.done.mark.number
    }

    pub fn left_out(&self) -> u64 {
        self.left_out
    }

    /// Returns whether the queue is full. A queue with only one segment is never full, because the newest segment
    /// cannot be deleted to free space.
    pub fn is_full(&self) -> bool {
        let bytes: u64 = self.segments.iter().map(|segment| segment.bytes).sum();
        bytes >= self.bytes_max && self.can_shrink()
    }

    /// Returns whether dropping the oldest lines would free disk space.
    pub fn can_shrink(&self) -> bool {
        self.segments.len() > 1
    }

    /// Durably appends the first line of `lines`, and as many further lines as fit into the same segment, with one
    /// sync. Returns the number of appended lines. After an error other than a full disk, the caller must not append again.
    pub fn append(&mut self, lines: &[Vec<u8>], now_us: u64) -> io::Result<usize> {
        let segment_bytes = (self.bytes_max / SEGMENTS_MIN).min(SEGMENT_BYTES_MAX);
        if self.newest_segment().bytes >= segment_bytes {
            self.begin_segment()?;
        }
        let offset = self.newest_segment().bytes;
        let mut last = self.last;
        let mut bytes = Vec::new();
        for line in lines {
            last = last.append(line, now_us, &mut bytes);
            if offset + bytes.len() as u64 >= segment_bytes {
                break;
            }
        }
        // Open the file each time, so that a deleted segment causes an error instead of accepting lines that can never
        // be read.
        let mut file = RecordFile::reopen(&self.newest_segment().path, offset)?;
        file.append(&bytes);
        file.sync()?;
        self.newest_segment().bytes = file.end();
        let count = last.number - self.last.number;
        self.last = last;
        Ok(count as usize)
    }

    /// Returns up to `lines_max` of the oldest waiting lines. The result is empty only if no lines are waiting.
    pub fn peek(&mut self, lines_max: usize) -> io::Result<Vec<Line>> {
        while self.waiting() > 0 {
            for length in [BATCH_BYTES_MAX, (RECORD_HEAD_BYTES + LINE_BYTES_MAX) as u64] {
                let bytes = self.segments[0].read(self.done.offset, length)?;
                let lines = records(&bytes, self.done).take(lines_max);
                let lines: Vec<_> =
                    lines.map(|(place, line)| Line { place, bytes: line.to_vec() }).collect();
                if !lines.is_empty() {
                    return Ok(lines);
                }
            }
            keep_damaged(&self.dir, &self.segments[0], self.done.offset);
            self.drop_oldest("they are damaged on disk")?;
        }
        Ok(Vec::new())
    }

    /// Marks the lines up to `place` as no longer waiting. Does nothing if those lines were dropped after they were
    /// read.
    pub fn finish(&mut self, place: SegmentPosition) -> io::Result<()> {
        if place.mark.number <= self.done.mark.number {
            return Ok(());
        }
        self.advance(place)
    }

    /// Returns the position after line `number`, which must be between `done` and `last`. If that line is damaged,
    /// returns the next known position.
    pub fn find(&self, number: u64) -> io::Result<SegmentPosition> {
        self.find_from(number, self.done)
    }

    fn find_from(&self, number: u64, known: SegmentPosition) -> io::Result<SegmentPosition> {
        let index = self.segments.partition_point(|segment| segment.before.number <= number) - 1;
        let place = self.segments[index].seek(number, known)?;
        if place.mark.number == number {
            return Ok(place);
        }
        Ok(match self.segments.get(index + 1) {
            Some(next) => SegmentPosition::first(next.before),
            None => SegmentPosition { mark: self.last, offset: self.segments[index].bytes },
        })
    }

    /// Drops the lines of the oldest segment.
    pub fn drop_oldest(&mut self, why: &str) -> io::Result<()> {
        if self.segments.len() == 1 {
            self.begin_segment()?;
        }
        let next = SegmentPosition::first(self.segments[1].before);
        let (from, to) = (self.done.mark.number + 1, next.mark.number);
        (self.warn)(&format!("dropped lines {from} to {to}: {why}"));
        self.left_out += next.mark.number - self.done.mark.number;
        self.advance(next)
    }

    /// Returns whether only confirmed lines take up space.
    pub fn has_only_confirmed(&self) -> bool {
        self.waiting() == 0 && self.segments[0].before != self.last
    }

    /// Replaces the only segment with an empty one, on a disk that has no room for both.
    pub fn delete_confirmed(&mut self) -> io::Result<()> {
        assert!(self.has_only_confirmed(), "no waiting line is deleted");
        // Until the new segment exists, only this file has the number of the last line.
        self.done_file.sync_data()?;
        fs::remove_file(&self.segments[0].path)?;
        self.segments[0] = Segment::create(&self.dir, self.last)?;
        self.advance(SegmentPosition::first(self.last))
    }

    /// Counts a line that will not be published. To limit the log output, warns only about the 1st, 2nd, 4th, 8th and
    /// so on of these lines.
    pub fn leave_out(&mut self, why: &str) {
        self.left_out += 1;
        if self.left_out.is_power_of_two() {
            (self.warn)(&format!("{why} (lines skipped so far: {})", self.left_out));
        }
    }

    fn newest_segment(&mut self) -> &mut Segment {
        self.segments.back_mut().expect("there is always a segment")
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        self.segments.push_back(Segment::create(&self.dir, self.last)?);
        self.advance(self.done)
    }

    fn advance(&mut self, place: SegmentPosition) -> io::Result<()> {
        assert!(place.mark.number <= self.last.number, "only durable lines are published");
        self.done = place;
        while let Some(next) = self.segments.get(1)
            && next.before.number <= place.mark.number
        {
            if next.before.number == place.mark.number {
                self.done = SegmentPosition::first(next.before);
            }
            fs::remove_file(&self.segments[0].path)?;
            self.segments.pop_front();
        }
        // No sync is needed: after a power failure, the position key or the receipt moves this mark again.
        self.done_file.write_all_at(&self.done.encode(), 0)
    }
}

impl Lines for Queue {
    fn deleted(&self) -> u64 {
        self.done.mark.number
    }

    fn newest(&self) -> u64 {
        self.last.number
    }

    fn sum_of(&self, line: u64) -> io::Result<Option<u32>> {
        let mark = if line == self.deleted() { self.done.mark } else { self.find(line)?.mark };
        Ok((mark.number == line).then_some(mark.sum))
    }

    fn delete_through(&mut self, line: u64) -> io::Result<()> {
        self.finish(self.find(line)?)
    }
}

/// Truncates an incomplete write at the end of the newest segment. Returns the segment's last line.
fn recover(
    dir: &Path,
    newest: &mut Segment,
    done: SegmentPosition,
    warn: fn(&str),
) -> io::Result<Mark> {
    let end = newest.seek(u64::MAX, done)?;
    // This call syncs the file. Otherwise a line could be published and then lost in a power failure, and its number
    // would be reused.
    let mut file = RecordFile::recover(&newest.path)?;
    if end.offset < newest.bytes {
        keep_damaged(dir, newest, end.offset);
        warn(&format!(
            "discarded {} bytes after line {} that were incomplete or damaged",
            newest.bytes - end.offset,
            end.mark.number
        ));
        file.truncate(end.offset)?;
        newest.bytes = end.offset;
    }
    Ok(end.mark)
}

/// Saves the rest of a segment for manual inspection. Ignores errors, because the disk may be full.
fn keep_damaged(dir: &Path, segment: &Segment, offset: u64) {
    if let Ok(bytes) = segment.read(offset, u64::MAX)
        && !bytes.is_empty()
    {
        let _ = fs::write(dir.join(DAMAGED), bytes);
    }
}

#[cfg(test)]
mod tests;

//! Reads standard input into the queue, on a thread of its own.
//!
//! All lines from one read share one sync. During the sync, the next lines accumulate in the pipe.
//!
//! A read can end in the middle of a line. If the spool then stops while its input stays open, the next spool would
//! take the rest of that line for a whole one. The file `partial` tells the next spool to drop it. The two parts are
//! not joined, because the writer may have restarted in between.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::mem;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::args::WhenFull;
use super::shared::{SpoolState, disk_failure};
use crate::files::{PARTIAL, is_disk_full};
use crate::segment::LINE_BYTES_MAX;
use quorate_cli_io::data::time::span;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;

/// The maximum size of one read, which is the capacity of a pipe.
const READ_BYTES_MAX: usize = 64 << 10;

/// The spool warns if the clock is this far behind the time of the last line.
const CLOCK_BEHIND_US_MAX: u64 = 1_000_000;

/// The time to wait for a signal if the input ends in the middle of a line. A signal for a whole pipeline may end the
/// writer before the spool notices it.
const SIGNAL_DELAY: Duration = Duration::from_millis(100);

/// The pause before the spool tries a full disk again.
const FULL_DISK_PAUSE: Duration = Duration::from_millis(200);

/// The size of the file `partial`, which holds two numbers.
const NOTE_BYTES: usize = 48;

/// Reads lines into the queue until standard input ends.
pub(super) fn read(to: &SpoolState, when_full: WhenFull) -> Result<(), Failure> {
    let unreadable = || Failure::cannot("read standard input");
    let mut from = File::from(io::stdin().as_fd().try_clone_to_owned().map_err(unreadable())?);
    let mut note = PartialNote::open(&to.dir, &from).map_err(disk_failure(&to.dir))?;
    // A file that is read from its beginning cannot start in the middle of a line.
    let mut is_cut = note.is_set && !from.stream_position().is_ok_and(|offset| offset == 0);
    let mut writer = Writer { shared: to, when_full, is_full: false, is_clock_behind: false };
    let mut splitter = Splitter::default();
    let mut buffer = vec![0; READ_BYTES_MAX];
    loop {
        let length = match from.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read.map_err(unreadable())?,
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let bytes = &buffer[..length];
        let noted = note.set(bytes.last().is_some_and(|last| *last != b'\n'));
        let mut found = if length == 0 { splitter.end() } else { splitter.split(bytes) };
        if length == 0 && !found.is_empty() && is_stopped_soon(to) {
            found.clear();
            to.lock().leave_out("dropped the last line, because the signal may have cut it off");
        }
        if !found.is_empty() && mem::take(&mut is_cut) {
            found.remove(0);
            to.lock().leave_out(
                "dropped the first line, because the previous spool stopped after reading a part of it",
            );
        }
        for _ in found.iter().filter(|line| line.is_none()) {
            to.lock().leave_out("dropped a line that is longer than 1 MiB");
        }
        let lines: Vec<_> = found.into_iter().flatten().collect();
        writer.write(&lines, now.as_micros() as u64).and(noted).map_err(disk_failure(&to.dir))?;
        if length == 0 {
            return Ok(());
        }
    }
}

fn is_stopped_soon(shared: &SpoolState) -> bool {
    std::thread::sleep(SIGNAL_DELAY);
    shared.is_stopping.load(Relaxed)
}

/// The file `partial`. It needs no sync, because no pipe survives a power failure. It is overwritten in place, which
/// works on a full disk.
struct PartialNote {
    file: File,
    /// The device and inode of the input.
    input: String,
    /// Whether the file names this input.
    is_set: bool,
}

impl PartialNote {
    fn open(dir: &Path, input: &File) -> io::Result<Self> {
        let mut options = File::options();
        let file = options.read(true).write(true).create(true).open(dir.join(PARTIAL))?;
        let noted = io::read_to_string(&file).unwrap_or_default();
        file.write_all_at(format!("{noted:NOTE_BYTES$}").as_bytes(), 0)?;
        let metadata = input.metadata()?;
        let input = format!("{} {}", metadata.dev(), metadata.ino());
        Ok(Self { file, is_set: noted.trim_end() == input, input })
    }

    fn set(&mut self, is_partial: bool) -> io::Result<()> {
        if mem::replace(&mut self.is_set, is_partial) == is_partial {
            return Ok(());
        }
        let noted = if is_partial { self.input.as_str() } else { "" };
        self.file.write_all_at(format!("{noted:NOTE_BYTES$}").as_bytes(), 0)
    }
}

struct Writer<'a> {
    shared: &'a SpoolState,
    when_full: WhenFull,
    /// These two flags prevent repeated warnings. Each flag is set when its warning is printed, and cleared when the
    /// condition ends.
    is_full: bool,
    is_clock_behind: bool,
}

impl Writer<'_> {
    fn write(&mut self, mut lines: &[Vec<u8>], now_us: u64) -> io::Result<()> {
        while !lines.is_empty() {
            self.shared.unsaved.store(lines.len(), Relaxed);
            self.make_room()?;
            let mut queue = self.shared.lock_with_room();
            self.check_clock(queue.last().time_us.saturating_sub(now_us));
            match queue.append(lines, now_us) {
                Ok(count) => {
                    lines = &lines[count..];
                    self.is_full &= queue.waiting() > count as u64;
                    self.shared.news.notify_one();
                }
                Err(error) if !is_disk_full(&error) => return Err(error),
                Err(_) if queue.has_only_confirmed() => queue.delete_confirmed()?,
                Err(_) if self.when_full == WhenFull::Wait => {
                    drop(queue);
                    self.warn_of_waiting("the disk is full; free some space, or lower --bytes-max");
                    std::thread::sleep(FULL_DISK_PAUSE);
                }
                Err(_) if queue.can_shrink() => queue.drop_oldest("the disk is full")?,
                Err(_) => {
                    lines = &lines[1..];
                    queue.leave_out("dropped a new line, because the disk is full");
                }
            }
        }
        self.shared.unsaved.store(0, Relaxed);
        Ok(())
    }

    fn warn_of_waiting(&mut self, why: &str) {
        if !mem::replace(&mut self.is_full, true) {
            print_message(&format!(
                "warning: reading input only as space becomes free, because {why}"
            ));
        }
    }

    fn make_room(&mut self) -> io::Result<()> {
        let mut queue = self.shared.lock();
        while queue.is_full() && self.when_full == WhenFull::DropOldest {
            queue.drop_oldest("the spool is full; see --bytes-max")?;
        }
        if queue.is_full() {
            self.warn_of_waiting("the spool is full; see --bytes-max and --when-full");
        }
        Ok(())
    }

    fn check_clock(&mut self, behind_us: u64) {
        let was_behind = mem::replace(&mut self.is_clock_behind, behind_us > CLOCK_BEHIND_US_MAX);
        if self.is_clock_behind && !was_behind {
            print_message(&format!(
                "warning: the clock is {} behind the timestamp of the last line; until it catches \
                 up, lines get timestamps one microsecond apart",
                span(behind_us / 1_000)
            ));
        }
    }
}

/// Finds the lines in a stream of bytes. `None` stands for a line that is too long.
#[derive(Default)]
struct Splitter {
    /// The start of the next line. It is truncated once it is certainly too long.
    partial: Vec<u8>,
}

impl Splitter {
    fn split(&mut self, bytes: &[u8]) -> Vec<Option<Vec<u8>>> {
        let mut lines = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend(piece.strip_suffix(b"\n").unwrap_or(piece));
            self.partial.truncate(LINE_BYTES_MAX + b"\r\n".len());
            if piece.ends_with(b"\n") {
                self.partial.pop_if(|byte| *byte == b'\r');
                lines.push(self.take());
            }
        }
        lines
    }

    /// Returns the last line if the input ended without a newline.
    fn end(&mut self) -> Vec<Option<Vec<u8>>> {
        if self.partial.is_empty() { Vec::new() } else { vec![self.take()] }
    }

    fn take(&mut self) -> Option<Vec<u8>> {
        Some(mem::take(&mut self.partial)).filter(|line| line.len() <= LINE_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(input: &[u8], read_bytes: usize) -> Vec<Option<Vec<u8>>> {
        let mut splitter = Splitter::default();
        let mut lines: Vec<_> =
            input.chunks(read_bytes).flat_map(|it| splitter.split(it)).collect();
        lines.extend(splitter.end());
        lines
    }

    #[test]
    fn lines_do_not_depend_on_how_they_arrive() {
        let expected =
            [b"a".as_slice(), b"", b"\xff\0", b"b\rc", b"last"].map(|it| Some(it.to_vec()));
        for read_bytes in 1..20 {
            assert_eq!(lines(b"a\n\n\xff\0\r\nb\rc\nlast", read_bytes), expected);
        }
    }

    #[test]
    fn a_line_that_is_too_long_is_left_out_whole() {
        let longest = vec![b'x'; LINE_BYTES_MAX];
        for (end, length) in [("\r\n", Some(LINE_BYTES_MAX)), ("x\n", None), ("\r\rmore\n", None)] {
            let found = lines(&[&longest, end.as_bytes(), b"next\n"].concat(), READ_BYTES_MAX);
            let lengths: Vec<_> = found.iter().map(|line| line.as_ref().map(Vec::len)).collect();
            assert_eq!(lengths, [length, Some(4)]);
        }
    }
}

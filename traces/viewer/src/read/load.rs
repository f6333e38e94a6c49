//! Finds and reads the log files. A *segment* is the part of a process's log that one file holds.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use super::finding::{Finding, FindingCount, FindingKind, plural, plural_are};
use super::interner::{Interner, Symbol};
use super::line::{self, FieldIter, Header};
use super::{Event, Limits, NO_EVENT};
use quorate_traces::chrome::SPANS_EXTENSION;
use quorate_traces::record::LOG_EXTENSION;

/// The maximum length of an event's line. The recorder writes much shorter lines.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The maximum depth to which subdirectories are searched.
const DEPTH_MAX: usize = 4;

/// The maximum number of files that are read.
const FILES_MAX: usize = 10_000;

/// The events of one process in one file.
pub(crate) struct Segment {
    /// The index of the directory that the file was found in, among those to load.
    pub(crate) directory: usize,
    pub(crate) host: Symbol,
    /// The events, in file order.
    pub(crate) events: Vec<Event>,
    /// Whether the file ends in the middle of an event.
    pub(crate) torn: bool,
}

/// The data shared by all segments.
#[derive(Default)]
pub(crate) struct LogData {
    pub(crate) symbols: Interner,
    /// The concatenated details of all events.
    pub(crate) texts: String,
    /// The vector clock updates of all events, concatenated. Each event contributes the counters of other processes
    /// that changed since the previous event.
    pub(crate) changes: Vec<(Symbol, u64)>,
    pub(crate) findings: Vec<Finding>,
}

/// A log file.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogFile {
    path: PathBuf,
    /// The index of the file's directory among the directories to load.
    directory: usize,
    /// The size of the file when it was found. Its process may still be appending to it.
    bytes: u64,
    /// The number of bytes skipped at the start of the file because of the size limit.
    skipped_bytes: u64,
}

/// The files of a trace.
#[derive(Default)]
pub(crate) struct Files {
    pub(crate) logs: Vec<LogFile>,
    /// The path of each span file, and the index of its directory.
    pub(crate) spans: Vec<(PathBuf, usize)>,
    /// The number of files found beyond [`FILES_MAX`].
    left_out: usize,
}

/// Finds the files below the directories, and keeps the newest logs within the limit.
pub(crate) fn find_files(dirs: &[PathBuf], limits: &Limits, findings: &mut Vec<Finding>) -> Files {
    let mut found = Files::default();
    for (index, dir) in dirs.iter().enumerate() {
        // Canonicalize the path, so that a file has a single path even if two of the directories contain it.
        match dir.canonicalize() {
            Ok(dir) => found.add(&dir, index, 0, findings),
            Err(error) => findings.push(Finding::unreadable(dir, &error)),
        }
    }
    if found.left_out > 0 {
        let files = plural_are(found.left_out, "file");
        let text = format!("{files} ignored, because at most {FILES_MAX} files can be read");
        findings.push(Finding::new(FindingKind::LeftOut, text));
    }
    found.spans.sort();
    found.spans.dedup_by(|next, kept| next.0 == kept.0);
    found.logs.sort();
    found.logs.dedup_by(|next, kept| next.path == kept.path);
    let total: u64 = found.logs.iter().map(|log| log.bytes).sum();
    if total > limits.log_bytes_max {
        keep_newest(&mut found.logs, limits.log_bytes_max);
        let text = format!(
            "the logs have {total} bytes, more than the limit of {}; the oldest events \
            are ignored",
            limits.log_bytes_max
        );
        findings.push(Finding::new(FindingKind::LeftOut, text));
    }
    found
}

impl Files {
    /// Adds a file, or all files in and below a directory. An unreadable file is reported and skipped, because a
    /// running process can remove its oldest files at any time.
    fn add(&mut self, path: &Path, directory: usize, depth: usize, findings: &mut Vec<Finding>) {
        let outcome = match path.is_dir() {
            true if depth > DEPTH_MAX => Ok(()),
            true => fs::read_dir(path).and_then(|entries| {
                for entry in entries {
                    self.add(&entry?.path(), directory, depth + 1, findings);
                }
                Ok(())
            }),
            false => self.add_file(path, directory),
        };
        if let Err(error) = outcome {
            findings.push(Finding::unreadable(path, &error));
        }
    }

    fn add_file(&mut self, path: &Path, directory: usize) -> io::Result<()> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_log = name.ends_with(&format!(".{LOG_EXTENSION}"));
        if !is_log && !name.ends_with(&format!(".{SPANS_EXTENSION}")) {
            return Ok(());
        }
        let path = path.to_owned();
        if self.logs.len() + self.spans.len() >= FILES_MAX {
            self.left_out += 1;
        } else if is_log {
            let bytes = fs::metadata(&path)?.len();
            self.logs.push(LogFile { path, directory, bytes, skipped_bytes: 0 });
        } else {
            self.spans.push((path, directory));
        }
        Ok(())
    }
}

/// Keeps the most recently written files, up to a total of `bytes_max` bytes. If the oldest kept file does not fit
/// completely, its start is skipped.
fn keep_newest(logs: &mut Vec<LogFile>, bytes_max: u64) {
    let written = |path: &Path| fs::metadata(path).and_then(|of| of.modified()).ok();
    logs.sort_by_cached_key(|log| (std::cmp::Reverse(written(&log.path)), log.path.clone()));
    let mut left = bytes_max;
    for log in logs.iter_mut() {
        log.skipped_bytes = log.bytes.saturating_sub(left);
        left -= log.bytes - log.skipped_bytes;
    }
    logs.retain(|log| log.bytes > log.skipped_bytes);
    logs.sort();
}

/// Reads one log.
pub(crate) fn read_log(log: &LogFile, data: &mut LogData) -> Vec<Segment> {
    let LogFile { path, directory, bytes, skipped_bytes } = log;
    let mut reader = LogReader::new(*directory, data);
    let outcome = File::open(path).and_then(|mut file| {
        file.seek(SeekFrom::Start(*skipped_bytes))?;
        let input = file.take(bytes - skipped_bytes);
        reader.read(BufReader::with_capacity(256 * 1024, input), *skipped_bytes > 0)
    });
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let LogReader { segments, bad_lines, clock_only, torn, .. } = reader;
    if let Err(error) = outcome {
        data.findings.push(Finding::unreadable(path, &error));
    }
    if bad_lines.total > 0 {
        let text = format!(
            "{name}: {} not part of an event (the first is line {}) and ignored; was the file \
            edited?",
            plural_are(bad_lines.total, "line"),
            bad_lines.first
        );
        data.findings.push(Finding::new(FindingKind::Edited, text));
    }
    if clock_only > 0 {
        let text = format!("{name}: {} without a description", plural(clock_only, "event"));
        data.findings.push(Finding::new(FindingKind::Edited, text));
    }
    if torn {
        let text = format!("{name}: the last event is incomplete and is ignored");
        data.findings.push(Finding::new(FindingKind::Torn, text));
    }
    segments
}

/// Reads a log that is in memory.
pub(crate) fn read_bytes(log: &[u8], data: &mut LogData) -> Vec<Segment> {
    let mut reader = LogReader::new(0, data);
    reader.read(log, false).expect("reading from memory cannot fail");
    reader.segments
}

struct LogReader<'a> {
    directory: usize,
    data: &'a mut LogData,
    segments: Vec<Segment>,
    /// The last clock of each segment.
    clocks: Vec<Vec<(Symbol, u64)>>,
    /// The number of the current line.
    line: u64,
    bad_lines: FindingCount,
    /// The number of events that have only their first line.
    clock_only: usize,
    torn: bool,
}

impl<'a> LogReader<'a> {
    fn new(directory: usize, data: &'a mut LogData) -> Self {
        Self {
            directory,
            data,
            segments: Vec::new(),
            clocks: Vec::new(),
            line: 0,
            bad_lines: FindingCount::default(),
            clock_only: 0,
            torn: false,
        }
    }

    /// Reads the events in `input`. `truncated` means that the input starts in the middle of the file, probably within
    /// an event.
    fn read(&mut self, mut input: impl BufRead, truncated: bool) -> io::Result<()> {
        let mut bytes = Vec::new();
        // The segment and index of an event whose second line comes next.
        let mut pending: Option<(usize, usize)> = None;
        let mut begun = !truncated;
        loop {
            bytes.clear();
            let kind = next_line(&mut input, &mut bytes)?;
            if bytes.is_empty() && kind == Line::End {
                break;
            }
            self.line += 1;
            if kind == Line::End {
                // The process died while it wrote this line.
                self.torn = true;
                break;
            }
            let text = String::from_utf8_lossy(&bytes);
            let header = if kind == Line::Whole { line::parse_header(&text) } else { None };
            match (header, pending.take()) {
                (Some(header), before) => {
                    self.clock_only += usize::from(before.is_some());
                    pending = self.read_header(&header);
                    begun = true;
                    if pending.is_none() {
                        self.bad_lines.add(self.line);
                    }
                }
                (None, Some((segment, event))) if kind == Line::Whole => {
                    self.read_details(segment, event, &text);
                }
                (None, _) if begun && !text.trim().is_empty() => self.bad_lines.add(self.line),
                (None, _) => {}
            }
        }
        if let Some((segment, _)) = pending {
            self.segments[segment].events.pop();
            self.torn = true;
        }
        if self.torn
            && let Some(segment) = self.segments.last_mut()
        {
            segment.torn = true;
        }
        Ok(())
    }

    /// Adds an event from its first line. Returns `None` if the event's clock has no count for its own host.
    fn read_header(&mut self, header: &Header<'_>) -> Option<(usize, usize)> {
        let count = header.counts.iter().find(|(host, _)| *host == header.host)?.1;
        if count == 0 {
            return None;
        }
        let host = self.data.symbols.intern(header.host);
        let segment =
            self.segments.iter().position(|known| known.host == host).unwrap_or_else(|| {
                let directory = self.directory;
                self.segments.push(Segment { directory, host, events: Vec::new(), torn: false });
                self.clocks.push(Vec::new());
                self.segments.len() - 1
            });
        let first_change = self.data.changes.len();
        let clock = &mut self.clocks[segment];
        // Fast path: most counters have the same index and value as in the previous vector clock.
        for (index, (name, count)) in header.counts.iter().enumerate() {
            let symbol = self.data.symbols.intern(name);
            if clock.get(index) != Some(&(symbol, *count)) {
                let known = clock.iter().position(|(known, _)| *known == symbol);
                if symbol != host && known.is_none_or(|known| clock[known].1 != *count) {
                    self.data.changes.push((symbol, *count));
                }
                match known {
                    Some(known) => clock[known].1 = *count,
                    None => clock.insert(index.min(clock.len()), (symbol, *count)),
                }
            }
        }
        let kind = self.data.symbols.intern("event");
        let events = &mut self.segments[segment].events;
        events.push(Event {
            process: 0,
            count,
            unix_ns: header.unix_ns,
            at: 0,
            level: quorate_traces::Level::Info,
            kind,
            text: 0..0,
            from_host: None,
            from_count: 0,
            from: NO_EVENT,
            key: None,
            request: None,
            sends: false,
            changes: first_change..self.data.changes.len(),
        });
        Some((segment, events.len() - 1))
    }

    /// Adds the details from the second line of an event.
    fn read_details(&mut self, segment: usize, event: usize, line: &str) {
        let details = line::parse_details(line);
        let LogData { symbols, texts, .. } = &mut *self.data;
        let event = &mut self.segments[segment].events[event];
        event.level = details.level;
        event.kind = symbols.intern(details.kind);
        let start = texts.len();
        texts.push_str(details.rest);
        event.text = start..texts.len();
        for (name, value) in FieldIter::new(details.rest) {
            match name {
                "from" => {
                    if let Some((host, count)) = line::parse_sender(&value) {
                        event.from_host = Some(symbols.intern(host));
                        event.from_count = count;
                    }
                }
                "to" => event.sends = true,
                "key" => event.key = Some(symbols.intern(&value)),
                "request" => event.request = Some(symbols.intern(&value)),
                _ => {}
            }
        }
    }
}

/// The result of reading a line.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Line {
    Whole,
    /// The line is too long for an event, and only its start was kept.
    Long,
    /// The file ends before the line does.
    End,
}

/// Reads one line, or the beginning of a long one.
fn next_line(input: &mut impl BufRead, bytes: &mut Vec<u8>) -> io::Result<Line> {
    let mut kind = Line::Whole;
    loop {
        let available = input.fill_buf()?;
        if available.is_empty() {
            return Ok(Line::End);
        }
        let end = available.iter().position(|&b| b == b'\n');
        let taken = &available[..end.unwrap_or(available.len())];
        let kept = taken.len().min(LINE_BYTES_MAX - bytes.len());
        bytes.extend_from_slice(&taken[..kept]);
        if kept < taken.len() {
            kind = Line::Long;
        }
        let used = taken.len() + usize::from(end.is_some());
        input.consume(used);
        if end.is_some() {
            return Ok(kind);
        }
    }
}

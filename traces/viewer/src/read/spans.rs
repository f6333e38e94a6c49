//! Reads span files, which have one entry per line. Spans are not kept in memory: each output format reads the files
//! again.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::Trace;
use super::finding::{Finding, FindingKind, plural_are};

/// The maximum length of a line. Longer lines are not read as entries.
const LINE_BYTES_MAX: u64 = 256 * 1024;

/// The maximum number of lines searched for the process name and the start time.
const HEADER_LINES_MAX: usize = 64;

/// One file of spans.
#[derive(Clone, Debug)]
pub(crate) struct SpanFile {
    pub(crate) path: PathBuf,
    pub(crate) process: usize,
    /// The time that the file's times are relative to.
    start_unix_ns: i64,
}

/// An entry of a span file, with its time aligned.
#[derive(Debug)]
pub(crate) struct SpanEvent {
    /// `b` begins a span, and `e` ends it.
    pub(crate) phase: u8,
    pub(crate) at_ns: i64,
    pub(crate) name: String,
    pub(crate) category: String,
    pub(crate) id: u64,
    pub(crate) args: Map<String, Value>,
}

/// A span, from its beginning to its end.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Span {
    pub(crate) process: usize,
    pub(crate) name: String,
    pub(crate) start_ns: i64,
    pub(crate) end_ns: i64,
    pub(crate) request: Option<String>,
    pub(crate) text: String,
}

/// Assigns the span files to their processes. Each path comes with the index of its directory.
pub(crate) fn open(paths: &[(PathBuf, usize)], trace: &mut Trace) -> Vec<SpanFile> {
    let Trace { processes, symbols, findings, .. } = trace;
    let mut files = Vec::new();
    for (path, directory) in paths {
        match read_header(path) {
            Ok(Some((host, start_unix_ns))) => {
                let name = symbols.find(&host);
                let named = (0..processes.len()).filter(|at| Some(processes[*at].symbol) == name);
                // Processes of two clusters may have the same name: prefer the one in the same directory.
                match named.min_by_key(|at| processes[*at].directory != *directory) {
                    Some(process) => {
                        files.push(SpanFile { path: path.clone(), process, start_unix_ns });
                    }
                    None => {
                        let text = "this process has spans but no log, so its spans are ignored";
                        findings.push(Finding::of(FindingKind::MissingProcess, &host, text));
                    }
                }
            }
            Ok(None) => {
                let text = format!("{} has no process name and is ignored", path.display());
                findings.push(Finding::new(FindingKind::Edited, text));
            }
            Err(error) => findings.push(Finding::unreadable(path, &error)),
        }
    }
    // The first file has the shortest name: `n.1.trace.json`, then `n.1.0002.trace.json`.
    files.sort_by_key(|file: &SpanFile| (file.process, file.path.as_os_str().len()));
    files
}

/// The process of a file, and the time that the file's times are relative to.
fn read_header(path: &Path) -> io::Result<Option<(String, i64)>> {
    let mut lines = Lines::open(path)?;
    for _ in 0..HEADER_LINES_MAX {
        let Some(line) = lines.next()? else { break };
        let Some(entry) = parse_line(&line) else { continue };
        if entry["name"] == "process_name" {
            let args = &entry["args"];
            let start = args["start_unix_ns"].as_str().and_then(|start| start.parse().ok());
            return Ok(args["name"].as_str().map(str::to_owned).zip(start));
        }
    }
    Ok(None)
}

fn parse_line(line: &str) -> Option<Value> {
    let entry = line.trim().trim_end_matches(',');
    if entry.starts_with('{') { serde_json::from_str(entry).ok() } else { None }
}

struct Lines(BufReader<File>);

impl Lines {
    fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(BufReader::with_capacity(128 * 1024, File::open(path)?)))
    }

    fn next(&mut self) -> io::Result<Option<String>> {
        let mut bytes = Vec::new();
        let read = (&mut self.0).take(LINE_BYTES_MAX).read_until(b'\n', &mut bytes)?;
        Ok((read > 0).then(|| String::from_utf8_lossy(&bytes).into_owned()))
    }
}

impl SpanFile {
    /// Calls `each` for every entry. Returns the file's problem, if it has one.
    pub(crate) fn read(&self, trace: &Trace, each: impl FnMut(SpanEvent)) -> Option<Finding> {
        match self.read_entries(trace, each) {
            Ok(0) => None,
            Ok(bad) => {
                let text = format!(
                    "{}: {} not a valid entry and ignored (a killed process leaves an incomplete \
                    last line)",
                    self.path.file_name().unwrap_or_default().to_string_lossy(),
                    plural_are(bad, "line")
                );
                Some(Finding::new(FindingKind::Torn, text))
            }
            Err(error) => Some(Finding::unreadable(&self.path, &error)),
        }
    }

    /// Calls `each` for every entry. Returns the number of lines that are not entries.
    fn read_entries(&self, trace: &Trace, mut each: impl FnMut(SpanEvent)) -> io::Result<usize> {
        let offset = trace.processes[self.process].offset_ns;
        let start = self.start_unix_ns.saturating_add(offset).saturating_sub(trace.start_unix_ns);
        let mut lines = Lines::open(&self.path)?;
        let mut bad = 0;
        while let Some(line) = lines.next()? {
            let Some(entry) = parse_line(&line) else {
                bad += usize::from(!matches!(line.trim(), "" | "[" | "]" | ","));
                continue;
            };
            match parse_event(entry, start) {
                Some(event) => each(event),
                None => bad += 1,
            }
        }
        Ok(bad)
    }
}

fn parse_event(mut entry: Value, start: i64) -> Option<SpanEvent> {
    let phase = match entry["ph"].as_str()? {
        one if one.len() == 1 => one.as_bytes()[0],
        _ => return None,
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let after = entry["ts"].as_f64().unwrap_or(0.0) * 1000.0;
    let args = match entry["args"].take() {
        Value::Object(args) => args,
        _ => Map::new(),
    };
    Some(SpanEvent {
        phase,
        // Entries before the trace's first event are moved to that event, because viewers do not accept negative times.
        at_ns: start.saturating_add(after as i64).max(0),
        name: text(&entry["name"]),
        category: text(&entry["cat"]),
        id: entry["id"].as_u64().unwrap_or(0),
        args: args.into_iter().map(unquote).collect(),
    })
}

/// Removes the quotes of a string: tracing-chrome writes the debug format of some values.
fn unquote((name, value): (String, Value)) -> (String, Value) {
    let unquoted = value.as_str().filter(|text| text.starts_with('"'));
    let unquoted = unquoted.and_then(|text| serde_json::from_str::<String>(text).ok());
    (name, unquoted.map_or(value, Value::String))
}

impl Span {
    fn of(process: usize, begin: SpanEvent, end_ns: i64, finished: bool) -> Self {
        let value = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let mut text: Vec<_> =
            begin.args.iter().map(|(name, of)| format!("{name}={}", value(of))).collect();
        if !finished {
            text.push("unfinished".to_owned());
        }
        Self {
            process,
            request: begin.args.get("request").map(value),
            name: begin.name,
            start_ns: begin.at_ns,
            end_ns: end_ns.max(begin.at_ns),
            text: text.join(" "),
        }
    }
}

impl Trace {
    /// Returns all spans, sorted by start time, and the problems found in their files.
    pub(crate) fn read_spans(&self) -> (Vec<Span>, Vec<Finding>) {
        let mut all = Vec::new();
        let mut findings = Vec::new();
        let mut left_out = 0;
        let max = self.limits.spans_max;
        for (process, files) in self.span_files() {
            let mut open: HashMap<u64, Vec<SpanEvent>> = HashMap::new();
            let mut opened = 0;
            let mut last = self.last_at(process);
            for file in files {
                findings.extend(file.read(self, |event| {
                    last = last.max(event.at_ns);
                    match event.phase {
                        b'b' if all.len() + opened >= max => left_out += 1,
                        b'b' => {
                            opened += 1;
                            open.entry(event.id).or_default().push(event);
                        }
                        b'e' => {
                            if let Some(begin) = open.get_mut(&event.id).and_then(Vec::pop) {
                                opened -= 1;
                                all.push(Span::of(process, begin, event.at_ns, true));
                            }
                        }
                        _ => {}
                    }
                }));
            }
            let unfinished = open.into_values().flatten();
            all.extend(unfinished.map(|begin| Span::of(process, begin, last, false)));
        }
        if left_out > 0 {
            let text = format!(
                "{} omitted, because the page shows at most {max}",
                plural_are(left_out, "span")
            );
            findings.push(Finding::new(FindingKind::LeftOut, text));
        }
        let order = |span: &Span| (span.start_ns, span.process);
        all.sort_by(|a, b| {
            order(a).cmp(&order(b)).then_with(|| (&a.name, &a.text).cmp(&(&b.name, &b.text)))
        });
        (all, findings)
    }

    /// The span files of each process, in the order in which they were written. A span may begin in one
    /// and end in the next.
    pub(crate) fn span_files(&self) -> impl Iterator<Item = (usize, &[SpanFile])> {
        self.spans.chunk_by(|a, b| a.process == b.process).map(|files| (files[0].process, files))
    }

    /// The time of the last event of a process.
    pub(crate) fn last_at(&self, process: usize) -> i64 {
        self.events[self.processes[process].events.end - 1].at
    }
}

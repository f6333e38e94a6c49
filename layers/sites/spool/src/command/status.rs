//! `quorate spool --status`: reports the lines waiting in a directory. The command takes no lock and changes nothing.

use std::io;
use std::path::Path;

use serde::Serialize;

use super::shared::disk_failure;
use crate::files::{self, Identity, Segment};
use crate::segment::Mark;
use quorate_cli_io::args::Format;
use quorate_cli_io::data::time::utc_micros;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{json_line, print_data, table};

/// The maximum number of attempts to read the directory. An attempt fails if a running spool deletes a segment while
/// the segment is being read.
const ATTEMPTS_MAX: usize = 10;

#[derive(Default)]
struct SpoolContents {
    last: Mark,
    waiting: u64,
    oldest: Option<Mark>,
    bytes: u64,
}

#[derive(Serialize)]
struct StatusJson {
    key: String,
    id: String,
    read: u64,
    waiting: u64,
    oldest: Option<String>,
    refused: usize,
    bytes: u64,
}

pub(super) fn status(dir: &Path, format: Format) -> Result<(), Failure> {
    let Identity { id, key, .. } = Identity::read(dir).map_err(Failure::usage)?;
    let contents =
        (1..ATTEMPTS_MAX).find_map(|_| contents(dir).ok()).map_or_else(|| contents(dir), Ok);
    let SpoolContents { last, waiting, oldest, bytes } = contents.map_err(disk_failure(dir))?;
    let oldest = oldest.map(|mark| utc_micros(mark.time_us));
    let refused = files::read_refused(dir).map_err(disk_failure(dir))?.lines().count();
    if format == Format::Json {
        let json = StatusJson { key, id, read: last.number, waiting, oldest, refused, bytes };
        return print_data(json_line(json));
    }
    let since = oldest.map(|time| format!(", since {time}")).unwrap_or_default();
    let rows = [
        ("key", key),
        ("id", id),
        ("lines read", last.number.to_string()),
        ("lines waiting", format!("{waiting}{since}")),
        ("lines refused", refused.to_string()),
        ("bytes on disk", bytes.to_string()),
    ];
    print_data(table(&rows.map(|(name, value)| [name.to_owned(), value])))
}

fn contents(dir: &Path) -> io::Result<SpoolContents> {
    let known = files::read_done(dir);
    let mut segments = Vec::new();
    for path in files::segment_paths(dir)? {
        segments.extend(Segment::open(&path)?);
    }
    let Some(newest) = segments.last() else { return Ok(SpoolContents::default()) };
    let last = newest.seek(u64::MAX, known)?.mark;
    let done = known.mark.number.max(segments[0].before.number);
    let oldest = match segments.iter().rfind(|segment| segment.before.number <= done) {
        Some(segment) if done < last.number => Some(segment.seek(done + 1, known)?.mark),
        _ => None,
    };
    let bytes = segments.iter().map(|segment| segment.bytes).sum();
    Ok(SpoolContents { last, waiting: last.number.saturating_sub(done), oldest, bytes })
}

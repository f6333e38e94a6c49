//! The problems found in a trace. A problem never prevents the trace from loading, and all intact data is used.

use std::path::Path;
use std::{fmt, io};

/// The kinds of problems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FindingKind {
    /// A file or directory cannot be read.
    Unreadable,
    /// Some data was omitted because it exceeds the limits.
    LeftOut,
    /// The last event of a file is incomplete.
    Torn,
    /// The log appears to have been edited: it has lines that belong to no event, events out of order, or missing
    /// events.
    Edited,
    /// The first events of a process are missing.
    LostHead,
    /// The last events of a process may be missing: it did not record its stop, or other processes know of later
    /// events.
    LostTail,
    /// A process has no log, although other processes received its messages.
    MissingProcess,
    /// The trace mixes unrelated or duplicate logs: it has processes of several clusters, several processes with one
    /// name, or an event that was read twice.
    Mixed,
    /// Clocks that contradict each other.
    Contradiction,
    /// Clocks of machines that cannot be aligned.
    Alignment,
}

/// One problem of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind of problem.
    pub kind: FindingKind,
    /// The problem, as one sentence.
    pub text: String,
}

impl Finding {
    pub(crate) fn new(kind: FindingKind, text: String) -> Self {
        Self { kind, text }
    }

    /// A problem of one process.
    pub(crate) fn of(kind: FindingKind, host: &str, text: impl fmt::Display) -> Self {
        Self::new(kind, format!("{host}: {text}"))
    }

    pub(crate) fn unreadable(path: &Path, error: &io::Error) -> Self {
        Self::new(FindingKind::Unreadable, format!("{} cannot be read: {error}", path.display()))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The number of events or lines that have a problem, and the number of the first one.
#[derive(Clone, Copy, Default)]
pub(crate) struct FindingCount {
    pub(crate) total: usize,
    pub(crate) first: u64,
}

impl FindingCount {
    pub(crate) fn add(&mut self, number: u64) {
        if self.total == 0 {
            self.first = number;
        }
        self.total += 1;
    }
}

/// `1 event`, `2 events`, `2 processes`.
pub(crate) fn plural(count: usize, thing: &str) -> String {
    let ending = if thing.ends_with('s') { "es" } else { "s" };
    if count == 1 { format!("1 {thing}") } else { format!("{count} {thing}{ending}") }
}

/// `1 event is`, `2 events are`.
pub(crate) fn plural_are(count: usize, thing: &str) -> String {
    format!("{} {}", plural(count, thing), if count == 1 { "is" } else { "are" })
}

/// Formats a time with three digits and a unit.
pub(crate) fn duration(ns: i64) -> String {
    let size = ns.unsigned_abs() as f64;
    // Switch to the next unit at 999.5, because higher values would be rounded up to four digits.
    let (value, unit) = match size {
        ..1e3 => return format!("{ns} ns"),
        ..999.5e3 => (size / 1e3, "µs"),
        ..999.5e6 => (size / 1e6, "ms"),
        _ => (size / 1e9, "s"),
    };
    let places = if value < 9.995 { 2 } else { usize::from(value < 99.95) };
    let sign = if ns < 0 { "-" } else { "" };
    format!("{sign}{value:.places$} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_three_digits() {
        let times = [0, 999, -1500, 25_000, 123_456_789, 61_000_000_000].map(duration);
        assert_eq!(times, ["0 ns", "999 ns", "-1.50 µs", "25.0 µs", "123 ms", "61.0 s"]);
        let rounded = [9_996, 99_960, 999_600, 999_600_000].map(duration);
        assert_eq!(rounded, ["10.0 µs", "100 µs", "1.00 ms", "1.00 s"]);
    }
}

//! The trace of a run, one event a line.

use std::fmt::Display;

/// The trace of a run. It records nothing unless tracing is enabled.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    lines: Option<String>,
}

impl Trace {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { lines: is_enabled.then(String::new) }
    }

    pub(crate) fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push_str(&line());
            lines.push('\n');
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.lines.is_some()
    }

    /// Moves the lines of another trace to this one, and puts `prefix` before each.
    pub(crate) fn absorb(&mut self, prefix: impl Display, other: &mut Self) {
        let Some(lines) = other.lines.as_mut().map(std::mem::take) else { return };
        for line in lines.lines() {
            self.log(|| format!("{prefix}| {line}"));
        }
    }

    pub(crate) fn take(&mut self) -> Option<String> {
        self.lines.take()
    }
}

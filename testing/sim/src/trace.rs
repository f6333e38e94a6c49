//! The trace of a run, one event a line.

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

    pub(crate) fn take(&mut self) -> Option<String> {
        self.lines.take()
    }
}

//! Copies the events of `tracing` into the event log of a process.
//!
//! Log messages explain what a process did, so they belong in its trace. Each message becomes a local event with the
//! same fields, and the start of the message becomes the event's kind. The fields `from` and `to`, which would make the
//! event look like a message between processes, are renamed to `from_` and `to_`.
//!
//! ```
//! use quorate_traces::{EventLayer, Options, ProcessIdentity, Recorder};
//! use tracing_subscriber::prelude::*;
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! let recorder = Recorder::start(dir.path(), "node", ProcessIdentity::default(), Options::default())?;
//! let subscriber = tracing_subscriber::registry().with(EventLayer::new(recorder.clone()));
//! tracing::subscriber::with_default(subscriber, || {
//!     tracing::info!(epoch = 3, "took over");
//! });
//! recorder.flush();
//! assert!(std::fs::read_to_string(recorder.file())?.contains("INFO took_over epoch=3"));
//! # Ok(())
//! # }
//! ```

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use crate::level::Level;
use crate::record::Recorder;

/// A layer that records `tracing` events. Add a filter to exclude the events of libraries.
pub struct EventLayer {
    recorder: Recorder,
}

impl EventLayer {
    /// A layer that writes to this log.
    #[must_use]
    pub fn new(recorder: Recorder) -> Self {
        Self { recorder }
    }
}

impl<S: Subscriber> Layer<S> for EventLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let level = level(*event.metadata().level());
        if !self.recorder.records(level) {
            return;
        }
        let mut visitor = EventVisitor::default();
        event.record(&mut visitor);
        let kind = if visitor.kind.is_empty() { event.metadata().name() } else { &visitor.kind };
        self.recorder.local_event(level, kind, |out| {
            for (name, value) in &visitor.fields {
                out.field(name, value);
            }
        });
    }
}

fn level(level: tracing::Level) -> Level {
    match level {
        tracing::Level::ERROR => Level::Error,
        tracing::Level::WARN => Level::Warn,
        tracing::Level::INFO => Level::Info,
        tracing::Level::DEBUG => Level::Debug,
        tracing::Level::TRACE => Level::Trace,
    }
}

/// Collects the message and the fields of one event.
#[derive(Default)]
struct EventVisitor {
    kind: String,
    fields: Vec<(&'static str, String)>,
}

impl EventVisitor {
    fn add(&mut self, field: &Field, value: String) {
        match field.name() {
            "message" => self.kind = kind_of(&value),
            "from" => self.fields.push(("from_", value)),
            "to" => self.fields.push(("to_", value)),
            name if name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') => {
                self.fields.push((name, value));
            }
            _ => {}
        }
    }
}

/// Converts a log message into an event kind. Cuts the message at its first `;`, `:` or `,`, and replaces spaces with
/// underscores.
fn kind_of(message: &str) -> String {
    let short = message.split([';', ':', ',']).next().unwrap_or_default();
    short.trim().replace(' ', "_")
}

impl Visit for EventVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;
    use crate::record::{Options, ProcessIdentity};

    #[test]
    fn tracing_events_are_recorded_down_to_the_level() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { level: Level::Info, ..Options::default() };
        let recorder =
            Recorder::start(dir.path(), "a", ProcessIdentity::default(), options).unwrap();
        let subscriber = tracing_subscriber::registry().with(EventLayer::new(recorder.clone()));
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(node = %"n 2", why = "it\nhangs", count = 3, "a node is silent; see there");
            tracing::debug!("left out");
            tracing::info!(a.b = 1, only = true);
            tracing::info!(from = "n:1", to = 2, "copying");
        });
        recorder.flush();
        let text = std::fs::read_to_string(recorder.file()).unwrap();
        // The second line of each event, without the event `start`.
        let lines: Vec<_> = text.lines().skip(1).step_by(2).skip(1).collect();
        assert_eq!(lines[0], "WARN a_node_is_silent node=\"n 2\" why=\"it\\nhangs\" count=3");
        assert!(
            lines[1].starts_with("INFO event_") && lines[1].ends_with(" only=true"),
            "{}",
            lines[1]
        );
        assert_eq!(lines[2], "INFO copying from_=n:1 to_=2", "it is no message between processes");
        assert_eq!(lines.len(), 3);
    }
}

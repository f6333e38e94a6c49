//! Chapters: a guided tour of a trace, which `quorate demo` adds to its own trace.

use super::{EventRef, Trace};

/// Identifies an event. The id stays the same when a trace that is still growing is loaded again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventId {
    host: String,
    count: u64,
}

/// One part of a trace. The web page shows it as a sequence diagram, and the Chrome timeline as a slice.
#[derive(Clone, Debug, Default)]
pub struct Chapter {
    /// The heading, such as `2. A write goes to every node`.
    pub title: String,
    /// Explains the mechanism that the chapter shows.
    pub introduction: String,
    /// Describes what happened in this run. A line that starts with `> ` is an action of the user.
    pub lines: Vec<String>,
    /// The event at which the chapter starts. The chapter lasts until the next one starts.
    pub start: EventId,
    /// The event whose diagram the chapter shows: the end of an incident, or a response.
    pub subject: EventId,
}

impl EventRef<'_> {
    /// Returns the id with which a [`Chapter`] refers to this event.
    #[must_use]
    pub fn id(&self) -> EventId {
        EventId { host: self.process().host.clone(), count: self.count() }
    }
}

impl EventId {
    /// Returns the index of the event, if the trace contains it.
    pub(crate) fn index_in(&self, trace: &Trace) -> Option<usize> {
        let range = trace.processes.iter().find(|it| it.host == self.host)?.events.clone();
        let found = trace.events[range.clone()].binary_search_by_key(&self.count, |it| it.count);
        Some(range.start + found.ok()?)
    }
}

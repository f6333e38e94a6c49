//! What can be asked of a trace, and which events belong to the answer.

use std::collections::BTreeSet;

use super::entry_ranges::events_of_entries;
use crate::read::{Event, NO_EVENT, Trace};

/// An event belongs to an election if its kind contains one of these words.
const ELECTION_KINDS: &[&str] = &[
    "activate",
    "appoint",
    "elect",
    "is_silent",
    "prepare",
    "propose",
    "report_coordinator",
    "report_node",
    "resign",
    "serving",
    "stepped_down",
    "takeover",
    "view_active",
    "vote",
];

/// What to explain.
///
/// For a key or a request, this includes events about a range of log entries, if its own entry is in the range.
/// Such events have the fields `prev`, `version`, `entries` or `held`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// What happened to a key: every event that names it, and the events of their requests.
    Key(String),
    /// What happened to a request.
    Request(String),
    /// How coordinators were elected.
    Elections,
}

/// The indexes of the events that answer a question.
pub(super) fn select_events(trace: &Trace, question: &Question) -> BTreeSet<u32> {
    let mut chosen = BTreeSet::new();
    let all = || (0u32..).zip(&trace.events);
    match question {
        Question::Key(key) => {
            let Some(key) = trace.symbols.find(key) else { return chosen };
            let of_key = || all().filter(|(_, event)| event.key == Some(key));
            let requests: BTreeSet<_> = of_key().filter_map(|(_, event)| event.request).collect();
            let of_request = all().filter(|(_, event)| {
                event.request.is_some_and(|request| requests.contains(&request))
            });
            chosen.extend(of_key().chain(of_request).map(|(index, _)| index));
        }
        Question::Request(request) => {
            let Some(request) = trace.symbols.find(request) else { return chosen };
            let of_request = all().filter(|(_, event)| event.request == Some(request));
            chosen.extend(of_request.map(|(index, _)| index));
        }
        Question::Elections => {
            let is_one_of = |event: &Event, kinds: &[&str]| {
                let kind = trace.symbols.get(event.kind);
                kinds.iter().any(|word| kind.contains(word))
            };
            let of_election = || all().filter(|(_, event)| is_one_of(event, ELECTION_KINDS));
            // Clients start and stop, too.
            let voters: BTreeSet<_> = of_election().map(|(_, event)| event.process).collect();
            let ends = all().filter(|(_, event)| {
                voters.contains(&event.process) && is_one_of(event, &["start", "stop"])
            });
            chosen.extend(of_election().chain(ends).map(|(index, _)| index));
        }
    }
    if *question != Question::Elections {
        chosen.extend(events_of_entries(trace, &chosen));
    }
    // If one end of a message is chosen, so is the other.
    let mut ends = Vec::new();
    for (index, event) in all().filter(|(_, event)| event.from != NO_EVENT) {
        if chosen.contains(&index) || chosen.contains(&event.from) {
            ends.extend([index, event.from]);
        }
    }
    chosen.extend(ends);
    chosen
}

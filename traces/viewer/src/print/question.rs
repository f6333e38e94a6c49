//! The questions that a trace can answer, and the events that belong to each answer.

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

/// The subject to explain.
///
/// For a key or a request, the answer includes the events about any range of log entries that contains the request's
/// entry. Such events have the fields `prev`, `version`, `entries` or `held`. For a cross-shard transaction, the answer
/// also includes the transaction's other steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// The history of a key: every event that mentions it, and the events of those events' requests.
    Key(String),
    /// The history of a request.
    Request(String),
    /// The elections of coordinators.
    Elections,
}

/// The indexes of the events that answer a question.
pub(super) fn select_events(trace: &Trace, question: &Question) -> BTreeSet<u32> {
    let mut chosen = name_events(trace, question);
    if *question != Question::Elections {
        chosen.extend(events_of_attempts(trace, &chosen));
        chosen.extend(events_of_entries(trace, &chosen));
    }
    with_both_ends(trace, chosen)
}

/// Returns the indexes of the events of one request, without the other steps of its transaction.
pub(super) fn events_of_request(trace: &Trace, request: &str) -> BTreeSet<u32> {
    let mut chosen = name_events(trace, &Question::Request(request.to_owned()));
    chosen.extend(events_of_entries(trace, &chosen));
    with_both_ends(trace, chosen)
}

/// Returns the events of the other steps of a transaction across shards. Each step is a separate request, and all steps
/// have the same `attempt` field.
fn events_of_attempts(trace: &Trace, chosen: &BTreeSet<u32>) -> Vec<u32> {
    let attempt = |index: u32| {
        let event = trace.event(index);
        event.text().contains("attempt=").then(|| event.field("attempt"))?
    };
    let attempts: BTreeSet<_> = chosen.iter().filter_map(|index| attempt(*index)).collect();
    if attempts.is_empty() {
        return Vec::new();
    }
    let all = || (0u32..).zip(&trace.events).filter_map(|(index, it)| Some((index, it.request?)));
    let steps = all().filter(|(index, _)| attempt(*index).is_some_and(|it| attempts.contains(&it)));
    let requests: BTreeSet<_> = steps.map(|(_, request)| request).collect();
    all().filter(|(_, request)| requests.contains(request)).map(|(index, _)| index).collect()
}

/// Returns the events that directly mention the subject of the question.
fn name_events(trace: &Trace, question: &Question) -> BTreeSet<u32> {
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
            // Exclude shard RPCs, because a cross-shard transaction also has a `prepare` step, which is unrelated to
            // elections.
            let is_of_shard = |index: u32| trace.event(index).text().contains("rpc=shard.");
            let of_election = || {
                all().filter(|(index, it)| is_one_of(it, ELECTION_KINDS) && !is_of_shard(*index))
            };
            // Clients also start and stop, so include only the processes that took part in an election.
            let voters: BTreeSet<_> = of_election().map(|(_, event)| event.process).collect();
            let ends = all().filter(|(_, event)| {
                voters.contains(&event.process) && is_one_of(event, &["start", "stop"])
            });
            chosen.extend(of_election().chain(ends).map(|(index, _)| index));
        }
    }
    chosen
}

/// Completes the messages in `chosen`: adds the send event of each chosen receive event, and the receive events of each
/// chosen send event.
fn with_both_ends(trace: &Trace, mut chosen: BTreeSet<u32>) -> BTreeSet<u32> {
    let mut ends = Vec::new();
    for (index, event) in (0u32..).zip(&trace.events).filter(|(_, event)| event.from != NO_EVENT) {
        if chosen.contains(&index) || chosen.contains(&event.from) {
            ends.extend([index, event.from]);
        }
    }
    chosen.extend(ends);
    chosen
}

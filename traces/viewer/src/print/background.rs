//! Finds background traffic: the messages that a cluster exchanges whether or not anything happens.

use std::collections::HashMap;

use quorate_traces::level::Level;

use crate::read::{EventRef, NO_EVENT, Trace};

/// The polling RPCs. Events of level `trace`, such as heartbeats, also count as polls.
const POLLS: &[&str] = &[
    "check_in",
    "cursors",
    "metrics",
    "nodes",
    "progress",
    "register",
    "report_live",
    "status",
    "trace",
];

/// The maximum number of events to search backwards from a refusal for the refused request. A small number is enough,
/// because a server refuses immediately.
const REQUEST_SEARCH_MAX: u32 = 64;

/// Returns whether each event, by index, is background traffic.
pub(super) fn background(trace: &Trace) -> Vec<bool> {
    let indexes = || (0..).take(trace.events.len());
    let mut all: Vec<_> = indexes().map(|index| is_poll(trace.event(index))).collect();
    for refusal in trace.events().filter(|event| is_redirect(*event)) {
        all[refusal.index() as usize] = true;
        if let Some(request) = refused_request(trace, refusal) {
            all[request as usize] = true;
        }
    }
    for index in repeated_acknowledgements(trace) {
        all[index as usize] = true;
    }
    // Each event of a wait supersedes the one before it.
    let mut waits = HashMap::new();
    for event in trace.events().filter(|event| event.kind() == "waited") {
        let wait = event.field("wait").map(|id| (event.process().events.start, id));
        if let Some(earlier) = wait.and_then(|wait| waits.insert(wait, event.index())) {
            all[earlier as usize] = true;
        }
    }
    // If either the send or the receive event of a message is background traffic, mark both.
    for (index, event) in trace.events.iter().enumerate() {
        if event.from != NO_EVENT && (all[index] || all[event.from as usize]) {
            all[index] = true;
            all[event.from as usize] = true;
        }
    }
    // Mark all events of a `quorate up` process that only polls, because `quorate up --detach` just waits for the
    // cluster.
    for process in trace.processes.iter().filter(|process| process.role == "up") {
        let is_idle = |index: usize| all[index] || trace.event(index as u32).field("rpc").is_none();
        if process.events.clone().all(is_idle) {
            all[process.events.clone()].fill(true);
        }
    }
    all
}

fn is_poll(event: EventRef<'_>) -> bool {
    let is_of_layer = || event.text().contains(r"key=\xff\xff~layer/");
    if !event.text().contains("rpc=") {
        let is_for_poll = || match event.field("for").as_deref() {
            // The time of a client's first request includes its successful connection.
            Some("connect") => event.field("failed").is_none() || event.process().address.is_some(),
            call => call.is_some_and(|it| POLLS.contains(&it)),
        };
        return event.kind() == "waited"
            && (is_of_layer() || is_for_poll() || event.process().role == "up");
    }
    let is_between_servers = event.text().contains("rpc=member.");
    let is_lookup = matches!(event.kind(), "coordinator" | "committed");
    let is_wait_of_up = is_lookup && event.process().role == "up";
    let is_caller =
        event.receives_reply() || (event.sends() && event.text().contains("dir=request"));
    let is_lookup_of_machine = is_lookup && is_caller && event.process().address.is_some();
    let is_empty_append = event.kind() == "append" && event.text().contains(" entries=0");
    let is_poll_of_layer = event.kind() == "read" && is_of_layer();
    event.level() == Level::Trace
        || is_lookup_of_machine
        || is_empty_append
        || is_poll_of_layer
        || is_between_servers
        || is_wait_of_up
        || POLLS.contains(&event.kind())
}

/// Returns the replies to `append` that acknowledge the same entry as the sender's previous reply. An idle coordinator
/// keeps sending empty appends, and these are the replies to them.
fn repeated_acknowledgements(trace: &Trace) -> Vec<u32> {
    let mut acknowledged = HashMap::new();
    let mut repeated = Vec::new();
    for event in trace.events().filter(|event| event.kind() == "append") {
        let (Some(send), Some(held)) = (event.from(), event.field("held")) else { continue };
        let link = (&send.process().host, &event.process().host);
        if acknowledged.insert(link, held.clone()) == Some(held) {
            repeated.push(event.index());
        }
    }
    repeated
}

/// Returns whether the event is a refusal by a server that is not the leader. Callers ask all servers, so most
/// responses are such refusals.
fn is_redirect(event: EventRef<'_>) -> bool {
    event.text().contains("refused=\"this server does not lead")
}

/// Returns the event in which a server received the request that it then refused. `refusal` is the event in which the
/// caller received the refusal.
fn refused_request(trace: &Trace, refusal: EventRef<'_>) -> Option<u32> {
    let reply = refusal.from()?;
    let first = reply.process().events.start as u32;
    let first = first.max(reply.index().saturating_sub(REQUEST_SEARCH_MAX));
    (first..reply.index()).rfind(|&index| {
        let event = trace.event(index);
        let is_of_caller =
            event.from().is_some_and(|send| send.process().host == refusal.process().host);
        event.kind() == reply.kind() && is_of_caller && !event.receives_reply()
    })
}

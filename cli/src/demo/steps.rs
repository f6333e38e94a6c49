//! Finds each step of the demo in the trace events, and describes it. Every name and number comes from an event.

use std::collections::{BTreeMap, BTreeSet};

use quorate_trace_viewer::read::EventId;

use super::events::{Event, Events};

/// The description of a step, or the name of the event that the trace does not show yet.
pub(super) type Narration = Result<Description, &'static str>;

/// One step in words, and the event that concludes it.
#[derive(Debug)]
pub(super) struct Description {
    pub(super) lines: Vec<String>,
    pub(super) subject: EventId,
}

/// Describes the step in which the nodes register and the registry appoints a coordinator.
pub(super) fn appointment(events: &Events) -> Narration {
    let nodes = registered(events);
    let all = events.current();
    let (before, serving, _) = split(all, "an active coordinator", |it| it.kind == "serving")?;
    let appointed = appointment_of(before, serving)?;
    let beats = all.iter().filter(|it| it.field("rpc") == "heartbeat.beat");
    let heard: BTreeSet<_> = beats.filter_map(|it| Some((&it.node, it.sender.as_ref()?))).collect();
    if heard.len() < nodes.len() * nodes.len().saturating_sub(1) {
        return Err("heartbeats between all nodes");
    }
    let lines = vec![
        format!("{} registered, and they exchange heartbeats.", list(nodes)),
        format!(
            "The registry appointed {}, which started accepting requests {} later.",
            serving.node,
            serving.since(appointed)
        ),
    ];
    Ok(Description { lines, subject: serving.id.clone() })
}

/// Describes how a write or a delete is sent to all `running` nodes, synced, and acknowledged. `action` is the client's
/// command.
pub(super) fn change(events: &Events, action: &str, running: usize) -> Narration {
    let what = action.split(' ').next().unwrap_or(action);
    let (_, order, rest) = split(events.current(), "the new log entry", |it| it.kind == "order")?;
    let coordinator = order.node.as_str();
    let covers = |it: &Event, field| it.index(field) >= order.index("version");
    let holders = |events: &'_ [Event]| -> BTreeSet<String> {
        let here = events.iter().filter(|it| it.node == coordinator);
        here.filter_map(|it| match it.kind.as_str() {
            "fsync" if covers(it, "version") => Some(it.node.clone()),
            _ if covers(it, "held") => it.sender.clone(),
            _ => None,
        })
        .collect()
    };
    let (before, _, _) =
        split(rest, "the commit", |it| it.kind == "commit" && covers(it, "version"))?;
    let (_, reply, _) =
        split(rest, "the response", |it| it.is_call(&format!("store.{what}"), "reply"))?;
    let early = holders(before);
    let all = holders(rest);
    if all.len() < running {
        return Err("that every running node has the entry on disk");
    }
    let others = all.iter().filter(|node| *node != coordinator);
    let mut lines = vec![
        format!("{coordinator} appended the {what} to its log and sent it to {}.", list(others)),
        format!(
            "{coordinator} responded after {}, when {} had the {what} on disk.",
            reply.since(order),
            list(&early)
        ),
    ];
    if early != all {
        let late = all.difference(&early).map(String::as_str);
        let late = late.map(|node| if node == coordinator { "its own disk" } else { node });
        lines.push(format!("{coordinator} did not wait for {}.", list(late)));
    }
    Ok(Description { lines, subject: reply.id.clone() })
}

/// Describes how the coordinator compares fingerprints before it answers a read.
pub(super) fn read(events: &Events) -> Narration {
    let is_answer = |it: &Event| it.is_call("store.read", "reply") && it.field("found") == "true";
    let (before, reply, _) = split(events.current(), "the response to the read", is_answer)?;
    let coordinator = &reply.node;
    let is_here = |it: &Event, rpc| it.node == *coordinator && it.is_call(rpc, "request");
    let (_, request, during) = split(before, "the read", |it| is_here(it, "store.read"))?;
    let (_, asked, _) = split(during, "a read round", |it| is_here(it, "replica.confirm"))?;
    let answers = fingerprints(during, coordinator, asked.field("round"));
    let (fingerprint, agreeing) = most_common(&answers).ok_or("a node that confirms the read")?;
    let lines = vec![
        format!("{coordinator} asked the other nodes for the fingerprint of their data."),
        format!("{} returned {fingerprint}.", list(&agreeing)),
        format!(
            "Including {coordinator}, {} of {} nodes agreed, so {coordinator} responded after {}.",
            agreeing.len() + 1,
            registered(events).len(),
            reply.since(request)
        ),
    ];
    Ok(Description { lines, subject: reply.id.clone() })
}

/// Describes a repair: the node `liar` reports a different fingerprint from the other nodes, and receives a snapshot of
/// their state.
pub(super) fn repair(events: &Events, liar: &str) -> Narration {
    let all = events.current();
    let is_verdict = |it: &Event| it.kind == "outvoted_a_node" && it.field("node") == liar;
    let (before, verdict, rest) = split(all, "that the corrupt data was detected", is_verdict)?;
    let is_vote = |it: &&Event| it.sender.as_deref() == Some(liar) && !it.field("state").is_empty();
    let lie = before.iter().rfind(is_vote).ok_or("the fingerprint of the corrupt data")?;
    let answers = fingerprints(all, &lie.node, lie.field("round"));
    let honest = answers.into_iter().filter(|(_, state)| *state != lie.field("state")).collect();
    let (truth, agreeing) = most_common(&honest).ok_or("a node with the correct fingerprint")?;
    let of_liar = |it: &Event, kind| it.node == liar && it.kind == kind;
    let (_, copy, rest) = split(rest, "a copy of the data", |it| of_liar(it, "copying_a_state"))?;
    let (_, copied, rest) =
        split(rest, "the end of the copy", |it| of_liar(it, "the_state_is_copied"))?;
    let agrees = |vote: &&Event| {
        let answers = fingerprints(rest, &vote.node, vote.field("round"));
        answers.len() > 1 && answers.values().all(|state| *state == vote.field("state"))
    };
    let healed = rest.iter().filter(is_vote).find(agrees).ok_or("that the node agrees again")?;
    let lines = vec![
        format!(
            "{liar} returned the fingerprint {}, but {} returned {truth}.",
            lie.field("state"),
            list(agreeing)
        ),
        format!(
            "{} used the majority's value, and {liar} copied the correct data from {} in {}.",
            verdict.node,
            copy.field("from_"),
            copied.since(copy)
        ),
        format!("Now {liar} returns {}, like the other nodes.", healed.field("state")),
    ];
    Ok(Description { lines, subject: verdict.id.clone() })
}

/// Describes an election: the coordinator `killed` stops responding, the nodes vote, and the registry appoints the
/// winner.
pub(super) fn election(events: &Events, killed: &str) -> Narration {
    let all = events.current();
    let (before, serving, _) =
        split(all, "a new coordinator", |it| it.kind == "serving" && it.node != killed)?;
    let appointed = appointment_of(before, serving)?;
    let is_vote =
        |it: &&Event| it.kind == "the_coordinator_is_silent" && it.at_ns <= appointed.at_ns;
    let first_vote = before.iter().find(is_vote).ok_or("a vote")?;
    let last_beat = last_heartbeat(events, killed).ok_or("a heartbeat of the old coordinator")?;
    let mut voters: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for vote in before.iter().filter(is_vote) {
        voters.entry(vote.field("vote")).or_default().insert(&vote.node);
    }
    let votes = voters.iter().map(|(choice, nodes)| format!("{} voted for {choice}", list(nodes)));
    let lowest = registered(events).into_iter().find(|node| *node != killed);
    let rank = if lowest == Some(&serving.node) { ", the lowest remaining id" } else { "" };
    let lines = vec![
        format!(
            "{} after the last heartbeat of {killed}, {} reported the failure to the registry.",
            first_vote.since(last_beat),
            first_vote.node
        ),
        format!("{}.", votes.collect::<Vec<_>>().join("; ")),
        format!("The registry appointed {}{rank}.", serving.node),
        format!("The cluster was available again {} after the kill.", serving.since(&all[0])),
    ];
    Ok(Description { lines, subject: serving.id.clone() })
}

/// Describes a removal: the members report that the node `killed` is silent, and the registry activates a view without
/// it.
pub(super) fn removal(events: &Events, killed: &str) -> Narration {
    let all = events.current();
    let is_without = |it: &Event| it.kind == "view_active" && !members(it).contains(&killed);
    let (before, view, rest) = split(all, "a view without the node", is_without)?;
    let reports = before.iter().filter(|it| it.kind == "a_node_is_silent");
    let reporters: BTreeSet<_> =
        reports.filter(|it| it.field("node") == killed).map(|it| &it.node).collect();
    if reporters.is_empty() {
        return Err("a report of the node");
    }
    let proposal = before.iter().rfind(|it| it.kind == "proposing_other_members");
    let proposal = proposal.ok_or("a proposal to remove the node")?;
    let (_, serving, _) = split(rest, "an active coordinator", |it| it.kind == "serving")?;
    let lines = vec![
        format!("{} reported that the heartbeats of {killed} had stopped.", list(reporters)),
        format!("{} asked the registry to remove {killed}.", proposal.node),
        format!(
            "{} after the kill, the members were {}.",
            serving.since(&all[0]),
            list(members(view))
        ),
    ];
    Ok(Description { lines, subject: serving.id.clone() })
}

/// Splits `events` at the first `wanted` event, into the events before it, the event itself and the events after it.
fn split<'a>(
    events: &'a [Event],
    what: &'static str,
    wanted: impl Fn(&Event) -> bool,
) -> Result<(&'a [Event], &'a Event, &'a [Event]), &'static str> {
    let at = events.iter().position(wanted).ok_or(what)?;
    Ok((&events[..at], &events[at], &events[at + 1..]))
}

fn registered(events: &Events) -> BTreeSet<&str> {
    events.0.iter().filter(|it| it.kind == "registered").map(|it| it.field("node")).collect()
}

/// The registry's decision that led to `serving`.
fn appointment_of<'a>(before: &'a [Event], serving: &Event) -> Result<&'a Event, &'static str> {
    let found =
        before.iter().rfind(|it| it.kind == "appointing" && it.field("node") == serving.node);
    found.ok_or("an appointment by the registry")
}

/// Returns each node's fingerprint in one of a coordinator's read rounds.
fn fingerprints<'a>(
    events: &'a [Event],
    coordinator: &str,
    round: &str,
) -> BTreeMap<&'a str, &'a str> {
    let of_round = events.iter().filter(|it| it.node == coordinator && it.field("round") == round);
    let answers = of_round.filter(|it| !it.field("state").is_empty());
    answers.filter_map(|it| Some((it.sender.as_deref()?, it.field("state")))).collect()
}

/// The fingerprint that most nodes have, and those nodes.
fn most_common<'a>(answers: &BTreeMap<&'a str, &'a str>) -> Option<(&'a str, Vec<&'a str>)> {
    let holders = |state| answers.iter().filter(move |it| *it.1 == state).map(|it| *it.0).collect();
    let groups = answers.values().map(|state| (*state, holders(*state)));
    groups.max_by_key(|(_, nodes): &(_, Vec<_>)| nodes.len())
}

/// The members in a field such as `members="{n1 n2 n4}"`.
fn members(event: &Event) -> Vec<&str> {
    let inside = event.field("members").split(['{', '}']).nth(1);
    inside.unwrap_or_default().split_whitespace().collect()
}

/// The last heartbeat that a node sent.
fn last_heartbeat<'a>(events: &'a Events, node: &str) -> Option<&'a Event> {
    let is_sent = |it: &&Event| it.node == node && !it.is_received;
    events.0.iter().filter(is_sent).rfind(|it| it.kind == "beat" && it.field("of") == node)
}

/// Formats a list of nodes as `n1, n2 and n3`.
fn list(nodes: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let mut names: Vec<_> = nodes.into_iter().map(|node| node.as_ref().to_owned()).collect();
    let last = names.pop().unwrap_or_default();
    if names.is_empty() { last } else { format!("{} and {last}", names.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Events from lines of the form `NODE KIND FIELD=VALUE...`, a millisecond apart.
    fn events(lines: &[&str]) -> Events {
        let event = |(line, ms): (&&str, i64)| {
            let words: Vec<_> = line.split(' ').collect();
            let fields = words.iter().filter_map(|word| word.split_once('='));
            Event {
                at_ns: ms * 1_000_000,
                node: words[0].to_owned(),
                kind: words[1].to_owned(),
                fields: fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
                ..Event::default()
            }
        };
        Events(lines.iter().zip(0..).map(event).collect())
    }

    const ELECTION: [&str; 8] = [
        "n2 registered node=n2",
        "n3 registered node=n3",
        "n1 beat of=n1",
        "client step",
        "n3 the_coordinator_is_silent vote=n2",
        "n2 the_coordinator_is_silent vote=n2",
        "n3 appointing node=n2",
        "n2 serving",
    ];

    #[test]
    fn an_election_is_told_as_it_happened() {
        let expected = [
            "2.0 ms after the last heartbeat of n1, n3 reported the failure to the registry.",
            "n2 and n3 voted for n2.",
            "The registry appointed n2, the lowest remaining id.",
            "The cluster was available again 4.0 ms after the kill.",
        ];
        assert_eq!(election(&events(&ELECTION), "n1").unwrap().lines, expected);

        let other = [&ELECTION[..6], &["n3 appointing node=n3", "n3 serving"]].concat();
        let lines = election(&events(&other), "n1").unwrap().lines;
        assert_eq!(lines[2], "The registry appointed n3.");
    }

    #[test]
    fn what_the_trace_lacks_is_named_and_not_told() {
        for (left_out, missing) in [
            ("silent", "a vote"),
            ("appointing", "an appointment by the registry"),
            ("serving", "a new coordinator"),
            ("beat", "a heartbeat of the old coordinator"),
        ] {
            let lines: Vec<_> = ELECTION.into_iter().filter(|it| !it.contains(left_out)).collect();
            assert_eq!(election(&events(&lines), "n1").err(), Some(missing));
        }
    }

    #[test]
    fn an_earlier_step_does_not_count() {
        let later = events(&[&ELECTION[..], &["client step"]].concat());
        assert_eq!(election(&later, "n1").err(), Some("a new coordinator"));
    }
}

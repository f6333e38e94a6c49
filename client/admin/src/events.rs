//! Tells the registry's record of events in words, for `quorate events`, the HTTP API and the dashboard.

use std::collections::BTreeMap;

use quorate_protocol::events::{ClusterEvent, EventKind, LeaveReason, Pause, TakeoverReason};
use quorate_protocol::ids::NodeId;
use quorate_protocol::time::Millis;
use quorate_protocol::view::Members;
use serde_json::{Value as Json, json};

/// A change of the members always pauses writes for a moment. A shorter pause than this is not mentioned.
const MENTIONED_PAUSE_MIN: Millis = Millis(200);

/// Returns the sentences that describe an event.
#[must_use]
pub fn describe(event: &ClusterEvent) -> String {
    let mut sentences = match &event.kind {
        EventKind::Start { coordinator, members } => {
            vec![format!(
                "The cluster started on {}, with {coordinator} as coordinator.",
                names(members)
            )]
        }
        EventKind::Takeover { to, is_full_restart: true, .. } => {
            vec![format!("All nodes had restarted, and {to} became the coordinator.")]
        }
        EventKind::Takeover { from, to, reason, votes, restarted, .. } => {
            let mut all = vec![takeover(*from, *to, *reason)];
            all.extend(ballot(votes));
            let is_said = |node| node == *from && *reason == TakeoverReason::Restarted;
            let others = restarted.filter(|node| !is_said(node));
            all.extend((!others.is_empty()).then(|| format!("{} had restarted.", names(&others))));
            all
        }
        EventKind::Leave { node, reason } => {
            vec![format!("{node} is no longer a member, because {}.", why_left(*reason))]
        }
        EventKind::Join { node, was_member: true } => vec![format!("{node} is a member again.")],
        EventKind::Join { node, was_member: false } => vec![format!("{node} became a member.")],
        EventKind::Stall { coordinator } => {
            vec![format!(
                "The cluster continued after a stall, with {coordinator} still the coordinator."
            )]
        }
    };
    if let Some(Pause { length, is_bound, absent }) = mentioned_pause(event) {
        if !absent.is_empty() {
            sentences.push(format!("There had been no majority without {}.", names(absent)));
        }
        sentences.push(match (is_bound, length.0) {
            (_, ..100) => "Writes paused for less than 0.1 s.".to_owned(),
            // Round a bound up.
            (true, ms) => format!("Writes paused for at most {}.", span(ms, u64::div_ceil)),
            (false, ms) if event.times > 1 && matches!(event.kind, EventKind::Stall { .. }) => {
                format!("Writes paused for up to {}.", span(ms, round))
            }
            (false, ms) => format!("Writes paused for {}.", span(ms, round)),
        });
    }
    if event.times > 1 {
        let within = span(event.at.since(event.first_at).0, u64::div_ceil);
        sentences.push(format!("This happened {} times in {within}.", event.times));
    }
    sentences.join(" ")
}

/// Returns an event as one object of `quorate events --json`.
#[must_use]
pub fn json(event: &ClusterEvent) -> Json {
    let mut all = match &event.kind {
        EventKind::Start { coordinator, .. } => json!({ "kind": "start", "node": coordinator.0 }),
        EventKind::Takeover { from, to, reason, votes, .. } => {
            let votes =
                votes.iter().map(|(voter, vote)| json!({ "voter": voter.0, "for": vote.0 }));
            let votes: Vec<_> = votes.collect();
            json!({ "kind": "takeover", "node": to.0, "from": from.0, "reason": reason, "votes": votes })
        }
        EventKind::Leave { node, reason } => {
            json!({ "kind": "leave", "node": node.0, "reason": reason })
        }
        EventKind::Join { node, .. } => json!({ "kind": "join", "node": node.0 }),
        EventKind::Stall { coordinator } => json!({ "kind": "stall", "node": coordinator.0 }),
    };
    all["at_ms"] = event.at.0.into();
    all["epoch"] = event.epoch.0.into();
    all["times"] = event.times.into();
    all["pause_ms"] = event.pause.as_ref().map(|it| it.length.0).into();
    all["pause_is_bound"] = event.pause.as_ref().map(|it| it.is_bound).into();
    all["text"] = describe(event).into();
    all
}

/// Joins items as in `n1, n2 and n3`.
pub(crate) fn listed(items: impl Iterator<Item = String>) -> String {
    let mut items = Vec::from_iter(items);
    let last = items.pop().unwrap_or_default();
    if items.is_empty() { last } else { format!("{} and {last}", items.join(", ")) }
}

fn names(nodes: &Members) -> String {
    listed(nodes.iter().map(|node| node.to_string()))
}

fn mentioned_pause(event: &ClusterEvent) -> Option<&Pause> {
    let is_expected = matches!(event.kind, EventKind::Takeover { .. } | EventKind::Stall { .. });
    event
        .pause
        .as_ref()
        .filter(|it| is_expected || (!it.is_bound && it.length >= MENTIONED_PAUSE_MIN))
}

fn takeover(from: NodeId, to: NodeId, reason: TakeoverReason) -> String {
    let why = match reason {
        TakeoverReason::Silent => "stopped responding",
        TakeoverReason::OutOfContact => "had been out of contact",
        TakeoverReason::Frozen => "resigned because it had been frozen or starved",
        TakeoverReason::Restarted => "had restarted",
        TakeoverReason::Drained => "was drained",
        TakeoverReason::Stopping => "was shut down",
        TakeoverReason::Removed => "was removed",
        TakeoverReason::DiskStalled => "resigned because its disk had stalled",
        TakeoverReason::Stuck => "resigned because no majority answered it in time",
        TakeoverReason::Damaged => "resigned because its data in memory was damaged",
    };
    match from == to {
        true => format!("{to} {why}, and was elected again."),
        false => format!("{to} took over from {from}, which {why}."),
    }
}

/// Returns a sentence for each node that got a vote.
fn ballot(votes: &[(NodeId, NodeId)]) -> impl Iterator<Item = String> {
    let mut voters = BTreeMap::<NodeId, Members>::new();
    for (voter, vote) in votes {
        let all = voters.entry(*vote).or_default();
        *all = all.with(*voter);
    }
    voters.into_iter().map(|(vote, voters)| format!("{} voted for {vote}.", names(&voters)))
}

fn why_left(reason: LeaveReason) -> &'static str {
    match reason {
        LeaveReason::Silent => "it stopped responding",
        LeaveReason::Stalled => "it was running but stored no writes, as with a stalled disk",
        LeaveReason::LostData => "it had lost data",
        LeaveReason::Removed => "it was removed",
        LeaveReason::Replaced => "its machine started with an empty disk",
    }
}

/// Formats a duration in one unit, with one decimal.
fn span(ms: u64, divide: fn(u64, u64) -> u64) -> String {
    let (tenth, unit) = match ms {
        ..120_000 => (100, "s"),
        120_000..7_200_000 => (6_000, "min"),
        _ => (360_000, "h"),
    };
    let tenths = divide(ms, tenth);
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

fn round(number: u64, divisor: u64) -> u64 {
    number.saturating_add(divisor / 2) / divisor
}

//! Chooses the events for the sequence diagram of each step, and labels them. Retries and background traffic are left out.

use std::collections::BTreeSet;

use quorate_trace_viewer::read::{DiagramRow, Tone};

use super::events::Event;
use super::{FALSE_VALUE, KEY, VALUE};

/// The text and the tone of a row. `None` leaves the event out.
type Label = Option<(String, Tone)>;

/// The diagram of a change of the view: an appointment, an election or a removal. `last_beat` is the last heartbeat of
/// the node that was killed, if there is one.
pub(super) fn view_change(events: &[Event], last_beat: Option<&Event>) -> Vec<DiagramRow> {
    let killed =
        last_beat.map(|beat| row(beat, ("last heartbeat, then kill -9".into(), Tone::Killed)));
    killed.into_iter().chain(rows(events, label_view_change)).collect()
}

/// Returns the diagram of a write or a delete. `order` is the event in which the coordinator turned it into a log
/// entry.
pub(super) fn change(events: &[Event], order: &Event, action: &str) -> Vec<DiagramRow> {
    let entry = order.index("version");
    rows(events, |event| {
        let is_of_key = event.field("key") == KEY;
        let reaches = |field| event.index(field) >= entry;
        let is_new = event.index("prev") < entry && event.field("entries") != "0";
        match what(event) {
            ("store.write" | "store.delete", "request") if is_of_key => label(action, Tone::Client),
            ("order", _) if is_of_key => plain(format!("creates log entry {}", entry?)),
            ("replica.append", "request") if is_new => plain(format!("append entry {}", entry?)),
            ("fsync", _) if reaches("version") => plain("syncs to disk"),
            ("replica.append" | "replica.confirm", "reply") if reaches("held") => {
                plain("acknowledge")
            }
            ("commit", _) if reaches("version") => label("has a majority, commits", Tone::Success),
            ("store.write" | "store.delete", "reply") if is_of_key => label("OK", Tone::Client),
            _ => None,
        }
    })
}

/// The diagram of a read that the members confirmed in `round`.
pub(super) fn read(events: &[Event], round: &str) -> Vec<DiagramRow> {
    rows(events, |event| label_round(event, round).or_else(|| label_read(event)))
}

/// Returns the diagram of a repair. `lie` is the event in which the false fingerprint arrived, and `healed` is the
/// event in which the first correct fingerprint arrived.
pub(super) fn repair(events: &[Event], lie: &Event, healed: &Event) -> Vec<DiagramRow> {
    rows(events, |event| {
        let is_in_liar = Some(&event.node) == lie.sender.as_ref();
        match what(event) {
            _ if event.id == lie.id => label(fingerprint(event), Tone::Fault),
            _ if event.id == healed.id => label(fingerprint(event), Tone::Success),
            ("start", _) if is_in_liar => {
                label(format!("restarts with {KEY} = {FALSE_VALUE}"), Tone::Fault)
            }
            ("replica.transfer_from", "request") => plain("replace your data with a copy"),
            (kind, _) if is_in_liar && kind.starts_with("state_differs") => {
                label("differs from the majority", Tone::Fault)
            }
            ("bulk.page", "reply") => plain("snapshot of the correct data"),
            ("the_state_is_copied", _) => label("is repaired", Tone::Success),
            _ => label_round(event, lie.field("round")).or_else(|| label_read(event)),
        }
    })
}

fn label_view_change(event: &Event) -> Label {
    let epoch = event.field("epoch").trim_start_matches('e');
    match what(event) {
        ("registered", _) => plain("registers"),
        ("the_coordinator_is_silent", _) => label("coordinator is silent", Tone::Fault),
        ("a_node_is_silent", _) => label(format!("{} is silent", event.field("node")), Tone::Fault),
        ("registry.report_coordinator", "request") => {
            plain(format!("vote for {}", event.field("vote")))
        }
        ("replica.report_node", "request") => plain(format!("report {}", event.field("silent"))),
        ("registry.propose_members", "request") => {
            plain(format!("propose the members {}", event.field("members")))
        }
        ("registry.propose_members", "reply") => plain(format!("use epoch {epoch}")),
        ("appointee.survey", "reply") => {
            plain(format!("log ends at entry {}", event.index("position")?))
        }
        ("appointee.appoint", "request") => {
            label(format!("appoint {} for epoch {epoch}", event.node), Tone::Success)
        }
        ("replica.prepare", "request") => plain(format!("follow me in epoch {epoch}")),
        ("replica.prepare", "reply") => plain("promise"),
        ("registry.activate", "request") => plain(format!("activate epoch {epoch}")),
        ("registry.activate", "reply") => plain(format!("epoch {epoch} is active")),
        ("serving", _) => label("accepts requests", Tone::Success),
        _ => None,
    }
}

fn label_round(event: &Event, round: &str) -> Label {
    match what(event) {
        _ if event.field("round") != round => None,
        ("replica.confirm", "request") => plain("request fingerprint"),
        ("replica.confirm", "reply") if !event.field("state").is_empty() => {
            plain(fingerprint(event))
        }
        _ => None,
    }
}

fn label_read(event: &Event) -> Label {
    match what(event) {
        _ if event.field("key") != KEY => None,
        ("store.read", "request") => label(format!("read {KEY}"), Tone::Client),
        // A trace contains no values. The demo has checked the value that the read returned.
        ("store.read", "reply") if event.field("found") == "true" => label(VALUE, Tone::Client),
        _ => None,
    }
}

/// Labels the local events and the arrivals of messages. Of several equal rows, keeps only the first.
fn rows(events: &[Event], label: impl Fn(&Event) -> Label) -> Vec<DiagramRow> {
    let mut seen = BTreeSet::new();
    let mut rows = Vec::new();
    for event in events.iter().filter(|event| event.field("refused").is_empty()) {
        let is_message = !event.field("rpc").is_empty();
        let Some(label) = label(event).filter(|_| event.is_received || !is_message) else {
            continue;
        };
        // A node sends each registry request to all servers. The diagram shows those copies as one message.
        let is_to_registry = what(event).0.starts_with("registry.") && what(event).1 == "request";
        let receiver = (!is_to_registry).then_some(&event.node);
        if seen.insert((&event.sender, receiver, label.clone())) {
            rows.push(row(event, label));
        }
    }
    rows
}

/// The call and the direction of a message, or the kind of a local event.
fn what(event: &Event) -> (&str, &str) {
    match event.field("rpc") {
        "" => (&event.kind, ""),
        rpc => (rpc, event.field("dir")),
    }
}

fn row(event: &Event, (text, tone): (String, Tone)) -> DiagramRow {
    DiagramRow { event: event.id.clone(), text, tone }
}

fn fingerprint(event: &Event) -> String {
    format!("fingerprint {}", event.field("state"))
}

fn label(text: impl Into<String>, tone: Tone) -> Label {
    Some((text.into(), tone))
}

fn plain(text: impl Into<String>) -> Label {
    label(text, Tone::Plain)
}

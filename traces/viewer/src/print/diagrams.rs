//! Chooses and labels the events for the sequence diagram of an incident or a request. Retries are left out.

use std::collections::BTreeSet;

use super::entry_ranges::version;
use super::lanes::is_of_server;
use super::timeline::{Request, killed};
use crate::read::{EventRef, Trace};

/// The number of events after a response in which the steps of slower nodes are looked for.
const LATE_EVENTS_MAX: usize = 2_000;

/// The maximum number of rows. The last ones are kept.
const ROWS_MAX: usize = 80;

/// One row of a diagram. A receive event is drawn as an arrow from its sender, and any other event as a note.
pub(super) type Row = (u32, String, Tone);

/// The meaning of a row, which selects its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Plain,
    /// A client's request, or the response to it.
    Client,
    Success,
    Fault,
    /// The last event of a killed process. The line of the process ends here.
    Killed,
}

/// The text and the tone of a row. `None` leaves the event out.
type Label = Option<(String, Tone)>;

pub(super) struct Diagrams<'a> {
    trace: &'a Trace,
    /// The position of each event in the causal order.
    positions: &'a [u32],
    /// The last event of each killed process that is not a receipt.
    deaths: BTreeSet<u32>,
}

impl<'a> Diagrams<'a> {
    pub(super) fn new(trace: &'a Trace, positions: &'a [u32]) -> Self {
        let dead = trace.processes.iter().zip(killed(trace)).filter(|(_, was_killed)| *was_killed);
        let deaths = dead.filter_map(|(it, _)| {
            it.events.clone().map(|at| at as u32).rfind(|at| is_note_of_node(trace.event(*at)))
        });
        Self { trace, positions, deaths: deaths.collect() }
    }

    /// Returns the diagram of the incident that an event concludes, if it concludes one.
    pub(super) fn incident(&self, index: u32) -> Option<Vec<Row>> {
        let event = self.trace.event(index);
        match event.kind() {
            "serving" => Some(self.view_change(event)),
            "outvoted_a_node" => self.repair(event),
            _ => None,
        }
    }

    fn view_change(&self, serving: EventRef<'a>) -> Vec<Row> {
        let end = self.position(serving) + 1;
        let is_ours = |it: &EventRef<'_>| {
            it.process().cluster.is_none() || it.process().cluster == serving.process().cluster
        };
        let previous = self.between(0, end - 1).filter(is_ours).rfind(|it| it.kind() == "serving");
        let start = previous.map_or(0, |it| self.position(it) + 1);
        let mut events = self.between(start, end).filter(is_ours);
        let start = events
            .find(|it| self.deaths.contains(&it.index()))
            .map_or(start, |it| self.position(it));
        self.rows(self.between(start, end).filter(is_ours), label_view_change)
    }

    fn repair(&self, verdict: EventRef<'a>) -> Option<Vec<Row>> {
        let liar = verdict.field("node");
        let at = self.position(verdict);
        let is_vote = |it: &EventRef<'_>| {
            it.from().is_some_and(|send| send.process().node == liar) && it.field("state").is_some()
        };
        let lie = self.between(0, at).rfind(is_vote)?;
        let round = lie.field("round");
        let mut later = self.between(at, usize::MAX);
        let copied =
            later.find(|it| it.kind() == "the_state_is_copied" && it.process().node == liar);
        let healed = later.find(is_vote);
        let end = healed.or(copied).map_or(at + LATE_EVENTS_MAX, |it| self.position(it) + 1);
        let asked = self.between(0, at).find(|it| {
            it.kind() == "confirm" && it.process() == lie.process() && it.field("round") == round
        })?;
        Some(self.rows(self.between(self.position(asked), end), |event| match event.kind() {
            _ if event.index() == lie.index() => label(fingerprint(event)?, Tone::Fault),
            _ if healed.is_some_and(|it| it.index() == event.index()) => {
                label(fingerprint(event)?, Tone::Success)
            }
            "transfer_from" if !is_reply(event) => plain("replace your data with a copy"),
            kind if kind.starts_with("state_differs") => {
                label("differs from the majority", Tone::Fault)
            }
            "page" if is_reply(event) => plain("snapshot of the correct data"),
            "the_state_is_copied" => label("is repaired", Tone::Success),
            _ => label_round(event, round.as_ref()),
        }))
    }

    pub(super) fn request(&self, request: &Request) -> Vec<Row> {
        let trace = self.trace;
        let [first, last] = [request.first, request.last].map(|it| trace.event(it));
        if let Some(why) = &request.failure {
            return vec![(request.last, format!("{}: {why}", request.name(trace)), Tone::Fault)];
        }
        let [start, end] = [first, last].map(|it| self.position(it));
        let answerer = last.from().unwrap_or(last).process();
        let subject = |it: EventRef<'_>| {
            let event = &trace.events[it.index() as usize];
            event.request.or(event.key)
        };
        let is_attempt = |it: EventRef<'_>| {
            let is_of_client = it.from().unwrap_or(it).process().host == first.process().host;
            it.kind() == first.kind()
                && subject(it) == subject(first)
                && is_of_client
                && !is_reply(it)
        };
        let at_answerer =
            || self.between(start, end).filter(|it| it.process().host == answerer.host);
        let order =
            at_answerer().rfind(|it| it.kind() == "order" && subject(*it) == subject(first));
        let entry = order.and_then(|it| entry_id(it, "version"));
        let asked = at_answerer()
            .skip_while(|it| !is_attempt(*it))
            .find(|it| it.kind() == "confirm" && it.sends());
        let round = asked.filter(|_| first.kind() == "read").and_then(|it| it.field("round"));
        self.rows(self.between(start, end + LATE_EVENTS_MAX), |event| match self.position(event) {
            at if at == end => label("OK", Tone::Client),
            at if at < end && is_attempt(event) => label(request.name(trace), Tone::Client),
            _ if event.process().cluster != answerer.cluster => None,
            at if at < end && matches!(event.kind(), "serving" | "the_coordinator_is_silent") => {
                label_view_change(event)
            }
            _ => entry
                .map_or_else(|| label_round(event, round.as_ref()), |it| label_entry(event, it)),
        })
    }

    fn position(&self, event: EventRef<'_>) -> usize {
        self.positions[event.index() as usize] as usize
    }

    fn between(
        &self,
        start: usize,
        end: usize,
    ) -> impl DoubleEndedIterator<Item = EventRef<'a>> + use<'a> {
        let trace = self.trace;
        trace.order[start..end.min(trace.order.len())].iter().map(|index| trace.event(*index))
    }

    /// Labels the local events and the arrivals of messages. Of several equal rows, keeps only the first.
    fn rows(
        &self,
        events: impl Iterator<Item = EventRef<'a>>,
        label: impl Fn(EventRef<'a>) -> Label,
    ) -> Vec<Row> {
        let mut seen = BTreeSet::new();
        let mut rows = Vec::new();
        for event in events {
            if self.deaths.contains(&event.index()) {
                rows.push((event.index(), "last recorded event".to_owned(), Tone::Killed));
            }
            let Some((text, tone)) =
                label(event).filter(|_| !event.sends() && event.field("refused").is_none())
            else {
                continue;
            };
            // A node sends each registry request to all servers. The diagram shows those copies as one message.
            let receiver = (!event.text().contains("rpc=registry.") || is_reply(event))
                .then_some(&event.process().label);
            if seen.insert((event.from().map(|it| &it.process().label), receiver, text.clone())) {
                rows.push((event.index(), text, tone));
            }
        }
        while rows.pop_if(|row| row.2 == Tone::Killed).is_some() {}
        rows.split_off(rows.len().saturating_sub(ROWS_MAX))
    }
}

fn label_view_change(event: EventRef<'_>) -> Label {
    let epoch = || event.field("epoch").map(|it| it.trim_start_matches('e').to_owned());
    match (event.kind(), is_reply(event)) {
        ("registered", _) => plain("registers"),
        ("the_coordinator_is_silent", _) => label("coordinator is silent", Tone::Fault),
        ("a_node_is_silent", _) => {
            label(format!("{} is silent", event.field("node")?), Tone::Fault)
        }
        ("this_server_leads", _) => plain("has a new leader"),
        ("resign", false) => plain("resign"),
        ("report_coordinator", false) => plain(format!("vote for {}", event.field("vote")?)),
        ("report_node", false) => plain(format!("report {}", event.field("silent")?)),
        ("propose_members", false) => {
            plain(format!("propose the members {}", event.field("members")?))
        }
        ("propose_members", true) => plain(format!("use epoch {}", epoch()?)),
        ("survey", true) => plain(format!("log ends at entry {}", entry_id(event, "position")?.1)),
        ("appoint", false) => label(
            format!("appoint {} for epoch {}", event.process().label, epoch()?),
            Tone::Success,
        ),
        ("prepare", false) => plain(format!("follow me in epoch {}", epoch()?)),
        ("prepare", true) if event.field("position").is_some() => plain("promise"),
        ("activate", false) => plain(format!("activate epoch {}", epoch()?)),
        ("activate", true) => plain(format!("epoch {} is active", epoch()?)),
        ("serving", _) => label("accepts requests", Tone::Success),
        _ => None,
    }
}

/// Labels the steps that replicate one entry.
fn label_entry(event: EventRef<'_>, entry: (u64, u64)) -> Label {
    let index = entry.1;
    let reaches = |field| entry_id(event, field) >= Some(entry);
    match event.kind() {
        "order" if entry_id(event, "version") == Some(entry) => {
            plain(format!("creates log entry {index}"))
        }
        "append" | "confirm" if reaches("held") => plain("acknowledge"),
        "append" | "confirm" => {
            let place = index.checked_sub(entry_id(event, "prev")?.1)?;
            let has_entry = (1..=event.field("entries")?.parse().ok()?).contains(&place);
            plain(format!("append entry {index}")).filter(|_| has_entry)
        }
        "fsync" if reaches("version") => plain("syncs to disk"),
        "commit" if reaches("version") => label("has a majority, commits", Tone::Success),
        _ => None,
    }
}

fn label_round(event: EventRef<'_>, round: Option<&String>) -> Label {
    if event.kind() != "confirm" || event.field("round")? != *round? {
        return None;
    }
    plain(fingerprint(event).unwrap_or_else(|| "request fingerprint".to_owned()))
}

fn is_note_of_node(event: EventRef<'_>) -> bool {
    !event.receives() && !is_of_server(event)
}

fn is_reply(event: EventRef<'_>) -> bool {
    event.text().contains("dir=reply")
}

fn entry_id(event: EventRef<'_>, field: &str) -> Option<(u64, u64)> {
    version(&event.field(field)?)
}

fn fingerprint(event: EventRef<'_>) -> Option<String> {
    Some(format!("fingerprint {}", event.field("state")?))
}

fn label(text: impl Into<String>, tone: Tone) -> Label {
    Some((text.into(), tone))
}

fn plain(text: impl Into<String>) -> Label {
    label(text, Tone::Plain)
}

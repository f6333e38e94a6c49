//! Explains a key, a request or an election in words: lists its events in causal order.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use super::background::background;
use super::clocks::{Counts, with_clocks};
use super::lanes::{lane_host, run_name};
use super::question::{Question, select_events};
use super::timeline::incidents;
use crate::read::{EventRef, Finding, FindingKind, Trace, duration, plural};

/// The maximum number of events listed. Later events are only counted.
const EVENTS_LISTED_MAX: usize = 2000;

/// The maximum number of events listed as concurrent with one event.
const CONCURRENT_MAX: usize = 3;

/// The number of preceding events that each event is compared with to find concurrent ones.
const CONCURRENT_SEARCH_MAX: usize = 16;

impl Question {
    fn title(&self) -> String {
        match self {
            Self::Key(key) => format!("the key {key:?}"),
            Self::Request(request) => format!("the request {request}"),
            Self::Elections => "the elections".to_owned(),
        }
    }
}

/// Lists the events in causal order, and marks those that are concurrent. Returns the number of events. Background
/// traffic, such as calls to servers that are not the leader, is only counted on a separate line.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn explain(trace: &Trace, question: &Question, out: impl Write) -> io::Result<usize> {
    let mut chosen = select_events(trace, question);
    let all = chosen.len();
    let is_background = background(trace);
    chosen.retain(|&index| !is_background[index as usize]);
    write_events(trace, question, &chosen, all - chosen.len(), out)
}

/// Like [`explain`], but lists background traffic too.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn explain_with_background(
    trace: &Trace,
    question: &Question,
    out: impl Write,
) -> io::Result<usize> {
    write_events(trace, question, &select_events(trace, question), 0, out)
}

fn write_events(
    trace: &Trace,
    question: &Question,
    chosen: &BTreeSet<u32>,
    hidden: usize,
    mut out: impl Write,
) -> io::Result<usize> {
    let events: Vec<u32> =
        trace.order.iter().copied().filter(|index| chosen.contains(index)).collect();
    let title = question.title();
    let Some(&first) = events.first() else {
        let is_old = |it: &Finding| matches!(it.kind, FindingKind::LeftOut | FindingKind::LostHead);
        let is_whole = !trace.findings.iter().any(is_old);
        let part = if is_whole { "This trace" } else { "The remaining part of this trace" };
        writeln!(out, "{part} has no events for {title}.")?;
        if let Some(hint) = hint(trace, question) {
            writeln!(out, "{hint}")?;
        }
        return Ok(0);
    };
    let processes: BTreeSet<u32> =
        events.iter().map(|&index| trace.events[index as usize].process).collect();
    let zero = trace.events[first as usize].at;
    let last = trace.events[events[events.len() - 1] as usize].at;
    writeln!(
        out,
        "Timeline of {title}: {} in {} over {}.",
        plural(events.len(), "event"),
        plural(processes.len(), "process"),
        duration(last - zero)
    )?;
    if hidden > 0 {
        let hidden = plural(hidden, "event");
        writeln!(out, "Omitted: {hidden} of background traffic. Use --background to list them.")?;
    }
    writeln!(
        out,
        "Times are relative to the first event, {} after the start of the trace.\n",
        duration(zero)
    )?;
    if *question == Question::Elections {
        write_incidents(trace, zero, &mut out)?;
    }

    let shown: BTreeSet<u32> = events.iter().copied().take(EVENTS_LISTED_MAX).collect();
    let mut receipts: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for &index in &events {
        receipts.entry(trace.events[index as usize].from).or_default().push(index);
    }
    let (clocks, reached) = collect_clocks(trace, first, &shown)?;
    let mut before: Vec<(usize, u32)> = Vec::new();
    for (number, &index) in (1..).zip(events.iter().take(EVENTS_LISTED_MAX)) {
        let event = trace.event(index);
        let words = sentence(trace, event, &receipts);
        writeln!(
            out,
            "{number:>4}. {:>11}  {} {words}",
            offset(event.at_ns() - zero),
            lane_host(event)
        )?;
        let near = before.iter().rev().take(CONCURRENT_SEARCH_MAX);
        let concurrent: Vec<_> = near
            .filter(|other| !follows(trace, &clocks, index, other.1))
            .map(|other| other.0)
            .collect();
        if !concurrent.is_empty() {
            let mut numbers: Vec<_> = concurrent.iter().take(CONCURRENT_MAX).collect();
            numbers.sort();
            let numbers: Vec<_> = numbers.iter().map(ToString::to_string).collect();
            let more = if concurrent.len() > CONCURRENT_MAX { " and more" } else { "" };
            writeln!(out, "      {:>11}  (concurrent with {}{more})", "", numbers.join(", "))?;
        }
        before.push((number, index));
    }
    if events.len() > EVENTS_LISTED_MAX {
        writeln!(out, "… and {} more.", events.len() - EVENTS_LISTED_MAX)?;
    }
    write_reached(trace, first, zero, &reached, out)?;
    Ok(events.len())
}

/// Writes a line for each start, stop, vote, appointment and takeover.
fn write_incidents(trace: &Trace, zero: i64, mut out: impl Write) -> io::Result<()> {
    for one in incidents(trace) {
        let at = offset(trace.event(one.index).at_ns() - zero);
        let took = one.took_ns.map(|ns| format!(" after {}", duration(ns))).unwrap_or_default();
        writeln!(out, "      {at:>11}  {}{took}", one.text)?;
    }
    writeln!(out)
}

/// Formats a time offset as `+1.20 ms` or `+12345.6 ms`. Long offsets stay in milliseconds, because seconds with three
/// digits would show the same time for all events of a takeover.
fn offset(ns: i64) -> String {
    match ns {
        // Incidents may be earlier than the first event of the list.
        ..0 => duration(ns),
        999_500_000.. => format!("+{:.1} ms", ns as f64 / 1e6),
        _ => format!("+{}", duration(ns)),
    }
}

/// Returns a hint that suggests other questions to ask about this trace.
fn hint(trace: &Trace, question: &Question) -> Option<String> {
    match question {
        Question::Key(_) => {
            let keys = trace.events.iter().filter_map(|event| event.key);
            let keys: BTreeSet<&str> = keys.map(|key| trace.symbols.get(key)).collect();
            let some: Vec<_> = keys.iter().take(8).copied().collect();
            let more = if keys.len() > some.len() { ", …" } else { "" };
            (!some.is_empty()).then(|| format!("Keys in the trace: {}{more}", some.join(", ")))
        }
        Question::Request(_) => {
            let request = trace.events.iter().find_map(|event| event.request)?;
            Some(format!("Example of a request id in the trace: {}", trace.symbols.get(request)))
        }
        Question::Elections => None,
    }
}

/// Returns the vector clocks of the `shown` events. Also returns, for each other process, its first event that causally
/// follows the event `first`.
fn collect_clocks(
    trace: &Trace,
    first: u32,
    shown: &BTreeSet<u32>,
) -> io::Result<(BTreeMap<u32, Counts>, BTreeMap<usize, u32>)> {
    let mut clocks = BTreeMap::new();
    let mut reached = BTreeMap::new();
    let origin = trace.events[first as usize].process as usize;
    let number = first - trace.processes[origin].events.start as u32 + 1;
    with_clocks(trace, |index, clock| {
        if shown.contains(&index) {
            clocks.insert(index, clock.clone());
        }
        let process = trace.events[index as usize].process as usize;
        if clock[origin] >= number && process != origin {
            reached.entry(process).or_insert(index);
        }
        Ok(())
    })?;
    Ok((clocks, reached))
}

/// Whether the event `before` happened before the event `index`, according to their clocks.
fn follows(trace: &Trace, clocks: &BTreeMap<u32, Counts>, index: u32, before: u32) -> bool {
    let process = trace.events[before as usize].process as usize;
    let number = before - trace.processes[process].events.start as u32 + 1;
    clocks[&index][process] >= number
}

/// Describes what a process did.
fn sentence(trace: &Trace, event: EventRef<'_>, receipts: &BTreeMap<u32, Vec<u32>>) -> String {
    let kind = event.kind();
    let mut about: Vec<String> = event
        .fields()
        .filter(|(name, _)| !matches!(*name, "from" | "to" | "dir" | "machine" | "boot" | "trace"))
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let mut fields = event.fields();
    fields.by_ref().for_each(drop);
    if !fields.words().is_empty() {
        about.push(fields.words().to_owned());
    }
    let about = if about.is_empty() { String::new() } else { format!(": {}", about.join(", ")) };
    let what = match event.field("dir").as_deref() {
        Some("reply") => "reply",
        _ => "message",
    };
    if let Some(send) = event.from() {
        let took = duration(event.at_ns() - send.at_ns());
        return format!(
            "received {kind} {what} from {}, {took} in transit{about}",
            lane_host(send)
        );
    }
    if event.receives() {
        let from = event.field("from").unwrap_or_default();
        let from = from.rsplit_once(':').map_or(from.as_str(), |(host, _)| host);
        return format!("received {kind} {what} from {from} (the send is not in the trace){about}");
    }
    if event.sends() {
        let receipts = receipts.get(&event.index()).map_or(&[][..], Vec::as_slice);
        let mut to: Vec<_> = receipts.iter().map(|&index| lane_host(trace.event(index))).collect();
        let arrived = !to.is_empty();
        to.dedup();
        let to = if arrived { to.join(", ") } else { addressee(trace, event) };
        let to = if to.is_empty() { to } else { format!(" to {to}") };
        let lost = if arrived { "" } else { " (the receive is not in the trace)" };
        return format!("sent {kind} {what}{to}{lost}{about}");
    }
    format!("— {}{about}", kind.replace('_', " "))
}

/// The process that a send event is addressed to. Empty if the event does not say.
fn addressee(trace: &Trace, send: EventRef<'_>) -> String {
    let to = send.field("to").unwrap_or_default();
    trace.processes.iter().find(|process| process.host == to).map_or(to, run_name)
}

fn write_reached(
    trace: &Trace,
    first: u32,
    zero: i64,
    reached: &BTreeMap<usize, u32>,
    mut out: impl Write,
) -> io::Result<()> {
    let origin = trace.events[first as usize].process as usize;
    writeln!(
        out,
        "\nThe earliest point at which the first event could affect each other process:"
    )?;
    let mut by_time: Vec<_> = reached.iter().map(|(&process, &index)| (index, process)).collect();
    by_time.sort_by_key(|&(index, _)| (trace.events[index as usize].at, index));
    for (index, process) in by_time {
        let event = trace.event(index);
        let host = run_name(&trace.processes[process]);
        writeln!(out, "  {:>11}  {host}, through {}", offset(event.at_ns() - zero), event.kind())?;
    }
    let never: Vec<_> = (0..trace.processes.len())
        .filter(|process| *process != origin && !reached.contains_key(process))
        .map(|process| run_name(&trace.processes[process]))
        .collect();
    if !never.is_empty() {
        writeln!(out, "  never: {}", never.join(", "))?;
    }
    Ok(())
}

//! The timeline of a trace, and the latency breakdown of its requests.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Write};
use std::ops::{Range, RangeInclusive};

use super::background::background;
use super::lanes::lane_name;
use super::question::events_of_request;
use super::silences::Silences;
use crate::read::{Event, EventRef, NO_EVENT, Process, Trace, duration};

/// A timeline has at most this many requests, the slowest ones.
const LISTED_MAX: usize = 20;

/// The same if the trace has an election, which more requests would bury.
const LISTED_BESIDE_ELECTION_MAX: usize = 3;

/// A process that records nothing for this long, although a message is on its way to it, is the cause of the delay.
const FROZEN_NS_MIN: i64 = 250_000_000;

/// Steps that took less than one twentieth of the request are left out.
const SHOWN_DIVISOR: i64 = 20;

/// The maximum pause between two calls that look up the coordinator. A longer pause means that the client was idle.
const LOOKUP_PAUSE_NS_MAX: i64 = 1_000_000_000;

/// The maximum time between finding the coordinator and the first call to it. A longer time means that the client was
/// idle.
const CONNECT_NS_MAX: i64 = 50_000_000;

/// A request that failed sooner is not listed. It was redirected, or the trace ended.
const FAILED_NS_MIN: i64 = 50_000_000;

/// One line of a timeline.
pub(super) struct TimelineEntry {
    /// The index of the entry's first event.
    pub(super) index: u32,
    pub(super) took_ns: Option<i64>,
    pub(super) text: String,
    pub(super) request: Option<Request>,
}

impl TimelineEntry {
    fn incident(index: u32, text: String) -> Self {
        Self { index, took_ns: None, text, request: None }
    }

    fn order(&self, trace: &Trace) -> (i64, u32) {
        (trace.events[self.index as usize].at, self.index)
    }
}

/// The slowest requests and all incidents, sorted by time.
pub(super) fn timeline(trace: &Trace) -> Vec<TimelineEntry> {
    let has_election = trace.events().any(|it| it.kind() == "the_coordinator_is_silent");
    let mut all: Vec<_> = requests(trace)
        .into_iter()
        .take(if has_election { LISTED_BESIDE_ELECTION_MAX } else { LISTED_MAX })
        .map(|request| TimelineEntry {
            index: request.begin,
            took_ns: Some(request.took_ns),
            text: request.name(trace),
            request: Some(request),
        })
        .collect();
    all.extend(incidents(trace));
    all.sort_by_key(|one| one.order(trace));
    all
}

/// All starts, stops, votes, appointments, views and repairs, sorted by time.
pub(super) fn incidents(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = lifetimes(trace);
    all.extend(elections(trace));
    all.extend(takeovers(trace));
    let verdicts = trace.events().filter(|event| event.kind() == "outvoted_a_node");
    all.extend(verdicts.filter_map(|it| {
        Some(TimelineEntry::incident(it.index(), format!("{} was outvoted", it.field("node")?)))
    }));
    all.sort_by_key(|one| one.order(trace));
    all
}

/// Writes a one-line latency breakdown for each of the slowest requests, either for one key or for all keys. Returns
/// the number of lines.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn slowest_requests(
    trace: &Trace,
    key: Option<&str>,
    limit: usize,
    mut out: impl Write,
) -> io::Result<usize> {
    let is_about_key = |request: &Request| {
        let own = trace.events[request.first as usize].key.map(|key| trace.symbols.get(key));
        // A client that never connected may have wanted any key.
        key.is_none_or(|key| own == Some(key)) || is_connecting(trace.event(request.first))
    };
    let requests: Vec<_> = requests(trace).into_iter().filter(is_about_key).take(limit).collect();
    for request in &requests {
        let took = request.took_ns;
        let steps = request.breakdown(trace);
        writeln!(out, "{} took {}: {}", request.name(trace), duration(took), steps.join(", "))?;
    }
    Ok(requests.len())
}

/// A client's request, from its first attempt to the answer.
pub(super) struct Request {
    /// The first call that looked up the coordinator, or `first` if there was none.
    begin: u32,
    /// The first message that mentions the key.
    pub(super) first: u32,
    pub(super) last: u32,
    took_ns: i64,
    /// The reason why the request has no answer, or no steps. `last` is then the refusal, or equals `first`.
    pub(super) failure: Option<String>,
}

/// The requests, the slowest first. Each is timed at its client or, if that is untraced, at its node.
pub(super) fn requests(trace: &Trace) -> Vec<Request> {
    let is_background = background(trace);
    let mut open = HashMap::new();
    // The failed waits by process and key, each with its times. They replace the attempts that were sent meanwhile.
    let mut failed: HashMap<_, Vec<_>> = HashMap::new();
    let mut all: Vec<Request> = Vec::new();
    // The positions in `all` by process and key, until a `waited` event has corrected the time.
    let mut answered: HashMap<_, Vec<usize>> = HashMap::new();
    let mut answered_at = HashMap::new();
    let subject = |it: &Event| it.request.ok_or((it.process, it.key));
    for &index in &trace.order {
        let event = &trace.events[index as usize];
        let details = trace.event(index);
        if details.kind() == "waited" {
            let took_ns = waited_ns(details);
            let times = event.at - took_ns..=event.at;
            let failure = details.field("failed").map(|why| why.to_string());
            let answers =
                answered.get_mut(&(event.process, event.key)).filter(|_| failure.is_none());
            let is_within = |at: &usize| times.contains(&trace.event(all[*at].last).at_ns());
            if let Some(at) = answers.and_then(Vec::pop).filter(is_within) {
                all[at].took_ns = all[at].took_ns.max(took_ns);
            } else if !is_background[index as usize] {
                if failure.is_some() {
                    merge_period(failed.entry((event.process, event.key)).or_default(), times);
                }
                let caller = &details.process().label;
                let failure = failure.or_else(|| Some(format!("{caller} waited for the answer")));
                all.push(Request { begin: index, first: index, last: index, took_ns, failure });
            }
            continue;
        }
        let is_client = details.process().address.is_none();
        let is_call =
            is_client || (details.text().contains("rpc=store.") && !is_background[index as usize]);
        let Some(id) = event.request.or(event.key).filter(|_| is_call && details.kind() != "watch")
        else {
            continue;
        };
        let about = (event.process, event.kind, id, details.field("call"));
        let is_reply = details.text().contains("dir=reply") || (is_client && details.receives());
        if !is_reply && !details.receives() {
            // A retry is part of the same request.
            open.entry(about).or_insert(index);
        } else if !is_reply || details.sends() {
            // This is the node's side of a traced client's call.
        } else if details.field("refused").is_some()
            && details.receives()
            && event.request.is_some()
        {
            // The caller may retry.
        } else if let Some(first) = open.remove(&about) {
            let begin = if is_client { first_attempt(trace, first) } else { first };
            let took_ns = event.at - trace.events[begin as usize].at;
            let failure = details.field("refused").map(|why| format!("refused: {why}"));
            if failure.is_none() {
                answered.entry((event.process, event.key)).or_default().push(all.len());
                answered_at.insert(subject(event), event.at);
            }
            all.push(Request { begin, first, last: index, took_ns, failure });
        }
    }
    add_connecting(trace, &mut all);
    for first in BTreeSet::from_iter(open.into_values()) {
        let event = &trace.events[first as usize];
        let waits = failed.get(&(event.process, event.key)).map_or(&[][..], Vec::as_slice);
        let wait = waits.get(waits.partition_point(|times| *times.end() < event.at));
        if event.sends && wait.is_some_and(|times| times.contains(&event.at)) {
            continue;
        }
        let (end, why) = match answered_at.get(&subject(event)).filter(|at| **at > event.at) {
            // The time of the retry includes this attempt.
            Some(_) if event.sends => continue,
            Some(at) if event.request.is_some() => (*at, "only a retry was answered"),
            _ => (
                trace.events[trace.event(first).process().events.end - 1].at,
                "no success until the trace ended",
            ),
        };
        let failure = Some(why.to_owned());
        all.push(Request { begin: first, first, last: first, took_ns: end - event.at, failure });
    }
    all.retain(|it| it.failure.is_none() || it.took_ns >= FAILED_NS_MIN);
    all.sort_by_key(|request| Reverse(request.took_ns));
    all
}

fn waited_ns(event: EventRef<'_>) -> i64 {
    event.field("us").and_then(|us| us.parse::<u32>().ok()).map_or(0, |us| i64::from(us) * 1000)
}

fn is_connecting(event: EventRef<'_>) -> bool {
    event.kind() == "waited" && event.field("for").as_deref() == Some("connect")
}

/// Adds the time in which a client connected to its first request, if that followed at once.
fn add_connecting(trace: &Trace, requests: &mut [Request]) {
    let process_of = |index: u32| trace.events[index as usize].process;
    let mut connected = HashMap::new();
    for event in trace.events().filter(|it| is_connecting(*it) && it.field("failed").is_none()) {
        connected.entry(process_of(event.index())).or_insert(event);
    }
    for request in requests {
        let Some(connected) = connected.remove(&process_of(request.last)) else { continue };
        let since_ns = trace.event(request.last).at_ns() - connected.at_ns();
        if (0..=request.took_ns + CONNECT_NS_MAX).contains(&since_ns) {
            request.took_ns = request.took_ns.max(since_ns + waited_ns(connected));
        }
    }
}

/// Adds a period that ends last to sorted periods that do not overlap.
fn merge_period(periods: &mut Vec<RangeInclusive<i64>>, period: RangeInclusive<i64>) {
    let (mut start, end) = period.into_inner();
    while let Some(overlapping) = periods.pop_if(|it| *it.end() >= start) {
        start = start.min(*overlapping.start());
    }
    periods.push(start..=end);
}

/// Returns the event at which a request started. Just before the message `first`, the client may have looked up the
/// coordinator and its commit position.
fn first_attempt(trace: &Trace, first: u32) -> u32 {
    let start = trace.event(first).process().events.start as u32;
    let mut begin = first;
    let mut later = first;
    for index in (start..first).rev().filter(|index| trace.event(*index).kind() != "waited") {
        let event = trace.event(index);
        let next = trace.event(std::mem::replace(&mut later, index));
        let pause_max = match (next.receives(), next.kind()) {
            // Allow any pause before a receive event, because the client was waiting for that response and was not
            // idle.
            (true, _) => i64::MAX,
            (false, "coordinator") => LOOKUP_PAUSE_NS_MAX,
            (false, _) => CONNECT_NS_MAX,
        };
        let is_lookup = matches!(event.kind(), "coordinator" | "committed");
        if !is_lookup || next.at_ns() - event.at_ns() > pause_max {
            break;
        }
        if event.sends() {
            begin = index;
        }
    }
    begin
}

impl Request {
    /// Returns a label such as `write lamp`.
    pub(super) fn name(&self, trace: &Trace) -> String {
        let event = &trace.events[self.first as usize];
        let key = event.key.map_or("(no key)", |key| trace.symbols.get(key));
        let details = trace.event(self.first);
        format!("{} {key}", details.field("for").as_deref().unwrap_or(details.kind()))
    }

    /// Describes the longest steps.
    pub(super) fn breakdown(&self, trace: &Trace) -> Vec<String> {
        let silences = Silences::of(trace);
        let steps = match &self.failure {
            Some(_) => {
                let event = trace.event(self.last);
                // An attempt without an answer is known by its start.
                let is_start = self.first == self.last && event.kind() != "waited";
                let start = event.at_ns() - if is_start { 0 } else { self.took_ns };
                silences.within(event.process(), start..start + self.took_ns)
            }
            None => self.steps(trace, &silences),
        };
        let steps = steps.into_iter().filter(|(_, ns)| ns * SHOWN_DIVISOR >= self.took_ns);
        let steps = steps.map(|(what, ns)| format!("{} {what}", duration(ns)));
        steps.chain(self.failure.clone()).collect()
    }

    /// The events that the request may have waited for.
    fn events(&self, trace: &Trace) -> BTreeSet<u32> {
        let event = |index: u32| &trace.events[index as usize];
        if let Some(request) = event(self.first).request {
            return events_of_request(trace, trace.symbols.get(request));
        }
        // A read has no request id, so use the send and receive events of its messages.
        let reply = event(self.last).from;
        let mut events = BTreeSet::from([self.first, self.last]);
        if reply != NO_EVENT {
            let of_replier = trace.processes[event(reply).process as usize].events.clone();
            let is_from_client = |index: &usize| {
                let from = event(*index as u32).from;
                from != NO_EVENT
                    && event(from).process == event(self.first).process
                    && event(from).key == event(self.first).key
                    && trace.event(from).field("call") == trace.event(self.first).field("call")
            };
            events.extend(
                of_replier
                    .take_while(|index| *index < reply as usize)
                    .filter(is_from_client)
                    .last()
                    .map(|index| index as u32),
            );
            events.insert(reply);
        }
        events
    }

    /// Returns the steps of the critical path, longest first. The path is traced backwards from the response: each
    /// event leads to the latest event that it had to wait for.
    fn steps(&self, trace: &Trace, silences: &Silences<'_>) -> Vec<(String, i64)> {
        let events = self.events(trace);
        let name = |index: u32| {
            trace.processes[trace.events[index as usize].process as usize].label.as_str()
        };
        let mut steps = BTreeMap::new();
        let last = trace.event(self.last);
        let answerer = last.from().unwrap_or(last).process();
        let mut add = |what: String, times: Range<i64>| {
            let mut rest_ns = times.end - times.start;
            for (what, ns) in silences.within(answerer, times) {
                *steps.entry(what).or_insert(0) += ns;
                rest_ns -= ns;
            }
            *steps.entry(what).or_insert(0) += rest_ns;
        };
        let unseen = last.at_ns() - self.took_ns..trace.event(self.first).at_ns();
        if !unseen.is_empty() {
            let is_delayed = |it: &EventRef<'_>| {
                let is_ours = |sent: EventRef<'_>| {
                    sent.process() == last.process() && unseen.contains(&sent.at_ns())
                };
                it.from().is_some_and(is_ours)
                    && it.at_ns() <= unseen.end
                    && was_frozen(trace, it.index())
            };
            let frozen = trace.events().find(is_delayed).map(|it| name(it.index()));
            let cause =
                frozen.map(|name| format!(" while {name} recorded nothing")).unwrap_or_default();
            add(format!("finding the coordinator{cause}"), unseen);
        }
        let mut index = self.last;
        while index != self.first {
            let event = trace.event(index);
            let sent = trace.events[index as usize].from;
            let (before, what) = if events.contains(&sent) && name(sent) == name(index) {
                (sent, format!("processing on {}", name(index)))
            } else if events.contains(&sent) && was_frozen(trace, index) {
                (sent, format!("waiting for {}, which recorded nothing meanwhile", name(index)))
            } else if events.contains(&sent) {
                (sent, format!("in transit from {} to {}", name(sent), name(index)))
            } else {
                let is_sync = event.kind() == "fsync";
                // An fsync does not wait for replies.
                let needed = |before: &u32| !(is_sync && trace.event(*before).receives_reply());
                let first =
                    trace.processes[trace.events[index as usize].process as usize].events.start;
                let Some(before) = events.range(first as u32..index).copied().rfind(needed) else {
                    break;
                };
                let has_failed =
                    trace.event(before).sends() || trace.event(before).field("refused").is_some();
                let is_vote = |it: u32| trace.event(it).kind() == "confirm";
                let what = match (is_sync, event.sends() && has_failed) {
                    (true, _) => format!("syncing the log on {}", name(index)),
                    (_, true) if name(index) == name(self.first) => "waiting to retry".to_owned(),
                    _ if event.process().address.is_none()
                        && event.text().contains("peer=untraced") =>
                    {
                        "waiting for a machine that was not traced (see `quorate trace record`)"
                            .to_owned()
                    }
                    _ if event.kind() == "read" && (before..index).any(is_vote) => {
                        format!("on {}, which asked a majority", name(index))
                    }
                    _ => format!("processing on {}", name(index)),
                };
                (before, what)
            };
            add(what, trace.event(before).at_ns()..event.at_ns());
            index = before;
        }
        let mut steps: Vec<_> = steps.into_iter().collect();
        steps.sort_by_key(|(_, ns)| Reverse(*ns));
        steps
    }
}

/// Returns whether a node recorded nothing for most of the long time in which this message was on its way to it.
fn was_frozen(trace: &Trace, receipt: u32) -> bool {
    let receipt = trace.event(receipt);
    let Some(sent) = receipt.from().map(|it| it.at_ns()) else { return false };
    let own = &trace.events[receipt.process().events.start..=receipt.index() as usize];
    let since = own.windows(2).rev().take_while(|pair| pair[1].at > sent);
    let gap = since.map(|pair| pair[1].at - pair[0].at.max(sent)).max().unwrap_or(0);
    receipt.process().node.is_some() && gap >= FROZEN_NS_MIN.max((receipt.at_ns() - sent) / 10 * 9)
}

/// Returns the starts and stops of servers and nodes.
fn lifetimes(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = Vec::new();
    let processes = trace.processes.iter().zip(killed(trace));
    for (process, was_killed) in processes.filter(|(process, _)| process.address.is_some()) {
        let mut add = |index: usize, what: &str| {
            let text = format!("{} {what}", process.label);
            all.push(TimelineEntry::incident(index as u32, text));
        };
        if process.lost_head == 0 && (!process.is_excerpt || process.run > 1) {
            add(process.events.start, "started");
        }
        let what = match (process.lost_tail, was_killed) {
            (false, _) if process.is_excerpt => continue,
            (true, true) if process.is_excerpt => "went silent",
            (false, _) => "stopped",
            (true, true) => "was killed",
            (true, false) => "is still running or was killed",
        };
        add(process.events.end - 1, what);
    }
    all
}

/// Returns, for each process, whether it was killed. A missing `stop` event is not enough, because the log of a running
/// process also lacks one. A process counts as killed only if it was also restarted, or if the cluster continued
/// without its node.
pub(super) fn killed(trace: &Trace) -> Vec<bool> {
    let views = trace.events().filter(|event| event.kind() == "view_active");
    let views: Vec<_> = views.filter_map(|event| Some((event, event.field("members")?))).collect();
    let was_killed = |process: &Process| {
        let is_next_run = |other: &Process| other.name == process.name && other.run > process.run;
        let end = trace.events[process.events.end - 1].at;
        let was_dropped = process.node.as_deref().is_some_and(|node| {
            let later = views.iter().filter(|(event, _)| event.at_ns() > end);
            let mut later = later.filter(|(event, _)| event.process().cluster == process.cluster);
            later.any(|(_, view)| !view.split([' ', '{', '}']).any(|member| member == node))
        });
        process.lost_tail && (was_dropped || trace.processes.iter().any(is_next_run))
    };
    trace.processes.iter().map(was_killed).collect()
}

/// Returns the votes and the server's appointments. Both are repeated until they succeed, but each is listed only once.
fn elections(trace: &Trace) -> Vec<TimelineEntry> {
    let mut listed = BTreeSet::new();
    let mut all = Vec::new();
    for event in trace.events() {
        // Prefer a node of the same cluster, because node ids are not unique across shards.
        let name_of = |node: String| {
            let named = trace.processes.iter().filter(|it| it.node.as_ref() == Some(&node));
            let process = named.min_by_key(|it| it.cluster != event.process().cluster);
            process.map_or_else(|| node.clone(), |process| process.label.clone())
        };
        let (round, text) = match event.kind() {
            "report_coordinator" => {
                let (Some(voter), Some(vote)) = (event.field("reporter"), event.field("vote"))
                else {
                    continue;
                };
                (event.field("epoch"), format!("{} voted for {}", name_of(voter), name_of(vote)))
            }
            "appointing" => {
                let Some(node) = event.field("node") else { continue };
                (event.field("epoch"), format!("{} appointed {}", lane_name(event), name_of(node)))
            }
            _ => continue,
        };
        if listed.insert((round, text.clone())) {
            all.push(TimelineEntry::incident(event.index(), text));
        }
    }
    all
}

/// Returns the new views. A change of coordinator has the time for which the previous one had been silent.
fn takeovers(trace: &Trace) -> Vec<TimelineEntry> {
    let mut all = Vec::new();
    let mut serving = BTreeMap::new();
    let mut members = String::new();
    for event in trace.events() {
        let process = event.process();
        let before = match event.kind() {
            "serving" | "coordinating" => serving.insert(&process.cluster, process),
            "proposing_other_members" | "view_active" => {
                members = event.field("members").unwrap_or_default();
                continue;
            }
            _ => continue,
        };
        let label = &process.label;
        let (text, took_ns) = match before {
            _ if event.kind() == "coordinating" => continue,
            None => (format!("{label} became the coordinator"), None),
            Some(before) if before == process => {
                (format!("the members changed to {members}"), None)
            }
            Some(before) => {
                // The peers have heard of more than a recording has fetched.
                let heard = trace
                    .events
                    .iter()
                    .filter(|it| it.from_host == Some(before.symbol) && it.from == NO_EVENT);
                let last =
                    heard.map(|it| it.at).fold(trace.events[before.events.end - 1].at, i64::max);
                (
                    format!("{label} took over from {}", before.label),
                    Some(event.at_ns() - last).filter(|ns| *ns > 0),
                )
            }
        };
        all.push(TimelineEntry { took_ns, ..TimelineEntry::incident(event.index(), text) });
    }
    all
}

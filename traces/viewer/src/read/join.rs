//! Joins segments into processes, and pairs receipts with their sends.

use std::collections::{BTreeMap, BTreeSet};

use super::finding::{Finding, FindingCount, FindingKind, plural, plural_are};
use super::interner::Symbol;
use super::load::{LogData, Segment};
use super::{Alignment, Limits, Process, TRACE_NS_MAX, Trace};

/// Joins the segments into a trace.
pub(crate) fn join(segments: Vec<Segment>, data: LogData, limits: &Limits) -> Trace {
    let LogData { symbols, texts, changes, findings } = data;
    let mut trace = Trace {
        processes: Vec::new(),
        events: Vec::new(),
        order: Vec::new(),
        symbols,
        texts,
        changes,
        inferred: BTreeMap::new(),
        findings,
        alignment: Alignment::default(),
        start_unix_ns: 0,
        spans: Vec::new(),
        limits: *limits,
        chapters: Vec::new(),
    };
    let mut by_host: BTreeMap<String, Vec<Segment>> = BTreeMap::new();
    for segment in segments.into_iter().filter(|segment| !segment.events.is_empty()) {
        by_host.entry(trace.symbols.get(segment.host).to_owned()).or_default().push(segment);
    }
    for (host, segments) in by_host {
        for (number, segments) in (1..).zip(group_by_process(segments)) {
            let shown = if number == 1 { host.clone() } else { format!("{host}~{number}") };
            if number == 2 {
                let text = "another process has the same name in another directory; it is shown \
                            as NAME~2 (are these traces of two clusters?)";
                trace.findings.push(Finding::of(FindingKind::Mixed, &host, text));
            }
            trace.add_process(shown, segments);
        }
    }
    trace.label_nodes();
    trace.pair();
    trace.report_clusters();
    trace
}

/// Groups the segments that have the same host name by the process that wrote them. Within a directory, a name
/// identifies one process. Segments from several directories are treated as copies of one log, unless they have
/// different times for the same event. Duplicate events are dropped later.
fn group_by_process(segments: Vec<Segment>) -> Vec<Vec<Segment>> {
    let mut by_directory: BTreeMap<usize, Vec<Segment>> = BTreeMap::new();
    for segment in segments {
        by_directory.entry(segment.directory).or_default().push(segment);
    }
    let mut processes: Vec<Vec<Segment>> = Vec::new();
    for (_, segments) in by_directory {
        let same = |process: &&mut Vec<Segment>| may_be_one(process, &segments);
        match processes.iter_mut().find(same) {
            Some(process) => process.extend(segments),
            None => processes.push(segments),
        }
    }
    processes
}

/// Returns whether two lists of segments can belong to the same process. Compares only the first and last event of each
/// segment.
fn may_be_one(one: &[Segment], other: &[Segment]) -> bool {
    let end_times = |segments: &[Segment]| -> BTreeMap<u64, u64> {
        let ends = segments
            .iter()
            .flat_map(|segment| segment.events.first().into_iter().chain(segment.events.last()));
        ends.map(|event| (event.count, event.unix_ns)).collect()
    };
    let agree = |ends: BTreeMap<u64, u64>, segments: &[Segment]| {
        ends.iter().all(|(count, time)| {
            let mut same = segments.iter().flat_map(|segment| {
                let from = segment.events.partition_point(|event| event.count < *count);
                segment.events.get(from).filter(|event| event.count == *count)
            });
            same.all(|event| event.unix_ns == *time)
        })
    };
    agree(end_times(one), other) && agree(end_times(other), one)
}

/// Splits `node-1.2` into `node-1` and 2.
fn split_host(host: &str) -> (String, u32) {
    let split = host.rsplit_once('.').and_then(|(name, number)| Some((name, number.parse().ok()?)));
    let (name, number) = split.unwrap_or((host, 1));
    (name.to_owned(), number)
}

/// Whether Quorate chose this name: `machine@10.0.0.2:4747`, or `n2` for the second machine of `quorate up`.
fn is_default_name(name: &str) -> bool {
    let is_numbered = name.strip_prefix('n').is_some_and(|number| number.parse::<u32>().is_ok());
    is_numbered || name.starts_with("machine@") || name.starts_with("node@")
}

impl Trace {
    fn add_process(&mut self, host: String, mut segments: Vec<Segment>) {
        let key = |segment: &Segment| (segment.events[0].count, segment.events[0].unix_ns);
        segments.sort_by_key(key);
        let symbol = segments[0].host;
        let directory = segments[0].directory;
        let torn = segments.last().is_some_and(|segment| segment.torn);
        let process = u32::try_from(self.processes.len()).expect("logs are limited");
        let start = self.events.len();
        let mut copies = 0;
        let mut misplaced = FindingCount::default();
        let mut missing = 0u64;
        let mut first_gap = None;
        for mut event in segments.into_iter().flat_map(|segment| segment.events) {
            event.process = process;
            let own = &self.events[start..];
            if let Some(last) = own.last() {
                if event.count <= last.count {
                    let known = own.binary_search_by_key(&event.count, |event| event.count);
                    if known.is_ok_and(|at| own[at].unix_ns == event.unix_ns) {
                        copies += 1;
                    } else {
                        misplaced.add(event.count);
                    }
                    continue;
                }
                if event.count > last.count + 1 {
                    first_gap = first_gap.or(Some((last.count + 1, event.count - 1)));
                    missing = missing.saturating_add(event.count - last.count - 1);
                }
            }
            self.events.push(event);
        }
        let mut report = |kind, text: String| self.findings.push(Finding::of(kind, &host, text));
        if copies > 0 {
            report(
                FindingKind::Mixed,
                format!(
                    "{} in several files; each is shown only once",
                    plural_are(copies, "event")
                ),
            );
        }
        if misplaced.total > 0 {
            report(
                FindingKind::Edited,
                format!(
                    "{} out of order and ignored (the first is event {}); was the log edited?",
                    plural_are(misplaced.total, "event"),
                    misplaced.first
                ),
            );
        }
        if let Some((from, to)) = first_gap {
            let range = if from == to { format!("{from}") } else { format!("{from} to {to}") };
            report(
                FindingKind::Edited,
                format!(
                    "{missing} events are missing from the middle of the log (the first \
                    gap is {range}); was the log edited?"
                ),
            );
        }
        self.repair_times(start, &host);
        let events = start..self.events.len();
        let described = self.describe(host, symbol, directory, events, torn);
        self.processes.push(described);
    }

    /// Replaces impossible times with the time of the previous event. A single impossible time would stretch the time
    /// axis so far that all other events appear at one point.
    fn repair_times(&mut self, start: usize, host: &str) {
        let mut times: Vec<u64> = self.events[start..].iter().map(|event| event.unix_ns).collect();
        let middle = times.len() / 2;
        let median = *times.select_nth_unstable(middle).1;
        let mut wrong = FindingCount::default();
        let mut last = None;
        for event in &mut self.events[start..] {
            if event.unix_ns.abs_diff(median) > TRACE_NS_MAX {
                wrong.add(event.count);
                event.unix_ns = last.unwrap_or(median);
            }
            last = Some(event.unix_ns);
        }
        if wrong.total > 0 {
            let text = format!(
                "{} {} an impossible time (the first is event {}); was the log edited?",
                plural(wrong.total, "event"),
                if wrong.total == 1 { "has" } else { "have" },
                wrong.first
            );
            self.findings.push(Finding::of(FindingKind::Edited, host, text));
        }
        let pairs = self.events[start..].windows(2);
        let backwards = pairs.filter(|pair| pair[1].unix_ns < pair[0].unix_ns).count();
        if backwards > 0 {
            let events = plural(backwards, "event");
            let text = format!("the time goes backwards at {events}; the system clock was changed");
            self.findings.push(Finding::of(FindingKind::Contradiction, host, text));
        }
    }

    /// Builds the description of a process from its log.
    fn describe(
        &mut self,
        host: String,
        symbol: Symbol,
        directory: usize,
        events: std::ops::Range<usize>,
        torn: bool,
    ) -> Process {
        let (name, run) = split_host(host.split('~').next().unwrap_or(&host));
        let first = &self.events[events.start];
        let last = &self.events[events.end - 1];
        let lost_head = first.count - 1;
        let stopped = self.symbols.get(last.kind) == "stop";
        let lost_tail = torn || !stopped;
        let mut process = Process {
            host,
            label: name.clone(),
            name,
            run,
            role: String::new(),
            address: None,
            cluster: None,
            node: None,
            machine: None,
            lost_head,
            lost_tail,
            is_excerpt: false,
            note: String::new(),
            events: events.clone(),
            symbol,
            directory,
            boot: None,
            offset_ns: 0,
        };
        let [start, part, named] = ["start", "part", "named"].map(|kind| self.symbols.find(kind));
        for event in &self.events[events] {
            let kind = Some(event.kind);
            if kind != start && kind != part && kind != named {
                continue;
            }
            for (name, value) in super::FieldIter::new(&self.texts[event.text.clone()]) {
                let value = value.into_owned();
                match name {
                    "role" => process.role = value,
                    "address" => process.address = Some(value),
                    "cluster" => process.cluster = Some(value),
                    "node" => process.node = Some(value),
                    "machine" => process.machine = Some(value),
                    "excerpt" => process.is_excerpt = true,
                    "boot" => process.boot = Some(value),
                    _ => {}
                }
            }
        }
        if lost_head > 0 {
            let text = format!(
                "the first {} missing, because old trace files are deleted",
                plural_are(lost_head as usize, "event")
            );
            process.add_note(&text);
            self.findings.push(Finding::of(FindingKind::LostHead, &process.host, text));
        }
        if !stopped {
            // Add only a note, not a finding, because every process of a running cluster lacks a `stop` event.
            process
                .add_note("the log has no stop event: the process is still running or was killed");
        }
        process
    }

    /// Labels each node that has a default name with its node id. Node ids are unique only within a cluster, so a trace of
    /// several clusters keeps its names.
    fn label_nodes(&mut self) {
        let clusters = self.processes.iter().filter_map(|process| process.cluster.as_ref());
        if clusters.filter(|id| !id.is_empty()).collect::<BTreeSet<_>>().len() > 1 {
            return;
        }
        let mut ids = BTreeMap::new();
        for process in self.processes.iter_mut().filter(|it| is_default_name(&it.name)) {
            // A run that ended before it registered gets the id of the previous run.
            if let Some(id) = &process.node {
                ids.insert(process.name.clone(), id.clone());
            }
            if let Some(id) = ids.get(&process.name) {
                process.label.clone_from(id);
            }
        }
    }

    /// Finds the send of every receipt.
    fn pair(&mut self) {
        let mut by_host: BTreeMap<Symbol, Vec<usize>> = BTreeMap::new();
        for (index, process) in self.processes.iter().enumerate() {
            by_host.entry(process.symbol).or_default().push(index);
        }
        let mut missing: BTreeMap<Symbol, usize> = BTreeMap::new();
        let mut lost_tails: BTreeMap<usize, (usize, u64)> = BTreeMap::new();
        let mut impossible: BTreeMap<usize, FindingCount> = BTreeMap::new();
        for index in 0..self.events.len() {
            let event = &self.events[index];
            let Some(host) = event.from_host else { continue };
            let count = event.from_count;
            let own = event.process as usize;
            let Some(sender) = self.nearest(&by_host, host, own) else {
                *missing.entry(host).or_default() += 1;
                self.infer_causes(index, &by_host);
                continue;
            };
            let range = self.processes[sender].events.clone();
            let found =
                self.events[range.clone()].binary_search_by_key(&count, |event| event.count);
            let found = found.map(|at| range.start + at);
            match found {
                Ok(send) if sender == own && send >= index => {
                    impossible.entry(own).or_default().add(self.events[index].count);
                }
                Ok(send) => {
                    self.events[send].sends = true;
                    self.events[index].from = u32::try_from(send).expect("logs are limited");
                }
                Err(_) => {
                    let last = self.events[range.end - 1].count;
                    if count > last {
                        let (messages, highest) = lost_tails.entry(sender).or_default();
                        *messages += 1;
                        *highest = count.max(*highest);
                    }
                    self.infer_causes(index, &by_host);
                }
            }
        }
        self.report_missing(&missing, &lost_tails);
        for (process, messages) in impossible {
            let host = &self.processes[process].host;
            let text = format!(
                "the process received {} from itself before the matching send (the first is event \
                 {})",
                plural(messages.total, "message"),
                messages.first
            );
            self.findings.push(Finding::of(FindingKind::Contradiction, host, text));
        }
    }

    /// Returns the process that the name `host` refers to in the log of process `own`. Prefers a process from the same
    /// directory, because processes of two clusters can have the same name.
    fn nearest(
        &self,
        by_host: &BTreeMap<Symbol, Vec<usize>>,
        host: Symbol,
        own: usize,
    ) -> Option<usize> {
        let directory = self.processes[own].directory;
        let named = by_host.get(&host)?.iter().copied();
        named.min_by_key(|&at| self.processes[at].directory != directory)
    }

    /// Infers the causes of a receive event whose send event is in no log. For each counter that increased in the
    /// event's vector clock, the cause is the latest logged event that the counter covers.
    fn infer_causes(&mut self, index: usize, by_host: &BTreeMap<Symbol, Vec<usize>>) {
        let event = &self.events[index];
        let own = event.process as usize;
        let mut causes = Vec::new();
        for (host, count) in &self.changes[event.changes.clone()] {
            let Some(process) = self.nearest(by_host, *host, own) else { continue };
            let range = self.processes[process].events.clone();
            let known = self.events[range.clone()].partition_point(|event| event.count <= *count);
            if process != own && known > 0 {
                causes.push(u32::try_from(range.start + known - 1).expect("logs are limited"));
            }
        }
        if !causes.is_empty() {
            self.inferred.insert(u32::try_from(index).expect("logs are limited"), causes);
        }
    }

    fn report_missing(
        &mut self,
        missing: &BTreeMap<Symbol, usize>,
        lost_tails: &BTreeMap<usize, (usize, u64)>,
    ) {
        for (&symbol, &messages) in missing {
            let host = self.symbols.get(symbol).to_owned();
            let text = format!(
                "this process sent {}, but its log is missing; add its trace directory",
                plural(messages, "message")
            );
            self.findings.push(Finding::of(FindingKind::MissingProcess, &host, text));
        }
        for (&sender, &(messages, highest)) in lost_tails {
            let last = self.events[self.processes[sender].events.end - 1].count;
            let process = &mut self.processes[sender];
            process.lost_tail = true;
            let text = format!(
                "the end of the log is missing: it ends at event {last}, but other logs refer to event \
                {highest} ({})",
                plural(messages, "message")
            );
            process.add_note(&text);
            let finding = Finding::of(FindingKind::LostTail, &process.host, text);
            self.findings.push(finding);
        }
    }

    /// Reports processes of more than one cluster.
    fn report_clusters(&mut self) {
        let mut clusters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for process in &self.processes {
            if let Some(cluster) = &process.cluster {
                clusters.entry(cluster).or_default().push(&process.host);
            }
        }
        if clusters.len() > 1 {
            let each = clusters.iter().map(|(cluster, hosts)| {
                let more = hosts.len().saturating_sub(6);
                let some = hosts[..hosts.len() - more].join(", ");
                let more = if more > 0 { format!(" and {more} more") } else { String::new() };
                format!("{cluster} ({some}{more})")
            });
            let text = format!(
                "these are traces of {} clusters: {}",
                clusters.len(),
                each.collect::<Vec<_>>().join("; ")
            );
            self.findings.push(Finding::new(FindingKind::Mixed, text));
        }
    }
}

impl Process {
    fn add_note(&mut self, text: &str) {
        if !self.note.is_empty() {
            self.note.push_str("; ");
        }
        self.note.push_str(text);
    }
}

//! Aligns the clocks of the machines.
//!
//! The *offset* of a clock is the amount that must be added to it to match the reference clock. Messages bound the
//! offset, because each message is received after it was sent. If A's clock showed `s` when A sent a message, and B's
//! clock showed `r` when B received it, then A's offset is at most `r - s` more than B's. All messages together give
//! one such bound for each pair of machines and each direction. These bounds form a system of difference constraints,
//! which is solved with shortest paths. The remaining range of each offset is its uncertainty. The midpoint of the
//! range is chosen, because the midpoints satisfy every bound if any choice does.
//!
//! Bounds can contradict each other if clocks drift, or were set during the trace. In that case, the bounds are
//! loosened until they agree, and a finding reports this.
//!
//! Processes on one machine share its clock, and the log identifies the machine's boot. If the messages between such
//! processes contradict a shared clock, each process gets its own clock.

use std::collections::BTreeMap;
use std::fmt;

use super::finding::{Finding, FindingKind, duration, plural};
use super::{NO_EVENT, TRACE_NS_MAX, Trace};

/// The maximum apparent skew between two processes that share a clock.
const SHARED_CLOCK_NS: i64 = 100_000;

/// The maximum number of times that bounds are loosened. Any remaining contradictions are resolved when the events are
/// sorted.
const LOOSENED_MAX: usize = 200;

/// The clocks of a trace, and their offsets from each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alignment {
    /// One clock for each machine, with the reference clock first.
    pub clocks: Vec<Clock>,
}

/// The clock of one machine, or of one process whose machine is not known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Clock {
    /// The name of the machine, or of the process.
    pub name: String,
    /// The names of the processes that use this clock.
    pub hosts: Vec<String>,
    /// The clock that this clock is measured against.
    pub reference: String,
    /// The amount to add to this clock to match the reference.
    pub offset_ns: i64,
    /// The lowest offset that the messages allow, if they give a lower bound.
    pub least_ns: Option<i64>,
    /// The highest offset that the messages allow, if they give an upper bound.
    pub most_ns: Option<i64>,
    /// The number of messages between this clock and other clocks.
    pub messages: usize,
}

/// One line for each clock.
impl fmt::Display for Alignment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.clocks.iter().map(|clock| clock.name.len()).max().unwrap_or(0);
        for clock in &self.clocks {
            write!(f, "{:width$}  ", clock.name)?;
            if clock.reference == clock.name {
                writeln!(f, "reference clock ({})", plural(clock.hosts.len(), "process"))?;
                continue;
            }
            let sign = if clock.offset_ns < 0 { "" } else { "+" };
            write!(f, "{sign}{} relative to {}", duration(clock.offset_ns), clock.reference)?;
            match (clock.least_ns, clock.most_ns) {
                (Some(least), Some(most)) => {
                    let range = most.saturating_sub(least).max(0);
                    writeln!(
                        f,
                        ", accurate to ±{} ({})",
                        duration((range + 1) / 2),
                        plural(clock.messages, "message")
                    )?;
                }
                (None, Some(most)) => {
                    writeln!(
                        f,
                        "; the true offset is at most {} (no lower bound: messages were sent in \
                         only one direction)",
                        duration(most)
                    )?;
                }
                (Some(least), None) => {
                    writeln!(
                        f,
                        "; the true offset is at least {} (no upper bound: messages were sent in \
                         only one direction)",
                        duration(least)
                    )?;
                }
                (None, None) => {
                    writeln!(
                        f,
                        "; the true offset is unknown, because no messages were exchanged"
                    )?;
                }
            }
        }
        Ok(())
    }
}

/// The bound that the messages from one clock to another imply: the sender's offset exceeds the receiver's offset by at
/// most `most`.
#[derive(Clone, Copy)]
struct Bound {
    most: i64,
    messages: usize,
}

type Bounds = BTreeMap<(usize, usize), Bound>;

/// Finds the offset of every process.
pub(crate) fn align(trace: &mut Trace) {
    let mut clock_of = shared_clocks(trace);
    let separated = split(trace, &mut clock_of);
    let clocks = count_clocks(&clock_of);
    let mut bounds = collect(trace, &clock_of);
    let names = names(trace, &clock_of, clocks);
    for host in separated {
        let text = "the message times of this process contradict its machine's clock, so the process \
         is aligned separately";
        trace.findings.push(Finding::of(FindingKind::Alignment, &host, text));
    }
    loosen(&mut bounds, clocks, &names, &mut trace.findings);
    trace.alignment = solve(trace, &clock_of, &bounds, &names);
    for clock in &trace.alignment.clocks {
        if clock.offset_ns.unsigned_abs() > TRACE_NS_MAX {
            let days = clock.offset_ns / (24 * 3600 * 1_000_000_000);
            let text = format!("the clock of {} is {} days off", clock.name, days.abs());
            trace.findings.push(Finding::new(FindingKind::Alignment, text));
        }
    }
    let offsets: BTreeMap<&str, i64> =
        trace.alignment.clocks.iter().map(|clock| (clock.name.as_str(), clock.offset_ns)).collect();
    for (process, clock) in trace.processes.iter_mut().zip(&clock_of) {
        process.offset_ns = offsets.get(names[*clock].as_str()).copied().unwrap_or(0);
    }
}

/// Numbers the clocks, and returns the number of each process's clock.
fn shared_clocks(trace: &Trace) -> Vec<usize> {
    let mut numbers: BTreeMap<String, usize> = BTreeMap::new();
    let number = |process: &super::Process| {
        let machine = process.boot.clone().or_else(|| process.machine.clone());
        let key = machine.map_or_else(|| format!("p {}", process.host), |name| format!("m {name}"));
        let next = numbers.len();
        *numbers.entry(key).or_insert(next)
    };
    trace.processes.iter().map(number).collect()
}

fn count_clocks(clock_of: &[usize]) -> usize {
    clock_of.iter().max().map_or(0, |last| last + 1)
}

/// Gives each process of a machine its own clock if their messages contradict a shared one. Returns the
/// names of these processes.
fn split(trace: &Trace, clock_of: &mut [usize]) -> Vec<String> {
    let alone: Vec<usize> = (0..trace.processes.len()).collect();
    let mut wrong = vec![false; count_clocks(clock_of)];
    for ((from, to), bound) in collect(trace, &alone) {
        if clock_of[from] == clock_of[to] && bound.most < -SHARED_CLOCK_NS {
            wrong[clock_of[from]] = true;
        }
    }
    let mut next = wrong.len();
    let mut separated = Vec::new();
    for (process, clock) in clock_of.iter_mut().enumerate() {
        if wrong[*clock] {
            *clock = next;
            next += 1;
            separated.push(trace.processes[process].host.clone());
        }
    }
    // Close the gaps in the numbering.
    let used: std::collections::BTreeSet<usize> = clock_of.iter().copied().collect();
    let renumbered: BTreeMap<usize, usize> = used.into_iter().zip(0..).collect();
    for clock in clock_of.iter_mut() {
        *clock = renumbered[clock];
    }
    separated
}

/// The bounds of all messages between different clocks.
fn collect(trace: &Trace, clock_of: &[usize]) -> Bounds {
    let mut bounds = Bounds::new();
    for event in trace.events.iter().filter(|event| event.from != NO_EVENT) {
        let send = &trace.events[event.from as usize];
        let pair = (clock_of[send.process as usize], clock_of[event.process as usize]);
        if pair.0 != pair.1 {
            // Times are below `i64::MAX`, so the difference is in range.
            let most = event.unix_ns as i64 - send.unix_ns as i64;
            let bound = bounds.entry(pair).or_insert(Bound { most, messages: 0 });
            bound.most = bound.most.min(most);
            bound.messages += 1;
        }
    }
    bounds
}

/// Returns a name for each clock: the name of its machine, or of its process if the machine is unknown. If two machines
/// have the same name, the second clock is identified by the name of one of its processes.
fn names(trace: &Trace, clock_of: &[usize], clocks: usize) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for clock in 0..clocks {
        let mut members =
            trace.processes.iter().zip(clock_of).filter(|(_, of)| **of == clock).map(|of| of.0);
        let first = members.next().expect("a clock has a process");
        let alone = members.next().is_none();
        let machine = first.machine.as_ref().or(first.boot.as_ref());
        let name = match machine {
            Some(machine) if !names.contains(machine) => machine.clone(),
            Some(machine) if !alone => format!("{machine} ({})", first.host),
            _ => first.host.clone(),
        };
        names.push(name);
    }
    names
}

/// Returns one sample timestamp for each clock, taken from the middle event of one of the clock's processes.
fn times_shown(trace: &Trace, clock_of: &[usize], clocks: usize) -> Vec<u64> {
    let mut times_shown = vec![0; clocks];
    for (process, clock) in trace.processes.iter().zip(clock_of) {
        let range = &process.events;
        times_shown[*clock] = trace.events[range.start + range.len() / 2].unix_ns;
    }
    times_shown
}

/// An edge in the graph of bounds: the offset of `to` exceeds the offset of `from` by at most `weight`.
#[derive(Clone, Copy)]
struct Edge {
    from: usize,
    to: usize,
    weight: i64,
}

fn edges(bounds: &Bounds) -> Vec<Edge> {
    let edge =
        |(&(a, b), bound): (&(usize, usize), &Bound)| Edge { from: b, to: a, weight: bound.most };
    bounds.iter().map(edge).collect()
}

/// Loosens the bounds until they are consistent. If the bounds along a cycle contradict each other, every bound in that
/// cycle is loosened by the same amount.
fn loosen(bounds: &mut Bounds, clocks: usize, names: &[String], findings: &mut Vec<Finding>) {
    let mut loosened: BTreeMap<(usize, usize), i64> = BTreeMap::new();
    for _ in 0..LOOSENED_MAX {
        let Some(cycle) = negative_cycle(&edges(bounds), clocks) else { break };
        let sum: i64 = cycle.iter().fold(0, |sum, edge| sum.saturating_add(edge.weight));
        let each = sum / cycle.len() as i64 - 1;
        for edge in cycle {
            let pair = (edge.to, edge.from);
            let bound = bounds.get_mut(&pair).expect("an edge is a bound");
            bound.most = bound.most.saturating_sub(each);
            let sorted = (pair.0.min(pair.1), pair.0.max(pair.1));
            let most = loosened.entry(sorted).or_default();
            *most = most.saturating_sub(each);
        }
    }
    for ((a, b), by) in loosened {
        let text = format!(
            "the messages between {} and {} contradict each other by {}: a clock drifted or was \
            changed, so their times are only comparable to that precision",
            names[a],
            names[b],
            duration(by)
        );
        findings.push(Finding::new(FindingKind::Alignment, text));
    }
}

/// A cycle of edges whose weights have a negative sum.
fn negative_cycle(edges: &[Edge], clocks: usize) -> Option<Vec<Edge>> {
    let mut distance = vec![0i64; clocks];
    let mut by: Vec<Option<Edge>> = vec![None; clocks];
    let mut changed = None;
    for _ in 0..=clocks {
        changed = None;
        for edge in edges {
            let through = distance[edge.from].saturating_add(edge.weight);
            if through < distance[edge.to] {
                distance[edge.to] = through;
                by[edge.to] = Some(*edge);
                changed = Some(edge.to);
            }
        }
        changed?;
    }
    // The last clock that changed is reachable from a negative cycle. Following its predecessors as many times as there
    // are clocks is certain to end inside that cycle.
    let mut at = changed?;
    for _ in 0..clocks {
        at = by[at]?.from;
    }
    let start = at;
    let mut cycle = Vec::new();
    loop {
        let edge = by[at]?;
        cycle.push(edge);
        at = edge.from;
        if at == start {
            return Some(cycle);
        }
    }
}

/// Returns the shortest distance to each clock, starting from the clocks that already have a value in `distance`. If
/// `against` is set, the edges are followed in reverse.
fn shortest(edges: &[Edge], mut distance: Vec<Option<i64>>, against: bool) -> Vec<Option<i64>> {
    for _ in 0..distance.len() {
        let mut changed = false;
        for edge in edges {
            let (from, to) = if against { (edge.to, edge.from) } else { (edge.from, edge.to) };
            let through = distance[from].map(|far| far.saturating_add(edge.weight));
            if let Some(through) = through
                && distance[to].is_none_or(|known| through < known)
            {
                distance[to] = Some(through);
                changed = true;
            }
        }
        if !changed {
            break;
        }
    }
    distance
}

/// Returns the range that the bounds allow for each offset, given the offsets that are already fixed.
fn offset_ranges(edges: &[Edge], fixed: &[Option<i64>]) -> Vec<(Option<i64>, Option<i64>)> {
    let most = shortest(edges, fixed.to_vec(), false);
    let minus = fixed.iter().map(|offset| offset.map(i64::saturating_neg)).collect();
    let least = shortest(edges, minus, true);
    least.iter().map(|far| far.map(i64::saturating_neg)).zip(most).collect()
}

/// Computes the offset of every clock. The reference is the clock with the most messages. Clocks that no chain of
/// messages connects to it get a separate reference.
///
/// First, every clock that has both a lower and an upper bound gets the midpoint of its range. These offsets are fixed
/// together, because the midpoints satisfy every bound between those clocks. The remaining clocks are then fixed one by
/// one. Each gets the offset closest to zero that the bounds and the already fixed offsets allow, so a valid offset
/// always remains for the next clock.
fn solve(trace: &Trace, clock_of: &[usize], bounds: &Bounds, names: &[String]) -> Alignment {
    let edges = edges(bounds);
    let mut messages = vec![0; names.len()];
    for (&(a, b), bound) in bounds {
        messages[a] += bound.messages;
        messages[b] += bound.messages;
    }
    let mut order: Vec<usize> = (0..names.len()).collect();
    order.sort_by_key(|&clock| (std::cmp::Reverse(messages[clock]), clock));
    let times_shown = times_shown(trace, clock_of, names.len());
    let first = order.first().map_or(0, |&first| times_shown[first]);
    // A clock without bounds gets the offset zero, unless it differs from the reference by more than the maximum
    // duration of a trace.
    let default_offset = |clock: usize| {
        let far = first.abs_diff(times_shown[clock]) > TRACE_NS_MAX;
        if far { first as i64 - times_shown[clock] as i64 } else { 0 }
    };
    let mut fixed: Vec<Option<i64>> = vec![None; names.len()];
    let mut clocks = Vec::new();
    let mut add_clock = |clock: usize, reference: usize, offset_ns, (least_ns, most_ns)| {
        let members = trace.processes.iter().zip(clock_of).filter(|(_, of)| **of == clock);
        clocks.push(Clock {
            name: names[clock].clone(),
            hosts: members.map(|(process, _)| process.host.clone()).collect(),
            reference: names[reference].clone(),
            offset_ns,
            least_ns,
            most_ns,
            messages: messages[clock],
        });
    };
    while let Some(&reference) = order.iter().find(|&&clock| fixed[clock].is_none()) {
        let mut known = vec![None; names.len()];
        known[reference] = Some(default_offset(reference));
        add_clock(reference, reference, default_offset(reference), (Some(0), Some(0)));
        let allowed = offset_ranges(&edges, &known);
        for &clock in &order {
            if let (None, (Some(least), Some(most))) = (known[clock], allowed[clock]) {
                let middle = least.saturating_add(most.saturating_sub(least) / 2);
                known[clock] = Some(middle);
                add_clock(clock, reference, middle, allowed[clock]);
            }
        }
        loop {
            let allowed = offset_ranges(&edges, &known);
            let next = order
                .iter()
                .copied()
                .find(|&clock| known[clock].is_none() && allowed[clock] != (None, None));
            let Some(clock) = next else { break };
            let (least, most) = allowed[clock];
            let offset = default_offset(clock);
            let offset = offset.max(least.unwrap_or(offset)).min(most.unwrap_or(i64::MAX));
            known[clock] = Some(offset);
            add_clock(clock, reference, offset, allowed[clock]);
        }
        for (fixed, known) in fixed.iter_mut().zip(known) {
            *fixed = fixed.or(known);
        }
    }
    Alignment { clocks }
}

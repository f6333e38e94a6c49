//! The overview at the top of a Chrome timeline: the chapters, and the role of each node over time.

use std::collections::BTreeMap;

use crate::read::{Process, Trace};

/// A period on one track of the overview.
pub(super) struct Period {
    pub(super) name: String,
    /// One of the colour names that `chrome://tracing` reserves.
    pub(super) colour: &'static str,
    pub(super) start_ns: i64,
    pub(super) end_ns: i64,
}

/// Returns the tracks of the overview with their names. The periods of a track do not overlap.
pub(super) fn overview(trace: &Trace, group_of: &[usize]) -> Vec<(String, Vec<Period>)> {
    let mut nodes: BTreeMap<usize, Vec<Period>> = BTreeMap::new();
    for (process, &group) in trace.processes.iter().zip(group_of) {
        if process.node.is_some() {
            nodes.entry(group).or_default().extend(roles(trace, process));
        }
    }
    let nodes = nodes
        .into_iter()
        .map(|(group, it)| (format!("{}: role", trace.processes[group].label), it));
    let mut tracks = vec![("steps".to_owned(), chapters(trace))];
    tracks.extend(nodes);
    tracks[1..].sort_by_key(|(name, _)| (name.len(), name.clone()));
    for (_, periods) in &mut tracks {
        periods.retain(|period| period.start_ns < period.end_ns);
    }
    tracks.retain(|(_, periods)| !periods.is_empty());
    tracks
}

fn chapters(trace: &Trace) -> Vec<Period> {
    let mut end_ns = trace.events().next_back().map_or(0, |last| last.at_ns());
    let mut periods = Vec::new();
    for (number, chapter) in trace.chapters.iter().enumerate().rev() {
        let Some(start) = chapter.start.index_in(trace) else { continue };
        let start_ns = trace.events[start].at;
        let colour = if number % 2 == 0 { "grey" } else { "thread_state_unknown" };
        periods.push(Period { name: chapter.title.clone(), colour, start_ns, end_ns });
        end_ns = start_ns;
    }
    periods.reverse();
    periods
}

/// Divides one run of a node into periods in which the node was the coordinator, and periods in which it was not.
fn roles(trace: &Trace, process: &Process) -> Vec<Period> {
    let events = &trace.events[process.events.clone()];
    let end_ns = events[events.len() - 1].at;
    let mut periods: Vec<Period> = Vec::new();
    for event in events {
        let (name, colour) = match trace.symbols.get(event.kind) {
            "serving" | "coordinating" => ("coordinator", "rail_response"),
            kind if kind == "stepped_down" || periods.is_empty() => {
                ("running", "thread_state_running")
            }
            _ => continue,
        };
        match periods.last_mut() {
            Some(last) if last.name == name => continue,
            Some(last) => last.end_ns = event.at,
            None => {}
        }
        periods.push(Period { name: name.to_owned(), colour, start_ns: event.at, end_ns });
    }
    periods
}

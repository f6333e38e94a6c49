//! The trace for ShiViz and TSViz.

use std::collections::HashMap;
use std::io::{self, Write};

use super::clocks::with_lane_clocks;
use super::lanes::{is_of_server, server_name};
use crate::read::Trace;

/// The first line of the file: the regular expression with which both viewers parse the events. TSViz needs the time,
/// and ShiViz shows it as a field.
const SHIVIZ_PARSER: &str = r"(?<timestamp>\d+) (?<host>\S+) (?<clock>\{.*\})\n(?<event>.*)";

/// Writes the trace for ShiViz and TSViz. The first line is the regular expression for parsing events. The second line,
/// which could define a delimiter between several executions, is empty. The events follow.
///
/// Both viewers refuse clocks with gaps, so the clocks are recomputed: they include only processes with a log, and all
/// counts start at 1. Causality that passed through missing events is preserved.
///
/// # Errors
/// Fails if `out` cannot be written.
pub fn shiviz(trace: &Trace, mut out: impl Write) -> io::Result<()> {
    write!(out, "{SHIVIZ_PARSER}\n\n")?;
    let (hosts, host_of) = hosts(trace);
    with_lane_clocks(trace, &host_of, hosts.len(), |index, clock| {
        let event = trace.event(index);
        // TSViz compares times as strings, so all need the same length.
        let time = trace.start_unix_ns.saturating_add(event.at_ns()).max(0);
        write!(out, "{time:019} {} {{", hosts[host_of[index as usize]])?;
        let mut comma = "";
        for (host, &count) in hosts.iter().zip(clock) {
            if count > 0 {
                write!(out, "{comma}\"{host}\":{count}")?;
                comma = ", ";
            }
        }
        let space = if event.text().is_empty() { "" } else { " " };
        let details = format!("{} {}{space}{}", event.level(), event.kind(), event.text());
        // JavaScript ends a line at these characters too.
        writeln!(out, "}}\n{}", details.replace(['\r', '\u{2028}', '\u{2029}'], " "))
    })
}

/// The names of the hosts, and the host of each event. A server that shares its process with a node is a host of its own.
fn hosts(trace: &Trace) -> (Vec<String>, Vec<usize>) {
    let mut hosts: Vec<_> = trace.processes.iter().map(|process| process.host.clone()).collect();
    let mut servers = HashMap::new();
    let host_of = (0..).zip(&trace.events).map(|(index, event)| {
        let process = event.process as usize;
        if !is_of_server(trace.event(index)) {
            return process;
        }
        *servers.entry(process).or_insert_with(|| {
            hosts.push(server_name(&hosts[process]));
            hosts.len() - 1
        })
    });
    let host_of = host_of.collect();
    (hosts, host_of)
}

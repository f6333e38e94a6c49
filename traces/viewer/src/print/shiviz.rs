//! The trace for ShiViz and TSViz.

use std::io::{self, Write};

use super::clocks::with_clocks;
use crate::read::Trace;

/// The first line of the file: the expression with which both viewers parse the events. TSViz needs the
/// time, ShiViz shows it as a field.
const SHIVIZ_PARSER: &str = r"(?<timestamp>\d+) (?<host>\S+) (?<clock>\{.*\})\n(?<event>.*)";

/// Writes the trace for ShiViz and TSViz: the expression, an empty line instead of a delimiter between
/// several executions, and the events.
///
/// Both viewers refuse clocks with gaps, so these are computed anew: only processes with a log are in
/// them, and all counts begin at 1. Causality that passed through missing events is kept.
///
/// # Errors
/// When `out` cannot be written.
pub fn shiviz(trace: &Trace, mut out: impl Write) -> io::Result<()> {
    write!(out, "{SHIVIZ_PARSER}\n\n")?;
    with_clocks(trace, |index, clock| {
        let event = trace.event(index);
        // TSViz compares times as strings, so all need the same length.
        let time = trace.start_unix_ns.saturating_add(event.at_ns()).max(0);
        write!(out, "{time:019} {} {{", event.process().host)?;
        let mut comma = "";
        for (process, &count) in trace.processes.iter().zip(clock) {
            if count > 0 {
                write!(out, "{comma}\"{}\":{count}", process.host)?;
                comma = ", ";
            }
        }
        let space = if event.text().is_empty() { "" } else { " " };
        let text = event.text().replace(['\r', '\u{2028}', '\u{2029}'], " ");
        writeln!(out, "}}\n{} {}{space}{text}", event.level(), event.kind())
    })
}

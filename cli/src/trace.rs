//! `quorate trace`: shows recorded traces.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use quorate_protocol::record::Key;
use quorate_protocol::units::counted;
use quorate_trace_viewer::print::{
    Question, explain, explain_with_background, merge, page, shiviz, slowest_requests,
};
use quorate_trace_viewer::{Limits, Trace, view};

use crate::args::TraceCommand;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{print_data, print_message};

/// The maximum number of findings that are printed individually.
const FINDINGS_PRINTED_MAX: usize = 20;

/// Runs a subcommand of `quorate trace`.
pub(crate) fn trace(args: &TraceCommand) -> Result<Code, Failure> {
    match args {
        TraceCommand::Merge { dirs, out, html } => write_merged(dirs, out, html.as_deref()),
        TraceCommand::Shiviz { dirs, out } => {
            let trace = load(dirs)?;
            write_to(out, dirs, |to| shiviz(&trace, to))?;
            let hint = "open it at https://bestchai.bitbucket.io/shiviz/";
            report(&trace, out, &format!("{}; {hint}", counted(trace.events().len(), "event")))
        }
        TraceCommand::View { dirs, out } => {
            let trace = load(dirs)?;
            write_page(&trace, out, dirs)?;
            report(
                &trace,
                out,
                &format!("{}; open it in a browser", counted(trace.events().len(), "event")),
            )
        }
        TraceCommand::Why { dirs, key, limit } => {
            let key = key.as_deref().map(shown_key);
            answer(dirs, |trace, lines| {
                let count = slowest_requests(trace, key.as_deref(), *limit, lines)?;
                if count == 0 {
                    print_message(
                        "no matching request was found in the traces; make sure that the client also \
                         runs with --trace",
                    );
                }
                Ok(count)
            })
        }
        TraceCommand::Explain { dirs, key, request, background, .. } => {
            let question = match (key, request) {
                (Some(key), _) => Question::Key(shown_key(key)),
                (None, Some(request)) => Question::Request(request.clone()),
                (None, None) => Question::Elections,
            };
            answer(dirs, |trace, lines| match background {
                true => explain_with_background(trace, &question, lines),
                false => explain(trace, &question, lines),
            })
        }
    }
}

/// The key as traces show it: escaped and shortened.
fn shown_key(key: &str) -> String {
    Key::from(key).to_string()
}

/// Prints what `write` finds in a trace. `write` returns the number of events or requests that it found.
fn answer(
    dirs: &[PathBuf],
    write: impl FnOnce(&Trace, &mut Vec<u8>) -> io::Result<usize>,
) -> Result<Code, Failure> {
    let trace = load(dirs)?;
    print_findings(&trace);
    let mut lines = Vec::new();
    let count = write(&trace, &mut lines).map_err(Failure::unavailable)?;
    print_data(lines)?;
    Ok(if count == 0 { Code::Missing } else { Code::Done })
}

fn write_merged(dirs: &[PathBuf], out: &Path, html: Option<&Path>) -> Result<Code, Failure> {
    let trace = load(dirs)?;
    let merged = write_to(out, dirs, |to| merge(&trace, to))?;
    for finding in &merged.findings {
        print_message(&format!("warning: {finding}"));
    }
    if let Some(html) = html {
        write_page(&trace, html, dirs)?;
        print_message(&format!("{}: the trace as a web page", html.display()));
    }
    let unfinished = match merged.unfinished {
        0 => String::new(),
        some => format!(" ({some} unfinished)"),
    };
    let what = format!(
        "{}, {}, {}, {}{unfinished}; open it at https://ui.perfetto.dev or in chrome://tracing",
        counted(merged.processes, "process"),
        counted(merged.events, "event"),
        counted(merged.arrows, "arrow"),
        counted(merged.spans, "span")
    );
    report(&trace, out, &what)
}

fn load(dirs: &[PathBuf]) -> Result<Trace, Failure> {
    if let Some(missing) = dirs.iter().find(|dir| !dir.exists()) {
        return Err(Failure::usage(format!(
            "{} does not exist; specify the directories that were passed to --trace",
            missing.display()
        )));
    }
    Trace::load(dirs, &Limits::default()).map_err(Failure::usage)
}

/// Prints the findings, how the clocks were aligned, and what was written.
fn report(trace: &Trace, out: &Path, what: &str) -> Result<Code, Failure> {
    print_findings(trace);
    print_message(trace.alignment().to_string().trim_end());
    print_message(&format!("{}: {what}", out.display()));
    Ok(Code::Done)
}

fn print_findings(trace: &Trace) {
    let findings = trace.findings();
    for finding in findings.iter().take(FINDINGS_PRINTED_MAX) {
        print_message(&format!("warning: {finding}"));
    }
    if findings.len() > FINDINGS_PRINTED_MAX {
        let more = findings.len() - FINDINGS_PRINTED_MAX;
        print_message(&format!(
            "warning: {more} not shown",
            more = counted(more, "similar problem")
        ));
    }
}

fn write_page(trace: &Trace, out: &Path, dirs: &[PathBuf]) -> Result<(), Failure> {
    let names: Vec<_> = dirs.iter().map(|dir| dir.display().to_string()).collect();
    let title = names.join(", ");
    let mut document = Vec::new();
    page(trace, &title, &mut document).map_err(Failure::unavailable)?;
    let document = String::from_utf8_lossy(&document);
    let html = view::page(&document, &title);
    write_to(out, dirs, |to| to.write_all(html.as_bytes()))
}

/// Writes a file completely or not at all. `-` is standard output. Returns what `write` returns.
fn write_to<T>(
    out: &Path,
    dirs: &[PathBuf],
    write: impl FnOnce(&mut dyn Write) -> io::Result<T>,
) -> Result<T, Failure> {
    if out == Path::new("-") {
        let mut bytes = Vec::new();
        let written = write(&mut bytes).map_err(Failure::unavailable)?;
        print_data(bytes)?;
        return Ok(written);
    }
    let ends_with = |extension: &str| out.to_string_lossy().ends_with(extension);
    if ends_with(".govec") || ends_with(".trace.json") || dirs.iter().any(|dir| dir == out) {
        return Err(Failure::usage(format!(
            "{} could be mistaken for a recorded trace, or overwrite one; choose another file with --out",
            out.display()
        )));
    }
    let mut partial: OsString = out.into();
    partial.push(".part");
    let partial = PathBuf::from(partial);
    let done = quorate_disk::create(partial.as_ref()).and_then(|file| {
        let mut to = BufWriter::new(file);
        let written = write(&mut to)?;
        to.flush()?;
        std::fs::rename(&partial, out)?;
        Ok(written)
    });
    done.map_err(|error| {
        let _ = std::fs::remove_file(&partial);
        Failure::usage(format!(
            "cannot write {}: {error}; choose another file with --out",
            out.display()
        ))
    })
}

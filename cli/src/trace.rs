//! `quorate trace`: records and shows traces.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::pin::pin;

use futures::future::{FusedFuture as _, FutureExt as _};
use quorate_protocol::record::Key;
use quorate_protocol::units::counted;
use quorate_trace_viewer::print::{
    Question, explain, explain_with_background, merge, page, shiviz, slowest_requests,
};
use quorate_trace_viewer::{Limits, Trace, view};

use crate::args::{Record, TraceCommand};
use quorate_admin::recording::{Recorded, Recording};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_data, print_message};
use quorate_cli_io::process::block_on;
use quorate_cli_io::signals::Signals;
use quorate_traces::chrome::SPANS_EXTENSION;
use quorate_traces::record::LOG_EXTENSION;
use rustix::process::Signal;

/// The maximum number of findings that are printed individually.
const FINDINGS_PRINTED_MAX: usize = 20;

/// The size at which a recording ends. Browsers do not open much more.
const RECORDED_BYTES_MAX: usize = 128 << 20;

/// Runs a subcommand of `quorate trace`.
pub(crate) fn trace(args: &TraceCommand) -> Result<Code, Failure> {
    match args {
        TraceCommand::Record(args) => {
            let [logs, json, html] =
                ["logs", "json", "html"].map(|it| args.out.with_added_extension(it));
            let failure = block_on(record(args, &logs))?;
            write_merged(&[logs], &json, Some(&html))?;
            failure.map_or(Ok(Code::Done), Err)
        }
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
                        "these traces have no such request with its response; record one with \
                         `quorate trace record -- COMMAND`",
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

/// Records the cluster into the directory `logs`. Returns the failure of the user's command, if it has failed.
async fn record(args: &Record, logs: &Path) -> Result<Option<Failure>, Failure> {
    let unwritable = |error| {
        Failure::usage(format!(
            "cannot write {}: {error}; choose another name with --out",
            logs.display()
        ))
    };
    let client =
        ClusterTarget::with_login(&args.operator.connect)?.connect(args.operator.timeout).await?;
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    let logs = std::path::absolute(logs).map_err(unwritable)?;
    std::fs::create_dir_all(&logs).map_err(unwritable)?;
    let new = tempfile::tempdir_in(logs.parent().unwrap_or(&logs)).map_err(unwritable)?;
    let recording = Recording::start(&client).await?;
    let spawned = args.command.split_first().map(|(program, rest)| {
        let mut command = tokio::process::Command::new(program);
        command.args(rest).env("QUORATE_TRACE", new.path()).kill_on_drop(true).spawn()
    });
    let mut child = match spawned.transpose() {
        Ok(child) => child,
        Err(error) => {
            recording.until(async {}, 0).await;
            return Err(Failure::usage(format!(
                "cannot run {}: {error}",
                args.command[0].display()
            )));
        }
    };
    if child.is_none() {
        print_message(&format!("recording for {:?}; Ctrl-C ends it earlier", args.time));
    }
    let status = Cell::new(None);
    let end = async {
        match &mut child {
            Some(child) => status.set(child.wait().await.ok()),
            None => tokio::time::sleep(args.time).await,
        }
    };
    let mut end = pin!(
        async {
            tokio::select! { () = end => {} _ = signals.next() => {} }
        }
        .fuse()
    );
    let recorded = recording.until(&mut end, RECORDED_BYTES_MAX).await;
    for warning in &recorded.warnings {
        print_message(&format!("warning: {warning}"));
    }
    if !args.command.is_empty() && !end.is_terminated() {
        end.await;
    }
    replace_logs(&logs, new.path(), &recorded).map_err(unwritable)?;
    Ok(status.get().filter(|it| !it.success()).map(|it| Failure::Error {
        code: Code::Unmet,
        why: format!("the recorded command has failed ({it})"),
        status: it.code().and_then(|code| code.try_into().ok()),
    }))
}

/// Replaces the traces in `logs` by those of the cluster and of its clients. Other files stay.
fn replace_logs(logs: &Path, of_clients: &Path, recorded: &Recorded) -> io::Result<()> {
    let extensions = [LOG_EXTENSION, SPANS_EXTENSION];
    for entry in std::fs::read_dir(logs)? {
        let path = entry?.path();
        if extensions.iter().any(|it| path.to_string_lossy().ends_with(&format!(".{it}"))) {
            std::fs::remove_file(path)?;
        }
    }
    for entry in std::fs::read_dir(of_clients)? {
        let entry = entry?;
        std::fs::rename(entry.path(), logs.join(entry.file_name()))?;
    }
    for (host, files) in &recorded.logs {
        for (bytes, extension) in files.iter().zip(extensions).filter(|(it, _)| !it.is_empty()) {
            quorate_disk::create(&logs.join(format!("{host}.{extension}")))?.write_all(bytes)?;
        }
    }
    Ok(())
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

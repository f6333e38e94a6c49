//! Logs of servers and nodes, on standard error, and the optional trace of any process.
//!
//! If a trace cannot be written, the process prints one warning and continues without it.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_traces::chrome::SpanOptions;
use quorate_traces::record::OnError;
use quorate_traces::switch::{self, Recording};
use quorate_traces::{ChromeTrace, Options, ProcessIdentity, Recorder};
use quorate_transport::listen::recording;
use tracing::Dispatch;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;

use crate::error::Error;
use crate::notify::print_message;

/// Traces contain only the spans and events of targets with this prefix.
const OWN_TARGETS: &str = "quorate";

/// The maximum length of a process name. Longer names are truncated. The recorder appends a number for each start:
/// `node-1.2`.
const NAME_BYTES_MAX: usize = 48;

/// The log on standard error, and the trace.
#[derive(Clone, Debug)]
pub struct Log {
    /// A level, or a list such as `info,quorate_node=debug`.
    pub filter: String,
    pub format: Format,
    pub trace: Trace,
}

#[derive(Clone, Copy, Debug)]
pub enum Format {
    Text,
    Json,
}

#[derive(Clone, Debug)]
pub struct Trace {
    /// Without a directory, no trace is recorded.
    pub dir: Option<PathBuf>,
    /// The name of the process in the trace. The default is its role, with its address or a number.
    pub name: Option<String>,
}

/// Completes the trace when dropped.
pub type Guard = Option<Recording>;

/// Starts the log and the trace. A client that runs as a service has no address.
pub(crate) fn start(role: &str, address: Option<String>, log: &Log) -> Result<Guard, Error> {
    let filter = parse_filter(&log.filter)?;
    let name = address.as_ref().map_or(role.to_owned(), |address| format!("{role}@{address}"));
    let identity = ProcessIdentity { address, ..identity_of(role) };
    let guard = start_trace(&log.trace, &name, identity.clone());
    subscriber(filter, log.format).init();
    if guard.is_none() && cfg!(feature = "trace") {
        recording::allow(identity);
    }
    Ok(guard)
}

fn subscriber(filter: Targets, format: Format) -> Dispatch {
    tracing_subscriber::registry()
        .with(switch::layer(OWN_TARGETS))
        .with(to_stderr(filter, format))
        .into()
}

fn to_stderr<S>(filter: Targets, format: Format) -> impl Layer<S>
where
    S: tracing::Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let layer = match format {
        Format::Json => layer.json().boxed(),
        Format::Text => layer.with_ansi(std::io::stderr().is_terminal()).boxed(),
    };
    layer.with_filter(filter)
}

/// Starts the trace of a process that does not log, if `--trace` is given.
pub fn trace_only(role: &str, asked: &Trace) -> Guard {
    let mut number = [0; 4];
    getrandom::fill(&mut number).expect("the system gives out randomness");
    let name = format!("{role}-{:08x}", u32::from_le_bytes(number));
    let guard = start_trace(asked, &name, identity_of(role));
    if guard.is_some() {
        tracing_subscriber::registry().with(switch::layer(OWN_TARGETS)).init();
    }
    guard
}

fn identity_of(role: &str) -> ProcessIdentity {
    ProcessIdentity { role: role.to_owned(), ..ProcessIdentity::default() }
}

fn start_trace(asked: &Trace, name: &str, identity: ProcessIdentity) -> Guard {
    let dir = asked.dir.as_ref()?;
    if cfg!(not(feature = "trace")) {
        print_message(
            "warning: this quorate was built without tracing support, so no trace will be recorded",
        );
        return None;
    }
    let name = file_name(asked.name.as_deref().unwrap_or(name));
    match open_trace(dir, &name, identity) {
        Ok(recording) => Some(recording),
        Err(error) => {
            print_message(&format!("warning: no trace will be recorded: {error}"));
            None
        }
    }
}

fn open_trace(
    dir: &Path,
    name: &str,
    identity: ProcessIdentity,
) -> Result<Recording, quorate_traces::TraceError> {
    let is_reported = AtomicBool::new(false);
    // Spans and events are written to the same disk, so report only the first error from either.
    let on_error: OnError = Arc::new(move |why| {
        if !is_reported.swap(true, Ordering::Relaxed) {
            print_message(&format!("warning: {why}"));
        }
    });
    let options = Options { on_error: Some(on_error.clone()), ..Options::default() };
    let recorder = Recorder::start(dir, name, identity, options)?;
    let options = SpanOptions { on_error: Some(on_error), ..SpanOptions::default() };
    let spans = ChromeTrace::beside(&recorder, options)?;
    Ok(Recording::start(recorder, spans))
}

/// Replaces the characters that are not allowed in file names and vector clocks.
fn file_name(name: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-@:%[]".contains(c);
    name.chars().map(|c| if plain(c) { c } else { '_' }).take(NAME_BYTES_MAX).collect()
}

/// Parses `--log`.
pub fn parse_filter(levels: &str) -> Result<Targets, Error> {
    // Turn off noisy dependencies. tarpc would log every call, and every missed deadline as an error. h2 would log each
    // malformed frame from an unauthenticated client. The consensus library would log each invalid message from a
    // faulty machine.
    let quiet =
        ["tarpc", "h2", "object_store", "arc_malachitebft"].map(|it| (it, LevelFilter::OFF));
    let mut filter = Targets::new().with_default(LevelFilter::INFO).with_targets(quiet);
    // The parser of `Targets` would take a misspelt level for the name of a module, and would then log nothing.
    for part in levels.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let invalid = || {
            Error::Config(format!(
                "--log {levels}: '{part}' is not a level; use error, warn, info, debug or trace, \
                 and add the level of a module as in info,quorate_node=debug"
            ))
        };
        let is_name = |it: &str| {
            !it.is_empty() && it.chars().all(|c| c.is_ascii_alphanumeric() || "_:".contains(c))
        };
        filter = match part.split_once('=') {
            None => filter.with_default(part.parse::<LevelFilter>().map_err(|_| invalid())?),
            Some((module, level)) if is_name(module) && is_name(level) => {
                filter.with_target(module, level.parse::<LevelFilter>().map_err(|_| invalid())?)
            }
            Some(_) => return Err(invalid()),
        };
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_made_safe_for_files() {
        assert_eq!(file_name("node@[::1]:4747"), "node@[::1]:4747");
        assert_eq!(file_name("a/../é b"), "a_..___b");
        assert_eq!(file_name(&"x".repeat(100)).len(), NAME_BYTES_MAX);
    }

    #[test]
    fn a_misspelt_level_is_refused() {
        for levels in
            ["degub", "warning", "info,quorate_node", "quorate_node=", "=debug", "[rpc]=debug"]
        {
            let error = parse_filter(levels).unwrap_err().to_string();
            assert!(error.contains("is not a level"), "{error}");
        }
    }

    /// Whether `--log levels` lets `target` log at the level `info`.
    fn logs(levels: &str, target: &str) -> bool {
        parse_filter(levels).unwrap().would_enable(target, &tracing::Level::INFO)
    }

    #[test]
    fn the_level_is_info_unless_another_is_given() {
        for levels in ["", "info,", "quorate_node=debug", "warn, quorate_server=info"] {
            assert!(logs(levels, "quorate_server"), "{levels}");
        }
        assert!(!logs("warn", "quorate_server"));
    }

    #[test]
    fn noisy_dependencies_log_only_if_they_are_named() {
        assert!(logs("info,quorate::audit=debug", "quorate_node"));
        assert!(!logs("info,quorate::audit=debug", "tarpc::server"));
        assert!(logs("warn,tarpc=info", "tarpc::server"));
    }

    #[test]
    fn without_a_trace_unlogged_spans_are_disabled() {
        let filter = parse_filter("info").unwrap();
        tracing::dispatcher::with_default(&subscriber(filter, Format::Text), || {
            assert!(tracing::info_span!(target: "tarpc::server", "RPC").is_disabled());
            assert!(tracing::debug_span!(target: "quorate_node", "order").is_disabled());
            assert!(!tracing::info_span!(target: "quorate_node", "copy").is_disabled());
        });
    }
}

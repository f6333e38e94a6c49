//! Turns the arguments for logs and traces into the options of [`quorate_process`].

use quorate_process::ProcessMode;
pub use quorate_process::logging::parse_filter;
use quorate_process::logging::{self, Guard, Log, Trace};

use crate::args::{Child, Format, Tracing};

/// Starts the trace of a process that does not log, if `--trace` is given.
pub fn trace_only(role: &str, asked: &Tracing) -> Guard {
    logging::trace_only(role, &trace(asked))
}

/// Returns the process mode for a long-running command.
pub fn service(filter: &str, format: Format, tracing: &Tracing, child: Child) -> ProcessMode {
    let format = match format {
        Format::Text => logging::Format::Text,
        Format::Json => logging::Format::Json,
    };
    let Child { parent_pipe, own_session, announce } = child;
    ProcessMode::Service {
        log: Log { filter: filter.to_owned(), format, trace: trace(tracing) },
        child: quorate_process::Child { parent_pipe, own_session, announce },
    }
}

fn trace(asked: &Tracing) -> Trace {
    Trace { dir: asked.trace.clone(), name: asked.trace_name.clone() }
}

//! Arguments of `quorate trace`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Args, Subcommand};

use quorate_cli_io::args::{OperatorArgs, parse_duration, parse_number};

#[derive(Debug, Subcommand)]
pub(crate) enum TraceCommand {
    /// Record a running cluster, and write timeline.html and timeline.json
    ///
    /// This needs an administrator, and no restart. Ctrl-C ends the recording early.
    #[command(
        after_help = "Examples:\n  quorate trace record 10s\n  quorate trace record -- quorate write colour blue"
    )]
    Record(Box<Record>),
    /// Merge the traces of all processes into one timeline for Perfetto or chrome://tracing
    Merge {
        /// Directories with traces recorded with --trace, from one or more machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// The file to write, or `-` for standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.json")]
        out: PathBuf,
        /// Also write the web page of `trace view` to this file
        #[arg(long, env = "QUORATE_HTML", value_name = "FILE")]
        html: Option<PathBuf>,
    },
    /// Write a web page with a space-time diagram of the trace
    View {
        /// Directories with traces recorded with --trace, from one or more machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// The file to write, or `-` for standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.html")]
        out: PathBuf,
    },
    /// Convert the trace to the log format of ShiViz and TSViz
    Shiviz {
        /// Directories with traces recorded with --trace, from one or more machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// The file to write, or `-` for standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.log")]
        out: PathBuf,
    },
    /// Show where the slowest requests spent their time
    ///
    /// Prints one line for each request. Exits with 1 if there is none.
    Why {
        /// Directories with traces recorded with --trace, from one or more machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Show only requests for this key
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        key: Option<String>,
        /// Show at most this many requests
        #[arg(long, value_name = "N", default_value = "10", value_parser = parse_number::<usize>)]
        limit: usize,
    },
    /// List the events for a key, a request or the elections, in causal order
    ///
    /// Exits with 1 if no event matches.
    #[command(group(ArgGroup::new("about").required(true).args(["key", "request", "election"])))]
    Explain {
        /// Directories with traces recorded with --trace, from one or more machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Show the events for this key
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        key: Option<String>,
        /// Show the events for the request with this ID from the logs, such as 0c0ffee0.12
        #[arg(long, env = "QUORATE_REQUEST", value_name = "REQUEST")]
        request: Option<String>,
        /// Show the elections and changes of coordinator
        #[arg(long, env = "QUORATE_ELECTION", value_parser = FalseyValueParser::new())]
        election: bool,
        /// Also list background traffic, such as calls to servers that are not the registry leader
        #[arg(long, env = "QUORATE_BACKGROUND", value_parser = FalseyValueParser::new())]
        background: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Record {
    /// The length of the recording
    #[arg(default_value = "10s", value_parser = parse_duration, conflicts_with = "command")]
    pub(crate) time: Duration,
    /// Record while this command runs, and include the `quorate` commands among its processes
    #[arg(last = true)]
    pub(crate) command: Vec<OsString>,
    /// The name of the files. They get the endings .html, .json and .logs, and replace those of an earlier recording
    #[arg(short, long, env = "QUORATE_OUT", value_name = "NAME", default_value = "timeline")]
    pub(crate) out: PathBuf,
    #[command(flatten)]
    pub(crate) operator: OperatorArgs,
}

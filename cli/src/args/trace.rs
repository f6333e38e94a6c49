//! Arguments of `quorate trace`.

use std::path::PathBuf;

use clap::builder::FalseyValueParser;
use clap::{ArgGroup, Subcommand};

use quorate_cli_common::args::parse_number;

#[derive(Debug, Subcommand)]
pub(crate) enum TraceCommand {
    /// One trace of all processes, for Perfetto and chrome://tracing
    Merge {
        /// Directories with recorded traces (--trace), from one or several machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Where to write; `-` is standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.json")]
        out: PathBuf,
        /// Also write the web page to this file
        #[arg(long, env = "QUORATE_HTML", value_name = "FILE")]
        html: Option<PathBuf>,
    },
    /// A page with the space-time diagram, for any browser
    View {
        /// Directories with recorded traces (--trace), from one or several machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Where to write; `-` is standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.html")]
        out: PathBuf,
    },
    /// The log that ShiViz and TSViz read
    Shiviz {
        /// Directories with recorded traces (--trace), from one or several machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Where to write; `-` is standard output
        #[arg(short, long, env = "QUORATE_OUT", value_name = "FILE", default_value = "trace.log")]
        out: PathBuf,
    },
    /// What the slowest requests spent their time on, one line each, if their clients were traced too; exits with 1 if
    /// there are none
    Why {
        /// Directories with recorded traces (--trace), from one or several machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// Only requests about this key
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        key: Option<String>,
        /// Show at most this many
        #[arg(long, value_name = "N", default_value = "10", value_parser = parse_number::<usize>)]
        limit: usize,
    },
    /// What happened to a key, to a request or in the elections, in causal order; exits with 1 if
    /// there is nothing
    #[command(group(ArgGroup::new("about").required(true).args(["key", "request", "election"])))]
    Explain {
        /// Directories with recorded traces (--trace), from one or several machines
        #[arg(required = true, value_name = "DIR")]
        dirs: Vec<PathBuf>,
        /// What happened to this key
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        key: Option<String>,
        /// What happened to this request, by its id in the logs, such as 0c0ffee0.12
        #[arg(long, env = "QUORATE_REQUEST", value_name = "REQUEST")]
        request: Option<String>,
        /// How coordinators came and went
        #[arg(long, env = "QUORATE_ELECTION", value_parser = FalseyValueParser::new())]
        election: bool,
        /// List background traffic too, such as calls to servers that do not lead
        #[arg(long, env = "QUORATE_BACKGROUND", value_parser = FalseyValueParser::new())]
        background: bool,
    },
}

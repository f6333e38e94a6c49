//! The command-line arguments.

mod data;
mod admin;

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand};
use quorate_cli_io::args::{Child, DATA_DEFAULT, Format, OutputArgs, Tracing, parse_timeout};
use quorate_ledger::format::Seat;
use quorate_ledger::lies::Lie;

pub(crate) use admin::{
    AdminCommand, LedgerAudit, LedgerInit, LedgerLog, MotionCommand, MotionOptions,
};
pub(crate) use data::{Conditions, DataCommand, Keys, List, Watch};

const EXAMPLES: &str = "Examples:
  quorate ledger up --detach --lie 2=false-answers
  quorate ledger write releases/1.0 sha256:9f86d0 --receipt 1.0.receipt
  quorate ledger verify 1.0.receipt
  quorate ledger audit

Outside the directory of `ledger up`, specify the ledger with --ledger FILE, and your key with --identity FILE.
The exit codes are the same as those of `quorate`.";

/// A key-value store that tolerates Byzantine faults (experimental). `quorate ledger` runs this
/// program.
#[derive(Debug, Parser)]
#[command(name = "quorate-ledger", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a local ledger for testing. It runs until Ctrl-C or `down`
    #[command(after_help = lies())]
    Up(LedgerUp),
    /// Stop the local ledger
    Down(LocalDir),
    /// Kill a machine of the local ledger, as with kill -9
    Kill {
        /// The number of the machine, such as 2 or n2
        #[arg(value_name = "MACHINE")]
        seat: Seat,
        #[command(flatten)]
        dir: LocalDir,
    },
    /// Start the local ledger's stopped machines, or restart one machine
    Restart {
        /// The number of the machine, such as 2 or n2. A running machine is killed first [default:
        /// all stopped machines]
        #[arg(value_name = "MACHINE")]
        seat: Option<Seat>,
        #[command(flatten)]
        dir: LocalDir,
    },
    #[command(flatten)]
    Data(DataCommand),
    /// Show the status of all machines. Exits with 5 if no block can be decided, and with 7 if a
    /// machine lies or no further failure is tolerated
    Status(LedgerStatus),
    /// Run one machine of a ledger
    Serve(LedgerServe),
    #[command(flatten)]
    Admin(AdminCommand),
}

/// The default port of a ledger's machine.
pub(crate) const LEDGER_PORT: u16 = 4_800;

/// The ledger to connect to, and the identity to use.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct LedgerArgs {
    /// The ledger file [default: the file of `quorate ledger up`, if it was run in this directory]
    #[arg(long, env = "QUORATE_LEDGER", value_name = "FILE")]
    pub(crate) ledger: Option<PathBuf>,
    /// Sign requests with the secret key in this file. Reads need no key
    #[arg(long, env = "QUORATE_IDENTITY", value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LocalDir {
    /// The data directory of the local ledger [default: .quorate, here or in a parent directory]
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerStatus {
    #[command(flatten)]
    pub(crate) which: LedgerArgs,
    /// How long to wait for unresponsive machines, such as 500ms or 2s
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "1s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerOptions {
    #[command(flatten)]
    pub(crate) which: LedgerArgs,
    /// How long to keep trying, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerUp {
    /// The number of machines: 4, 7 or 10 [default: the same as before, or 4 for a new ledger]
    #[arg(long, env = "QUORATE_MACHINES", value_name = "N", value_parser = ["4", "7", "10"])]
    pub(crate) machines: Option<String>,
    /// Make a machine simulate a Byzantine fault, such as 2=equivocate. May be repeated
    #[arg(long, value_name = "N=HOW", value_parser = parse_lie)]
    pub(crate) lie: Vec<(Seat, Lie)>,
    /// The directory for the data and the logs of all machines
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// Run in the background, and return once the machines respond; `quorate ledger down` stops
    /// them
    #[arg(long, env = "QUORATE_DETACH", value_parser = FalseyValueParser::new())]
    pub(crate) detach: bool,
    /// The log level of the machines, which log to files in the data directory
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// Record traces of all machines in this directory, for `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR")]
    pub(crate) trace: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerServe {
    /// The ledger file
    #[arg(long, env = "QUORATE_LEDGER", value_name = "FILE")]
    pub(crate) ledger: PathBuf,
    /// The machine's data directory, which contains the key from `ledger keygen --data`
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// The address to listen on, such as 0.0.0.0 [default: the machine's address in the ledger file, if that is a loopback address]
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR")]
    pub(crate) listen: Option<String>,
    /// Serve health checks and Prometheus metrics on this address, such as 127.0.0.1:4780
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// How long the first round waits for a block. Raise it if blocks take longer to arrive
    #[arg(long, env = "QUORATE_ROUND_TIMEOUT", value_name = "TIME", default_value = "500ms")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) round_timeout: Duration,
    /// The log level for standard error: error, warn, info, debug, trace, or a list such as `info,quorate_ledger=debug`
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// The format of the log
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: Format,
    /// The fault to simulate; set by `ledger up --lie`
    #[arg(long, hide = true, value_name = "HOW")]
    pub(crate) lie: Option<Lie>,
    #[command(flatten)]
    pub(crate) tracing: Tracing,
    #[command(flatten)]
    pub(crate) child: Child,
}

fn lies() -> String {
    let lines = Lie::ALL.map(|(_, name, what)| format!("\n  {name:14} {what}"));
    format!("Faults that --lie can simulate:{}", lines.concat())
}

fn parse_lie(text: &str) -> Result<(Seat, Lie), String> {
    let (seat, lie) =
        text.split_once('=').ok_or("specify a machine and a fault, such as 2=equivocate")?;
    Ok((seat.parse()?, lie.parse()?))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }
}

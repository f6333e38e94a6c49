//! The command line.

mod data;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand};
use quorate_cli_common::args::{Child, DATA_DEFAULT, Format, OutputArgs, Tracing, parse_timeout};
use quorate_ledger::format::{Member, PublicKey, Seat};
use quorate_ledger::lies::Lie;
use quorate_protocol::access::Name;
use quorate_protocol::units::{self, SIZES};

pub(crate) use data::{Bench, Conditions, DataCommand, Keys, List, Watch, Workload};

const EXAMPLES: &str = "Examples:
  quorate ledger up --detach --lie 2=false-answers
  quorate ledger write releases/1.0 sha256:9f86d0 --receipt 1.0.receipt
  quorate ledger verify 1.0.receipt
  quorate ledger audit

Outside the directory of `ledger up`, name the ledger with --ledger FILE, and your key with --identity FILE.
The exit codes are those of `quorate`.";

/// A store on machines that may lie (experimental). `quorate ledger` runs this program.
#[derive(Debug, Parser)]
#[command(name = "quorate-ledger", version, after_help = EXAMPLES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a whole ledger on this machine. It runs until Ctrl-C or `down`
    #[command(after_help = lies())]
    Up(LedgerUp),
    /// Stop the ledger of `up`
    Down(LocalDir),
    /// Kill a machine of `up`, as with kill -9
    Kill {
        /// Its number, such as 2 or n2
        #[arg(value_name = "MACHINE")]
        seat: Seat,
        #[command(flatten)]
        dir: LocalDir,
    },
    /// Start the machines of `up` that are down, or restart one
    Restart {
        /// Its number, such as 2 or n2. It is killed first if it runs [default: all that are down]
        #[arg(value_name = "MACHINE")]
        seat: Option<Seat>,
        #[command(flatten)]
        dir: LocalDir,
    },
    #[command(flatten)]
    Data(DataCommand),
    /// Show all machines. Exits with 5 if no block can be decided, and with 7 if a machine lies or no other may fail
    Status(LedgerStatus),
    /// Run one machine of a ledger
    Serve(LedgerServe),
    #[command(flatten)]
    Admin(AdminCommand),
    /// Measure throughput and latency. The keys below bench/ are overwritten, and the blocks keep every write
    Bench(Bench),
}

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Make a secret key, and print its public key
    #[command(
        after_help = "Examples:\n  quorate ledger keygen alice.key\n  quorate ledger keygen --data /var/lib/quorate-ledger"
    )]
    Keygen {
        /// For a writer or the administrator: the file for the secret key. If it exists, its public key is printed
        #[arg(required_unless_present = "data")]
        file: Option<PathBuf>,
        /// For a machine: its data directory. The key stays there
        #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
        data: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Write the file of a new ledger, as its administrator. It has no secrets; give a copy to everybody
    #[command(
        after_help = "Example:\n  quorate ledger init releases KEY1@a.example KEY2@b.example KEY3@c.example KEY4@d.example \\\n    --identity administrator.key --ledger ledger.json"
    )]
    Init {
        /// A name for people
        name: String,
        /// 4, 7, 10, 13 or 16 machines: the public key of each, and its address. The default port is 4800
        #[arg(value_name = "KEY@ADDR", required = true, value_parser = parse_member)]
        machines: Vec<Member>,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Let a key write below some prefixes, besides those that it has. With none, it can only have reads ordered
    Allow {
        /// The public key, as `ledger keygen` has printed it
        key: PublicKey,
        /// '' is all keys
        #[arg(value_name = "PREFIX")]
        prefixes: Vec<String>,
        /// What the history calls this writer [default: the start of the key]
        #[arg(long)]
        name: Option<Name>,
        /// How much its requests may add to the blocks, for ever [default: as before, else 1GiB]
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        quota: Option<u64>,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Take some prefixes from a writer, or with none, all its rights
    Revoke {
        /// Its public key, or its name
        writer: String,
        #[arg(value_name = "PREFIX")]
        prefixes: Vec<String>,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// List the keys that may write, with their prefixes and quotas
    Writers(LedgerOptions),
    /// Give the place of a machine to a new one, or give it a new address
    ///
    /// First start the new one with `ledger serve` and the present file: it fetches all blocks, and waits for its turn. The
    /// file in --ledger is replaced by the new one.
    Replace {
        /// Its number, such as 2 or n2
        #[arg(value_name = "MACHINE")]
        seat: Seat,
        /// The public key and the address of the new machine
        #[arg(value_name = "KEY@ADDR", value_parser = parse_member)]
        member: Member,
        /// Do it even if the new machine does not answer, or has not caught up
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Bring the ledger's file up to date, after a machine was replaced
    Update(LedgerOptions),
    /// Check a receipt without a network, and say what it proves. Exits with 3 if it is false, and with 7 if too many of
    /// its signers have been replaced since
    Verify {
        receipt: PathBuf,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Replay all blocks, and check every signature and answer
    ///
    /// It continues where it was the last time, and so notices a ledger that has changed its past. Exits with 0 if all is
    /// well, 7 if a machine has lied but the ledger has held, 3 if the ledger is broken, and 5 if too few machines answer.
    Audit(LedgerAudit),
}

/// The default port of a ledger's machine.
pub(crate) const LEDGER_PORT: u16 = 4_800;

/// Which ledger to connect to, and as whom.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct LedgerArgs {
    /// Use the ledger of this file [default: that of `quorate ledger up`, if this is its directory]
    #[arg(long, env = "QUORATE_LEDGER", value_name = "FILE")]
    pub(crate) ledger: Option<PathBuf>,
    /// Sign requests with the secret key in this file. Reads need none
    #[arg(long, env = "QUORATE_IDENTITY", value_name = "FILE")]
    pub(crate) identity: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LocalDir {
    /// The directory of `up` [default: .quorate, here or in a parent directory]
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerStatus {
    #[command(flatten)]
    pub(crate) which: LedgerArgs,
    /// How long to wait for machines that do not answer, such as 500ms or 2s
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
    /// How long to try, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerUp {
    /// How many machines: 4, 7 or 10 [default: as many as there were, else 4]
    #[arg(long, env = "QUORATE_MACHINES", value_name = "N", value_parser = ["4", "7", "10"])]
    pub(crate) machines: Option<String>,
    /// Make a machine lie, such as 2=equivocate. May be repeated
    #[arg(long, value_name = "N=HOW", value_parser = parse_lie)]
    pub(crate) lie: Vec<(Seat, Lie)>,
    /// The directory for the data and the logs of all machines
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// Return once the machines answer; `quorate ledger down` stops them
    #[arg(long, env = "QUORATE_DETACH", value_parser = FalseyValueParser::new())]
    pub(crate) detach: bool,
    /// What the machines log, to files in the data directory
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// Record traces of all machines in this directory, for `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR")]
    pub(crate) trace: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerServe {
    /// The ledger's file
    #[arg(long, env = "QUORATE_LEDGER", value_name = "FILE")]
    pub(crate) ledger: PathBuf,
    /// The machine's directory, with the key of `ledger keygen --data`
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: PathBuf,
    /// Where to listen, such as 0.0.0.0. Anybody who reaches it can read all keys [default: its address in the file, if that
    /// is of this machine only]
    #[arg(long, env = "QUORATE_LISTEN", value_name = "ADDR")]
    pub(crate) listen: Option<String>,
    /// Serve health checks and metrics for Prometheus here, such as 127.0.0.1:4780
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// How long the first round waits for a block. Raise it if blocks take longer to arrive
    #[arg(long, env = "QUORATE_ROUND_TIMEOUT", value_name = "TIME", default_value = "500ms")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) round_timeout: Duration,
    /// What to log on standard error: error, warn, info, debug, trace, or a tracing filter
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// The format of the log
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: Format,
    /// For `ledger up --lie`
    #[arg(long, hide = true, value_name = "HOW")]
    pub(crate) lie: Option<Lie>,
    #[command(flatten)]
    pub(crate) tracing: Tracing,
    #[command(flatten)]
    pub(crate) child: Child,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerAudit {
    /// Where it remembers how far it has come [default: the ledger's file, with .audit at its end]
    #[arg(long, env = "QUORATE_AUDIT_STATE", value_name = "FILE")]
    pub(crate) audit_state: Option<PathBuf>,
    /// Also check that the ledger has what this receipt says. May be repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) receipt: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) options: LedgerOptions,
}

fn lies() -> String {
    let lines = Lie::ALL.map(|(_, name, what)| format!("\n  {name:14} {what}"));
    format!("A machine that lies with:{}", lines.concat())
}

fn parse_lie(text: &str) -> Result<(Seat, Lie), String> {
    let (seat, lie) =
        text.split_once('=').ok_or("write a machine and its lie, such as 2=equivocate")?;
    Ok((seat.parse()?, lie.parse()?))
}

fn parse_member(text: &str) -> Result<Member, String> {
    let (key, address) =
        text.split_once('@').ok_or("write the public key, an @, and the address")?;
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    let address = if has_port { address.to_owned() } else { format!("{address}:{LEDGER_PORT}") };
    let address = quorate_client::parse_address(&address).map_err(|why| why.to_string())?;
    if address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified()) {
        return Err("give the address at which others reach the machine".to_owned());
    }
    Ok(Member { key: key.parse()?, address })
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    units::parse(text, SIZES).ok_or("write a size such as 64MiB or 2GiB")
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

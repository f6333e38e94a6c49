//! The commands that read and write keys.

use std::path::PathBuf;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use quorate_cli_io::args::{Format, Tracing, parse_delete_prefix, parse_number, parse_revision};
use quorate_ledger::{Options, Strength};

use super::LedgerOptions;

#[derive(Debug, Subcommand)]
pub(crate) enum DataCommand {
    /// Print the value of a key
    #[command(alias = "get")]
    Read {
        key: String,
        /// Read the key as it was at this revision
        #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
        at: Option<u64>,
        /// Print the exact bytes of the value, without a final newline
        #[arg(long, conflicts_with = "output")]
        raw: bool,
        #[command(flatten)]
        request: ProvableRequest,
    },
    /// Write a value
    #[command(aliases = ["put", "set"])]
    Write {
        key: String,
        /// The value. `-` reads standard input, and `@FILE` reads a file. `@=TEXT` is the literal
        /// TEXT, even if it starts with `@` or `-`
        #[arg(allow_hyphen_values = true)]
        value: String,
        /// Write only if the key does not exist
        #[arg(long, conflicts_with_all = ["if_revision", "if_value"])]
        if_absent: bool,
        #[command(flatten)]
        conditions: Conditions,
        #[command(flatten)]
        request: ProvableRequest,
    },
    /// Delete a key, or all keys with a prefix
    #[command(aliases = ["del", "rm"])]
    Delete {
        #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all"])]
        key: Option<String>,
        /// Delete all keys with this prefix
        #[arg(long, value_parser = parse_delete_prefix, conflicts_with_all = ["if_revision", "if_value"])]
        prefix: Option<String>,
        /// Delete all keys
        #[arg(long, conflicts_with_all = ["prefix", "if_revision", "if_value"])]
        all: bool,
        #[command(flatten)]
        conditions: Conditions,
        #[command(flatten)]
        request: ProvableRequest,
    },
    /// List keys and their values, in key order
    List(List),
    /// Read and change several keys atomically. The syntax is that of `quorate txn --help`, without
    /// --ttl
    Txn {
        /// The lines of the transaction, or `-` to read them from standard input
        #[arg(required_unless_present = "file", conflicts_with = "file", value_name = "LINE")]
        #[arg(allow_negative_numbers = true)]
        lines: Vec<String>,
        /// Read the transaction from this file
        #[arg(long)]
        file: Option<String>,
        #[command(flatten)]
        request: ProvableRequest,
    },
    /// Add to a counter, and print the result
    #[command(alias = "incr")]
    Add {
        /// The key; a missing key counts as 0
        key: String,
        /// The amount to add; may be negative
        #[arg(allow_negative_numbers = true, default_value = "1", value_parser = parse_number::<i64>)]
        number: i64,
        #[command(flatten)]
        request: ProvableRequest,
    },
    /// Print the past changes of a key or a prefix, each with its revision and writer
    History {
        #[command(flatten)]
        keys: Keys,
        #[command(flatten)]
        request: Request,
    },
    /// Print changes as they happen
    Watch(Watch),
    /// Export the keys as JSON lines, which `import` can load into a ledger or a cluster
    Export {
        /// The output file; `-` is standard output
        file: PathBuf,
        /// Overwrite the file if it exists
        #[arg(long)]
        force: bool,
        /// Only keys with this prefix
        #[arg(long, default_value = "")]
        prefix: String,
        /// Verify and replay the blocks in one machine's data directory, instead of asking the machines. The newest
        /// writes are missing if that machine lacks them
        #[arg(long, value_name = "DIR")]
        from: Option<PathBuf>,
        #[command(flatten)]
        request: Request,
    },
    /// Load the keys of an export or a backup
    Import {
        /// The file; `-` is standard input
        file: PathBuf,
        /// Import into a ledger that already has keys, and overwrite keys with the same name
        #[arg(long)]
        merge: bool,
        /// Skip this many keys, to resume after an interruption
        #[arg(long, value_name = "N", default_value = "0", value_parser = parse_number::<u64>)]
        skip: u64,
        #[command(flatten)]
        request: Request,
    },
}

impl DataCommand {
    /// Returns the command's request options, and the file for its receipt.
    pub(crate) fn request(&self) -> (&Request, Option<&PathBuf>) {
        match self {
            Self::Read { request, .. }
            | Self::Write { request, .. }
            | Self::Delete { request, .. }
            | Self::Txn { request, .. }
            | Self::Add { request, .. } => (&request.request, request.receipt.as_ref()),
            Self::List(List { request, .. })
            | Self::History { request, .. }
            | Self::Watch(Watch { request, .. })
            | Self::Export { request, .. }
            | Self::Import { request, .. } => (request, None),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    /// The consistency level. A `weak` read may be stale. A `weak` change is committed permanently,
    /// but a read may not see it yet
    #[arg(long, env = "QUORATE_LEVEL", default_value = "strong", value_parser = level_parser())]
    level: Strength,
    #[command(flatten)]
    pub(crate) ledger: LedgerOptions,
    #[command(flatten)]
    pub(crate) tracing: Tracing,
}

impl Request {
    pub(crate) fn options(&self) -> Options {
        Options { strength: self.level, timeout: self.ledger.timeout }
    }

    pub(crate) fn format(&self) -> Format {
        self.ledger.output.format()
    }
}

#[derive(Debug, Args)]
pub(crate) struct ProvableRequest {
    /// Save the machines' signed response in this file, for `quorate ledger verify`
    #[arg(long, value_name = "FILE")]
    receipt: Option<PathBuf>,
    #[command(flatten)]
    request: Request,
}

#[derive(Debug, Args)]
pub(crate) struct Conditions {
    /// Only if the key was last changed at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) if_revision: Option<u64>,
    /// Only if the key has this value; `-`, `@FILE` and `@=TEXT` work as in `write`
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) if_value: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Keys {
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// All keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only keys with this prefix
    #[arg(default_value = "")]
    pub(crate) prefix: String,
    /// Print only the keys, without values
    #[arg(long)]
    pub(crate) keys: bool,
    /// Print at most this many keys
    #[arg(long, value_name = "N", value_parser = parse_number::<u32>)]
    pub(crate) limit: Option<u32>,
    /// List the keys in reverse order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// List the keys as they were at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) at: Option<u64>,
    #[command(flatten)]
    pub(crate) request: Request,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    pub(crate) keys: Keys,
    /// Only changes after this revision [default: from now on]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) after: Option<u64>,
    /// Exit after this many changes. All changes of a transaction are shown, even if they exceed it
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) limit: Option<u64>,
    /// Also show the events that transactions publish
    #[arg(long)]
    pub(crate) events: bool,
    #[command(flatten)]
    pub(crate) request: Request,
}

/// Also accepts a cluster's names for linearizable reads, because both programs read `QUORATE_LEVEL`.
fn level_parser() -> impl TypedValueParser<Value = Strength> {
    let names = [PossibleValue::new("strong").aliases(["majority", "nearby"]), "weak".into()];
    PossibleValuesParser::new(names)
        .map(|name| if name == "weak" { Strength::Weak } else { Strength::Strong })
}

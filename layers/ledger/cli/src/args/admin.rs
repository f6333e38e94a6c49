//! The arguments of the commands for administrators and auditors.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_cli_io::args::OutputArgs;
use quorate_ledger::format::{Member, PublicKey, Seat};
use quorate_protocol::access::Name;
use quorate_protocol::units::{self, SIZES};

use super::{LEDGER_PORT, LedgerArgs, LedgerOptions};

const KEYGEN_EXAMPLES: &str = "Examples:
  quorate ledger keygen alice.key
  quorate ledger keygen --data /var/lib/quorate-ledger";

const INIT_EXAMPLE: &str = "Example:
  quorate ledger init releases KEY1@a.example KEY2@b.example KEY3@c.example KEY4@d.example \\
    --administrators KEY5,KEY6,KEY7,KEY8 --threshold 3 --ledger ledger.json";

#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Generate a secret key, and print its public key
    #[command(after_help = KEYGEN_EXAMPLES)]
    Keygen {
        /// The file for the secret key of a writer or an administrator. If the file exists, its
        /// public key is printed
        #[arg(required_unless_present = "data")]
        file: Option<PathBuf>,
        /// Generate a machine's key, and store it in this data directory
        #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
        data: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create the ledger file of a new ledger. The file contains no secrets; give a copy to every
    /// party
    #[command(after_help = INIT_EXAMPLE)]
    Init(LedgerInit),
    /// Show a ledger file and its fingerprint, or a motion, without a network
    Show {
        /// A ledger file or a motion [default: the file in --ledger]
        file: Option<PathBuf>,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Update the ledger file after a change of the machines or the administrators
    Update(LedgerOptions),
    /// List the keys that may write or read, with their prefixes and quotas
    Writers(LedgerOptions),
    #[command(flatten)]
    Motion(MotionCommand),
    /// Approve a motion as an administrator. This also works without a network
    Sign {
        /// The file from --out. Your approval is added to it
        motion: PathBuf,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Submit a motion that enough administrators have approved
    Submit {
        /// The motion, or several copies of it with different approvals
        #[arg(value_name = "MOTION", required = true)]
        motions: Vec<PathBuf>,
        /// Replace a machine even if the new one is not ready, or too few others are healthy. If both are true, the
        /// ledger stops until one of them is repaired
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Verify a receipt offline, and show what it proves
    ///
    /// Exits with 3 if the receipt is invalid, with 6 if it does not prove what --expect says, and
    /// with 7 if it must be renewed, because machines have been replaced.
    Verify {
        receipt: PathBuf,
        /// Require that the request has written or read this value. The first = ends the key. May be
        /// repeated
        #[arg(long, value_name = "KEY=VALUE", value_parser = parse_expectation)]
        expect: Vec<(String, String)>,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Have the current machines sign a receipt again, after its signers were replaced
    Renew {
        /// The receipt, which is overwritten
        receipt: PathBuf,
        #[command(flatten)]
        options: LedgerOptions,
    },
    /// Replay all blocks, and check every signature and result
    ///
    /// The audit continues where the previous one stopped, so it detects a ledger that has
    /// rewritten its history. Exits with 0 if it finds no problem, 7 if a machine has lied or
    /// reports a fork, 3 if the ledger's integrity is broken or a receipt is not in it, and 5 if
    /// too few machines confirm the result. Once it has proved a fork, it always exits with 3.
    Audit(LedgerAudit),
    /// Show the history that the audit has verified, with all motions, without a network
    Log(LedgerLog),
}

/// The commands that draft a motion.
#[derive(Debug, Subcommand)]
pub(crate) enum MotionCommand {
    /// Allow a key to write under additional prefixes. A key without prefixes can only read
    Allow {
        /// The public key, as printed by `ledger keygen`
        key: PublicKey,
        /// The prefixes; '' means all keys
        #[arg(value_name = "PREFIX")]
        prefixes: Vec<String>,
        /// The name of this writer in the history [default: the start of the key]
        #[arg(long)]
        name: Option<Name>,
        /// The total disk space, memory and work that this writer's requests may ever use [default:
        /// unchanged, or 128MiB for a new writer]
        #[arg(long, value_name = "SIZE", value_parser = parse_size)]
        quota: Option<u64>,
        #[command(flatten)]
        options: MotionOptions,
    },
    /// Revoke some of a writer's prefixes, or all its permissions if no prefix is given
    Revoke {
        /// The writer's public key or name
        writer: String,
        #[arg(value_name = "PREFIX")]
        prefixes: Vec<String>,
        #[command(flatten)]
        options: MotionOptions,
    },
    /// Replace a machine with a new one, or change its address
    ///
    /// First start the new machine with `ledger serve` and the current ledger file. It fetches all
    /// blocks, and waits until it is added. Once the motion is applied, the file in --ledger is
    /// overwritten with the new version.
    Replace {
        /// The number of the machine to replace, such as 2 or n2
        #[arg(value_name = "MACHINE")]
        seat: Seat,
        /// The public key and the address of the new machine
        #[arg(value_name = "KEY@ADDR", value_parser = parse_member)]
        member: Member,
        /// Replace the machine even if the new one is not ready, or too few others are healthy. If both are true, the
        /// ledger stops until one of them is repaired
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: MotionOptions,
    },
    /// Set the complete list of administrators
    Administrators {
        /// The public keys of all administrators, separated by commas or spaces
        #[arg(value_name = "KEY", required = true, value_delimiter = ',')]
        keys: Vec<PublicKey>,
        /// The number of approvals that a motion needs
        #[arg(long, value_name = "K")]
        threshold: u8,
        #[command(flatten)]
        options: MotionOptions,
    },
    /// Make sure that no motion that was drafted so far takes effect later
    Cancel(MotionOptions),
}

impl MotionCommand {
    pub(crate) fn options(&self) -> &MotionOptions {
        match self {
            Self::Allow { options, .. }
            | Self::Revoke { options, .. }
            | Self::Replace { options, .. }
            | Self::Administrators { options, .. }
            | Self::Cancel(options) => options,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct MotionOptions {
    /// Save the motion in this file for `ledger sign`, instead of submitting it. This is required if
    /// a motion needs more than one approval
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) ledger: LedgerOptions,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerInit {
    /// A human-readable name for the ledger
    pub(crate) name: String,
    /// The public key and address of each of the 4, 7, 10, 13 or 16 machines. The default port is
    /// 4800
    #[arg(value_name = "KEY@ADDR", required = true, value_parser = parse_member)]
    pub(crate) machines: Vec<Member>,
    /// The public keys of the administrators, separated by commas [default: the key in --identity]
    #[arg(long, value_name = "KEYS", value_delimiter = ',', requires = "threshold")]
    pub(crate) administrators: Vec<PublicKey>,
    /// The number of administrators who must approve a motion
    #[arg(long, value_name = "K", requires = "administrators")]
    pub(crate) threshold: Option<u8>,
    #[command(flatten)]
    pub(crate) options: LedgerOptions,
}

#[derive(Debug, Args)]
pub(crate) struct AuditStateArg {
    /// The file in which the audit saves its progress. Its log has the same name, with .log appended
    /// [default: the ledger file's name, with .audit appended]
    #[arg(long, env = "QUORATE_AUDIT_STATE", value_name = "FILE")]
    pub(crate) audit_state: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerAudit {
    #[command(flatten)]
    pub(crate) state: AuditStateArg,
    /// Also check that the ledger contains this receipt. May be repeated
    #[arg(long, value_name = "FILE")]
    pub(crate) receipt: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) options: LedgerOptions,
}

#[derive(Debug, Args)]
pub(crate) struct LedgerLog {
    /// Show only the changes of this key, and the motions
    pub(crate) key: Option<String>,
    /// Show only the changes of the keys with this prefix, and the motions
    #[arg(long, conflicts_with = "key")]
    pub(crate) prefix: Option<String>,
    /// Show only the motions
    #[arg(long, conflicts_with_all = ["key", "prefix"])]
    pub(crate) motions: bool,
    #[command(flatten)]
    pub(crate) state: AuditStateArg,
    #[command(flatten)]
    pub(crate) which: LedgerArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

fn parse_expectation(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("use the form KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_member(text: &str) -> Result<Member, String> {
    let (key, address) = text.split_once('@').ok_or("use the form PUBLIC_KEY@ADDRESS")?;
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    let address = if has_port { address.to_owned() } else { format!("{address}:{LEDGER_PORT}") };
    let address = quorate_client::parse_address(&address).map_err(|why| why.to_string())?;
    if address.parse::<SocketAddr>().is_ok_and(|at| at.ip().is_unspecified()) {
        return Err("use the address at which the other machines can reach this machine".to_owned());
    }
    Ok(Member { key: key.parse()?, address })
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    units::parse(text, SIZES).ok_or("use a size such as 64MiB or 2GiB")
}

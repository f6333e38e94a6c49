//! Arguments of `quorate spool`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use quorate_protocol::units::{self, SIZES};

use quorate_cli_common::args::{ConnectArgs, OutputArgs, parse_duration, parse_timeout};

const EXAMPLES: &str = "Examples:
  read-sensor | quorate spool plant/boiler/temperature --dir /var/lib/boiler
  read-sensor | quorate spool plant/valve/flow --dir flow --on-offline 'valve close'
  quorate spool --dir /var/lib/boiler --status

At the end of its input it publishes what waits, and exits. It exits with 3 if the cluster refuses, or if a line was \
left out, and with 5 if --wait is over or the disk fails. SIGTERM ends it with 0. What waits is published after the \
next start.";

/// The smallest `--bytes-max`.
const BYTES_MIN: u64 = 4 << 10;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Spool {
    #[command(flatten)]
    pub connect: ConnectArgs,
    /// The key under which each line is published as an event
    #[arg(required_unless_present = "status")]
    pub(crate) key: Option<String>,
    /// Where the lines wait. Each spool needs a directory of its own
    #[arg(long, env = "QUORATE_DIR", value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Only show what waits in the directory. The spool may be running
    #[arg(long)]
    pub(crate) status: bool,
    /// The key that says which lines were published. The spool must be allowed to read and write it
    /// [default: KEY.spool]
    #[arg(long, value_name = "KEY")]
    pub(crate) position_key: Option<String>,
    /// How much of the disk the lines may take
    #[arg(long, env = "QUORATE_BYTES_MAX", value_name = "SIZE", default_value = "256MiB")]
    #[arg(value_parser = parse_bytes_max)]
    pub(crate) bytes_max: u64,
    /// What happens at --bytes-max
    #[arg(long, env = "QUORATE_WHEN_FULL", value_name = "POLICY", default_value = "wait")]
    pub(crate) when_full: WhenFull,
    /// Run this with `sh -c` when the cluster has not answered, or has refused, for --offline-after
    #[arg(long, env = "QUORATE_ON_OFFLINE", value_name = "COMMAND")]
    pub(crate) on_offline: Option<String>,
    /// Run this with `sh -c` at the first answer, and at the first one after being offline
    #[arg(long, env = "QUORATE_ON_ONLINE", value_name = "COMMAND")]
    pub(crate) on_online: Option<String>,
    /// How long without an answer counts as offline. An idle spool asks four times in this time
    #[arg(long, env = "QUORATE_OFFLINE_AFTER", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_duration)]
    pub(crate) offline_after: Duration,
    /// At the end of the input, give up after this time [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// How long to wait for one answer. Then the spool tries again
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WhenFull {
    /// Stop reading until there is room. The program that writes the lines blocks
    Wait,
    /// Drop the oldest lines, and say so
    DropOldest,
}

fn parse_bytes_max(text: &str) -> Result<u64, &'static str> {
    match units::parse(text, SIZES) {
        None => Err("write a size such as 64MiB or 2GiB"),
        Some(bytes) if bytes < BYTES_MIN => Err("at least 4KiB"),
        Some(bytes) => Ok(bytes),
    }
}

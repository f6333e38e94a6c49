//! Arguments of `quorate spool`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum};
use quorate_protocol::units::{self, SIZES};

use quorate_cli_io::args::{ConnectArgs, OutputArgs, parse_duration, parse_timeout};

const EXAMPLES: &str = "Examples:
  read-sensor | quorate spool plant/boiler/temperature --dir /var/lib/boiler
  read-sensor | quorate spool plant/valve/flow --dir flow --on-offline 'valve close'
  quorate spool --dir /var/lib/boiler --status
  quorate spool --dir /var/lib/boiler --resend

At the end of its input, the spool exits once a sink has stored the remaining lines. The exit code is 3 if \
the cluster refuses a request or a line was skipped, 5 if --wait times out or the disk fails, and 0 \
after SIGTERM. Waiting lines stay on disk, and are published after the next start.";

/// The smallest `--bytes-max`.
const BYTES_MIN: u64 = 4 << 10;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Spool {
    #[command(flatten)]
    pub connect: ConnectArgs,
    /// The key under which each line is published as an event
    #[arg(required_unless_present_any = ["status", "resend"])]
    pub(crate) key: Option<String>,
    /// The directory that buffers the lines. Each spool needs its own directory
    #[arg(long, env = "QUORATE_DIR", value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// Show the status of the directory, and exit. This works while the spool is running
    #[arg(long)]
    pub(crate) status: bool,
    /// Publish the lines in DIR/refused again, with their device times, and exit. This keeps the
    /// file, and works while the spool is running
    #[arg(long, conflicts_with = "status")]
    pub(crate) resend: bool,
    /// The key that records which lines were published. The spool needs permission to read and
    /// write it, and to read `receipts/` followed by that key [default: KEY.spool]
    #[arg(long, value_name = "KEY")]
    pub(crate) position_key: Option<String>,
    /// The maximum disk space for buffered lines
    #[arg(long, env = "QUORATE_BYTES_MAX", value_name = "SIZE", default_value = "256MiB")]
    #[arg(value_parser = parse_bytes_max)]
    pub(crate) bytes_max: u64,
    /// The action to take when the spool reaches --bytes-max, or its disk is full
    #[arg(long, env = "QUORATE_WHEN_FULL", value_name = "POLICY", default_value = "wait")]
    pub(crate) when_full: WhenFull,
    /// Delete each line as soon as the cluster has published it, instead of waiting until a sink has
    /// stored it. Use this for lines that only feed watchers
    #[arg(long, env = "QUORATE_NO_SINK", value_parser = FalseyValueParser::new())]
    pub(crate) no_sink: bool,
    /// Run this command with `sh -c` when the cluster has been unreachable for --offline-after
    #[arg(long, env = "QUORATE_ON_OFFLINE", value_name = "COMMAND")]
    pub(crate) on_offline: Option<String>,
    /// Run this command with `sh -c` when the cluster first responds, and each time the spool comes
    /// back online
    #[arg(long, env = "QUORATE_ON_ONLINE", value_name = "COMMAND")]
    pub(crate) on_online: Option<String>,
    /// The time without a response after which the spool is offline. An idle spool checks the
    /// cluster four times in this interval
    #[arg(long, env = "QUORATE_OFFLINE_AFTER", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_duration)]
    pub(crate) offline_after: Duration,
    /// At the end of the input, give up publishing after this time [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) wait: Option<Duration>,
    /// How long to wait for a response before retrying
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WhenFull {
    /// Stop reading until there is space. This blocks the program that writes the lines
    Wait,
    /// Drop the oldest lines, and print a warning
    DropOldest,
}

fn parse_bytes_max(text: &str) -> Result<u64, &'static str> {
    match units::parse(text, SIZES) {
        None => Err("use a size such as 64MiB or 2GiB"),
        Some(bytes) if bytes < BYTES_MIN => Err("the size must be at least 4KiB"),
        Some(bytes) => Ok(bytes),
    }
}

//! The arguments of `quorate sink`.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use quorate_protocol::ids::ClusterId;

use quorate_cli_io::args::{ConnectArgs, Format, parse_duration};

const EXAMPLES: &str = "Examples:
  quorate sink postgres postgres://sink@localhost/history --prefix sensors/
  quorate sink postgres postgres://sink@localhost/history --prefix mqtt/ --time-field time --keep 90d \\
      --fill-from 'postgres://reader@db.other.example/history?sslrootcert=ca.pem'

The password is read from PGPASSWORD, or else from the file PGPASSFILE or ~/.pgpass. The URL must not contain it.
A database on another machine must use TLS with a valid certificate, unless the URL sets another sslmode.";

#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Copy every change and event under a prefix into PostgreSQL, exactly once
    ///
    /// Creates the tables `changes`, `current`, `gaps` and `sink`, and the view `readings`. Runs
    /// until it is stopped, and waits while the database or the cluster is unavailable.
    #[command(after_help = EXAMPLES)]
    Postgres(PostgresSink),
}

#[derive(Debug, Args)]
pub struct PostgresSink {
    // The URLs are parsed later, because clap's error message would print a password in them.
    /// The database, such as postgres://sink@localhost/history
    #[arg(env = "QUORATE_DATABASE", hide_env_values = true)]
    pub(crate) url: String,
    /// The prefix of the keys to copy; '' means all keys
    #[arg(long)]
    pub(crate) prefix: String,
    /// The database of another sink with the same prefix, from which to copy changes that the
    /// cluster has compacted. May be repeated
    #[arg(long, env = "QUORATE_FILL_FROM", hide_env_values = true, value_name = "URL")]
    #[arg(value_delimiter = ' ')]
    pub(crate) fill_from: Vec<String>,
    /// Read the device's timestamp from this field of a JSON value: a date with a UTC offset, or
    /// seconds, milliseconds, microseconds or nanoseconds since 1970 [default: the timestamp that
    /// `quorate spool` sends]
    #[arg(long, env = "QUORATE_TIME_FIELD", value_name = "NAME")]
    pub(crate) time_field: Option<String>,
    /// Do not tell spools that this database has their lines. Use this for a trial, for any
    /// database that must not have the only copy of a line, and beside a sink with an overlapping prefix
    #[arg(long, env = "QUORATE_NO_RECEIPTS", value_parser = FalseyValueParser::new())]
    pub(crate) no_receipts: bool,
    /// Delete changes that are older than this, such as 90d [default: keep all]
    #[arg(long, env = "QUORATE_KEEP", value_name = "TIME", value_parser = parse_keep)]
    pub(crate) keep: Option<Duration>,
    /// Continue with the cluster that has this id, even though its history differs from the
    /// database's, as after a rollback of its disks. Keeps all rows, and records a gap
    #[arg(long, env = "QUORATE_ADOPT_CLUSTER", value_name = "ID")]
    pub(crate) adopt_cluster: Option<ClusterId>,
    /// Reconnect if a database does not respond within this time
    #[arg(long, env = "QUORATE_DATABASE_TIMEOUT", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    pub(crate) database_timeout: Duration,
    /// Stop once the database has caught up. Spools need a sink that keeps running
    #[arg(long, env = "QUORATE_ONCE", value_parser = FalseyValueParser::new())]
    pub(crate) once: bool,
    /// Serve health checks and Prometheus metrics on this address, such as 127.0.0.1:4745
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// The log level for standard error: error, warn, info, debug, trace, or a list such as `info,quorate_sink=debug`
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// The format of the log
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: Format,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

/// Parses `--keep`, which requires a unit. Other options read a bare number as seconds, but here
/// that mistake would delete the history.
fn parse_keep(text: &str) -> Result<Duration, String> {
    if text.ends_with(|last: char| last.is_ascii_digit()) {
        return Err("the duration needs a unit, such as 90d for days or 12h for hours".to_owned());
    }
    parse_duration(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_needs_a_unit() {
        assert!(parse_keep("90").is_err());
        assert_eq!(parse_keep("90d"), Ok(Duration::from_secs(90 * 86_400)));
    }
}

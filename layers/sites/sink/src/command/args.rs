//! The arguments of `quorate sink`.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use quorate_protocol::ids::ClusterId;

use quorate_cli_common::args::{ConnectArgs, Format, parse_duration};

const EXAMPLES: &str = "Examples:
  quorate sink postgres postgres://sink@localhost/history --prefix sensors/
  quorate sink postgres postgres://sink@localhost/history --prefix mqtt/ --time-field time --keep 90d \\
      --fill-from 'postgres://reader@db.other.example/history?sslrootcert=ca.pem'

The password comes from PGPASSWORD, else from the file PGPASSFILE or ~/.pgpass. It is refused in a URL.
A database on another machine must have TLS and a valid certificate, unless the URL has another sslmode.";

#[derive(Debug, Subcommand)]
pub enum SinkCommand {
    /// Keep every change and event of a prefix in PostgreSQL, exactly once
    ///
    /// Creates the tables `changes`, `current`, `gaps` and `sink`, and the view `readings`. Runs until it is stopped,
    /// and waits while the database or the cluster is away.
    #[command(after_help = EXAMPLES)]
    Postgres(PostgresSink),
}

#[derive(Debug, Args)]
pub struct PostgresSink {
    // The URLs are parsed later, because an error of clap would repeat a password.
    /// The database, such as postgres://sink@localhost/history
    #[arg(env = "QUORATE_DATABASE", hide_env_values = true)]
    pub(crate) url: String,
    /// The keys to follow; '' is all of them
    #[arg(long)]
    pub(crate) prefix: String,
    /// The database of another sink with this prefix, for changes that the cluster no longer has. May be repeated
    #[arg(long, env = "QUORATE_FILL_FROM", hide_env_values = true, value_name = "URL")]
    #[arg(value_delimiter = ' ')]
    pub(crate) fill_from: Vec<String>,
    /// Take the device's time from this field of a JSON value: a date with an offset, or seconds, milliseconds,
    /// microseconds or nanoseconds since 1970 [default: the time that `quorate spool` sends]
    #[arg(long, env = "QUORATE_TIME_FIELD", value_name = "NAME")]
    pub(crate) time_field: Option<String>,
    /// Delete changes that are older than this, such as 90d [default: keep all]
    #[arg(long, env = "QUORATE_KEEP", value_name = "TIME", value_parser = parse_keep)]
    pub(crate) keep: Option<Duration>,
    /// Go on with the cluster of this id, although it does not continue the database's history, as after a restore. Keeps
    /// all rows, and records a gap
    #[arg(long, env = "QUORATE_ADOPT_CLUSTER", value_name = "ID")]
    pub(crate) adopt_cluster: Option<ClusterId>,
    /// Connect again if a database does not answer within this time
    #[arg(long, env = "QUORATE_DATABASE_TIMEOUT", value_name = "TIME", default_value = "2m")]
    #[arg(value_parser = parse_duration)]
    pub(crate) database_timeout: Duration,
    /// Stop once the database has caught up
    #[arg(long, env = "QUORATE_ONCE", value_parser = FalseyValueParser::new())]
    pub(crate) once: bool,
    /// Serve health checks and metrics for Prometheus here, such as 127.0.0.1:4745
    #[arg(long, env = "QUORATE_HTTP", value_name = "ADDR")]
    pub(crate) http: Option<String>,
    /// What to log on standard error: error, warn, info, debug, trace, or a tracing filter
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// The format of the log
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: Format,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

/// Elsewhere a bare number is seconds. Here that mistake would delete the history.
fn parse_keep(text: &str) -> Result<Duration, String> {
    if text.ends_with(|last: char| last.is_ascii_digit()) {
        return Err("it needs a unit, such as 90d for days or 12h for hours".to_owned());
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

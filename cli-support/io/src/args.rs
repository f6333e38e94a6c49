//! Arguments that several commands share, and the parsers of their values.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{ArgPredicate, FalseyValueParser, PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches, ValueEnum};
use quorate_client::router::Level;
use quorate_protocol::ids::NodeId;
use quorate_protocol::units::{self, TIMES};

/// The maximum duration of `sleep`: one day.
const SLEEP_MS_MAX: u64 = 86_400_000;

/// The maximum time to live of a key.
const DURATION_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);

/// The default directory of `quorate up`.
pub const DATA_DEFAULT: &str = ".quorate";

/// Options that select the cluster to connect to.
#[derive(Clone, Debug, Default, Args)]
pub struct ClusterArgs {
    /// The addresses of the cluster's machines. One address is enough, and it can be a tunnel or a load balancer
    /// [default: the `quorate up` cluster in .quorate, in the current directory or a parent, which must be running;
    /// otherwise the current context; otherwise 127.0.0.1:4747]
    #[arg(long, env = "QUORATE_SERVER", value_name = "ADDR[,ADDR]", value_delimiter = ',')]
    #[arg(global = true)]
    pub server: Vec<String>,
    #[command(flatten)]
    pub secure: TlsArgs,
}

/// Arguments of every command that connects to a cluster.
#[derive(Clone, Debug, Default, Args)]
pub struct ConnectArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Log in as this user. The password is read from QUORATE_PASSWORD, or from a prompt
    #[arg(long, env = "QUORATE_USER", value_name = "NAME", global = true)]
    pub user: Option<String>,
    /// Use the connection settings saved under this name; see `quorate context`
    #[arg(long, env = "QUORATE_CONTEXT", value_name = "NAME", global = true)]
    pub context: Option<String>,
    #[command(flatten)]
    pub tracing: Tracing,
    #[command(flatten)]
    pub timeout_given: TimeoutGiven,
}

/// Records whether the user set the command's `--timeout` explicitly. This type adds no argument of its own.
///
/// clap consumes each argument as it fills a field, so [`ConnectArgs`] must be declared before the timeout.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutGiven(pub bool);

impl FromArgMatches for TimeoutGiven {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        // Some commands have no `--timeout`.
        let has_timeout = matches.ids().any(|id| id == "timeout");
        Ok(Self(has_timeout && matches.value_source("timeout") != Some(ValueSource::DefaultValue)))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| *self = given)
    }
}

impl Args for TimeoutGiven {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// Options for recording a trace of this process.
#[derive(Clone, Debug, Default, Args)]
pub struct Tracing {
    /// Record a trace in this directory, for viewing with `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR", global = true)]
    pub trace: Option<PathBuf>,
    /// The name of this process in the trace [default: its role, followed by its address or a number]
    #[arg(long, env = "QUORATE_TRACE_NAME", value_name = "NAME", global = true)]
    pub trace_name: Option<String>,
}

/// Options for each request and for printing its result.
#[derive(Clone, Copy, Debug, Args)]
pub struct RequestArgs {
    /// The timeout for the request, including retries, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub timeout: Duration,
    /// The output format
    #[arg(short, long, env = "QUORATE_OUTPUT", value_name = "FORMAT", default_value = "text")]
    pub output: Format,
    /// Print JSON; the same as `-o json`
    #[arg(long, env = "QUORATE_JSON", value_parser = FalseyValueParser::new())]
    pub json: bool,
    /// Show which node responded, at which revision, and which nodes confirmed a read
    #[arg(short, long, env = "QUORATE_VERBOSE", value_parser = FalseyValueParser::new())]
    pub verbose: bool,
}

impl RequestArgs {
    pub fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub struct Consistency {
    /// The consistency level of reads. A `stale` read may miss recent writes, but works without a majority
    #[arg(long, env = "QUORATE_LEVEL", default_value = "linearizable")]
    #[arg(default_value_if("max_age", ArgPredicate::IsPresent, "stale"))]
    #[arg(value_parser = level_parser())]
    pub level: Level,
    /// Let any node answer a linearizable read, instead of the coordinator. This spreads the load of reads
    #[arg(long, env = "QUORATE_NEARBY", value_parser = clap::builder::FalseyValueParser::new())]
    pub nearby: bool,
    /// Bounded staleness: read at level `stale`, but exit with 5 if the data may be older than this, such as 2s
    #[arg(long, env = "QUORATE_MAX_AGE", value_name = "TIME", value_parser = parse_duration)]
    pub max_age: Option<Duration>,
}

fn level_parser() -> impl TypedValueParser<Value = Level> {
    PossibleValuesParser::new(["linearizable", "stale"])
        .map(|name| if name == "stale" { Level::Stale } else { Level::Linearizable })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Text,
    Json,
}

/// The output options of the commands that have no [`RequestArgs`].
#[derive(Clone, Copy, Debug, Args)]
pub struct OutputArgs {
    /// The output format
    #[arg(short, long, env = "QUORATE_OUTPUT", value_name = "FORMAT", default_value = "text")]
    #[arg(global = true)]
    output: Format,
    /// Print JSON; the same as `-o json`
    #[arg(long, env = "QUORATE_JSON", value_parser = FalseyValueParser::new(), global = true)]
    json: bool,
}

impl OutputArgs {
    pub fn format(self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

/// Options for the processes that `up` starts.
#[derive(Debug, Args)]
pub struct Launch {
    /// The directory for the data and logs of all machines
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub data: PathBuf,
    /// Run in the background, and return once the cluster is available. Stop it with `quorate down`
    #[arg(long, env = "QUORATE_DETACH", value_parser = FalseyValueParser::new())]
    pub detach: bool,
    /// The log level of the processes, which write their logs to files in the data directory
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub log: String,
    /// Record traces of all processes in this directory, for viewing with `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR")]
    pub trace: Option<PathBuf>,
    #[command(flatten)]
    pub consistency: Consistency,
    #[command(flatten)]
    pub request: RequestArgs,
}

/// The maximum number of nodes that `quorate up` starts. The same limit applies to observers and to shards.
pub const NODES_MAX: u32 = 10;

/// Arguments of every server and node process.
#[derive(Clone, Debug, Args)]
pub struct ProcessArgs {
    /// The address that other machines and clients connect to, if it differs from the listen address
    #[arg(long, env = "QUORATE_ADVERTISE", value_name = "ADDR")]
    pub advertise: Option<String>,
    /// The log level: error, warn, info, debug, trace, or a list such as `info,quorate_node=debug`. The log is written to standard error
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub log: String,
    /// The log format
    #[arg(long, env = "QUORATE_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    pub log_format: Format,
    /// Allow listening on a non-loopback address without TLS. Anyone who can connect can then read and change all data,
    /// and disrupt the cluster
    #[arg(long, env = "QUORATE_INSECURE", value_parser = FalseyValueParser::new())]
    pub insecure: bool,
    #[command(flatten)]
    pub tracing: Tracing,
    #[command(flatten)]
    pub child: Child,
}

/// Flags that `quorate up` passes to its child processes.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Child {
    /// Stop when standard input closes, which means that the parent has exited
    #[arg(long, hide = true)]
    pub parent_pipe: bool,
    /// Start a new session (setsid)
    #[arg(long, hide = true)]
    pub own_session: bool,
    /// Print the listen address as one line on standard output
    #[arg(long, hide = true)]
    pub announce: bool,
}

/// Arguments of every administrative command.
#[derive(Debug, Args)]
pub struct OperatorArgs {
    #[command(flatten)]
    pub connect: ConnectArgs,
    /// The timeout for each request, including retries, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "5s")]
    #[arg(global = true)]
    #[arg(value_parser = parse_timeout)]
    pub timeout: Duration,
}

/// Options for securing connections.
#[derive(Clone, Debug, Default, Args)]
pub struct TlsArgs {
    /// Encrypt and authenticate all connections (TLS, mTLS) with the certificates in this directory: ca.pem, cert.pem
    /// and key.pem, as created by `quorate certs`
    #[arg(long, env = "QUORATE_TLS", value_name = "DIR", global = true)]
    pub tls: Option<PathBuf>,
}

/// The machine that `quorate up kill` kills.
#[derive(Clone, Copy, Debug)]
pub enum Victim {
    Node(NodeId),
    Coordinator,
}

impl From<NodeId> for Victim {
    fn from(node: NodeId) -> Self {
        Self::Node(node)
    }
}

impl std::str::FromStr for Victim {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "coordinator" => Ok(Self::Coordinator),
            _ => parse_node(text).map(Self::from).map_err(|why| format!("{why}, or `coordinator`")),
        }
    }
}

/// Parses a node id: `2` or `n2`.
pub fn parse_node(text: &str) -> Result<NodeId, String> {
    text.parse().map_err(|_| "expected a node number such as 2".to_owned())
}

/// Parses an integer. Unlike the error of `str::parse`, the error says what was expected.
pub fn parse_number<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

pub fn parse_revision(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a revision such as 17".to_owned())
}

/// Rejects an empty prefix, so that an unset variable in a script does not delete everything.
pub fn parse_delete_prefix(text: &str) -> Result<String, String> {
    match text {
        "" => Err("the prefix is empty; to delete all keys, use --all".to_owned()),
        _ => Ok(text.to_owned()),
    }
}

/// Parses the argument of `sleep`, and returns it in milliseconds.
pub fn parse_sleep(text: &str) -> Result<u64, String> {
    match text.parse().ok().or_else(|| units::parse(text, TIMES)) {
        None => Err("expected a duration such as 500ms or 2s".to_owned()),
        Some(ms) if ms > SLEEP_MS_MAX => Err("the maximum is 1d".to_owned()),
        Some(ms) => Ok(ms),
    }
}

const TIMEOUT_MAX: Duration = Duration::from_secs(3_600);

/// Parses a timeout: a duration greater than zero and at most one hour.
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(time) if time > TIMEOUT_MAX => Err("the maximum is 60m".to_owned()),
        outcome => outcome,
    }
}

/// Parses a duration like [`parse_wait`], but rejects zero.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_wait(text)? {
        Duration::ZERO => Err("the duration must be greater than zero".to_owned()),
        time => Ok(time),
    }
}

/// Parses a duration such as `500ms` or `2h`. A number without a unit is in seconds, as in the Unix `timeout` command.
pub fn parse_wait(text: &str) -> Result<Duration, String> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit()) { "s" } else { "" };
    let ms = units::parse(&format!("{text}{unit}"), TIMES);
    match ms.map(Duration::from_millis) {
        None => Err("expected a duration such as 500ms, 10s, 5m, 1h30m or 90d".to_owned()),
        Some(time) if time > DURATION_MAX => Err("the maximum is 3650d".to_owned()),
        Some(time) => Ok(time),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sleep_takes_a_unit_or_milliseconds() {
        for (text, ms) in [("0", 0), ("250", 250), ("250ms", 250), ("1s", 1_000)] {
            assert_eq!(parse_sleep(text), Ok(ms), "{text}");
        }
        assert!(parse_sleep("2d").is_err());
    }

    #[test]
    fn durations_are_parsed_with_their_units() {
        let table = [("500ms", 500), ("2s", 2_000), ("2", 2_000), ("1m30s", 90_000)];
        for (text, ms) in table {
            assert_eq!(parse_timeout(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "s", "0", "2h", "-1", "1.5s", "1m30", "99999999999999999999", "61m", "µs"]
        {
            assert!(parse_timeout(text).is_err(), "{text}");
        }
    }
}

//! Command-line arguments. Variables named `typed` have one of these structs: the arguments as the user typed them.
//!
//! Options can also be set by environment variables; the flag wins. `--yes` cannot: a forgotten variable would
//! confirm every question. Neither can options that say what a command acts on: see `data`.

pub(crate) mod invocation;
mod help;
mod data;
mod at;
mod cluster;
mod access;
mod shard;
mod ledger;
mod device;
mod spool;
mod sink;
mod context;
mod bench;
mod trace;

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{
    ArgPredicate, FalseyValueParser, PossibleValue, PossibleValuesParser, TypedValueParser,
};
use clap::{Args, Parser, Subcommand, ValueEnum, value_parser};
use quorate_client::Level;
use quorate_protocol::ids::NodeId;
use quorate_protocol::units::{self, TIMES};

#[cfg(test)]
pub(crate) use access::AuthorityDir;
pub(crate) use access::{
    AuthCommand, Certs, Issue, Renew, Revoke, RoleCommand, UserCommand, UserRole,
};
pub(crate) use at::At;
pub(crate) use bench::{Bench, Workload};
pub(crate) use cluster::{
    Child, Machine, MachineCommand, Node, NodeOptions, Observe, OperatorArgs, ProcessArgs, Rebuild,
    Serve, Server, TlsArgs, UpgradeCommand, Victim,
};
pub(crate) use context::ContextCommand;
pub(crate) use data::{
    Add, Backup, Common, CursorCommand, Data, Delete, Elect, Expire, FromEtcd, History, Holding,
    Keep, KeyArgs, LeaseTime, List, Lock, Ls, Publish, Read, Register, Restore, Txn, Watch, Write,
    parse_delete_prefix,
};
pub(crate) use device::{DeviceCommand, NewDevice};
pub(crate) use help::with_shared_heading;
pub(crate) use ledger::{
    LEDGER_PORT, LedgerArgs, LedgerAudit, LedgerChange, LedgerCommand, LedgerOptions, LedgerServe,
    LedgerUp,
};
pub(crate) use shard::{Measure, MovedKeys, ShardCommand};
pub(crate) use sink::{PostgresSink, SinkCommand};
pub(crate) use spool::{Spool, WhenFull};
pub(crate) use trace::TraceCommand;

/// The longest `sleep`: a day.
const SLEEP_MS_MAX: u64 = 86_400_000;

/// The longest time to live of a key.
const DURATION_MAX: Duration = Duration::from_secs(3_650 * 24 * 3_600);

/// The default directory of `quorate up`.
pub(crate) const DATA_DEFAULT: &str = ".quorate";

const EXIT_CODES: &str = "Exit codes: 0 done, 1 no such key, 2 usage, 3 refused, \
4 outcome unknown, 5 unavailable, 6 a condition does not hold, 7 (status) the store is full or no \
other machine may be lost, (doctor) something needs attention.";

/// A small, durable, linearizable key-value store for a handful of machines.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// See the design at work: a real cluster of four, told from its trace
    ///
    /// Shows an appointment, a write, a majority read, the repair of false data, an election and the removal of a
    /// failed node. Then it stops the cluster, and leaves a timeline of the run in a new temporary directory.
    Demo,
    /// Start a whole cluster on this machine, with a shell
    Up(Up),
    /// Stop a cluster or a ledger that `quorate up` or `quorate ledger up` started
    #[command(alias = "stop")]
    Down {
        /// The directory of the cluster [default: .quorate, here or in a parent directory]
        #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// Run one machine of a cluster: the same command on each
    Serve(Serve),
    /// Run the server, the registry of a cluster
    Server(Server),
    /// Run one node
    Node(Node),
    /// Keep a copy of the data near its readers, without a vote
    ///
    /// An observer follows a cluster, and only dials out. Clients use its address like that of a machine. It answers
    /// weak reads and watches itself, and passes on writes. If it is cut off, it goes on answering weak reads.
    #[command(
        after_help = "Examples:\n  quorate observe 10.0.0.1,10.0.0.2 --tls certs/office --listen 0.0.0.0\n  quorate read --server 127.0.0.1:4770 --max-age 2s KEY"
    )]
    Observe(Observe),
    #[command(flatten)]
    Data(Box<Data>),
    /// Publish each line of standard input exactly once and in order; lines wait on the disk while offline
    Spool(Spool),
    /// Keep the history of some keys in a database
    #[command(subcommand)]
    Sink(SinkCommand),
    /// Check that a backup is complete and undamaged
    Verify {
        /// The backup; `-` is standard input
        file: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Do nothing for a while
    Sleep {
        /// How long, such as 500ms or 2s. A bare number is milliseconds
        #[arg(value_name = "TIME", value_parser = parse_sleep)]
        ms: u64,
    },
    /// Read commands from the terminal, or lines from a pipe
    Shell(Shell),
    /// Run a script: a file, `-` for standard input, or steps such as R,k W,k,v D,k T,500
    Run(Run),
    /// Show all servers and nodes. Exits with 5 if the cluster does not serve, and with 7 if the store is full, or a
    /// machine is missing and no other may be lost
    Status(Status),
    /// Show or change the settings of the cluster
    Settings(Settings),
    /// Add, remove, replace and drain machines
    Machine {
        #[command(subcommand)]
        command: MachineCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Spread the keys over several clusters: add shards, and move keys between them
    #[command(after_help = shard::EXAMPLES)]
    Shard {
        #[command(subcommand)]
        command: ShardCommand,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// A store on machines that may lie: run it, manage its writers, check receipts, audit it
    #[command(subcommand, after_help = ledger::EXAMPLES)]
    Ledger(LedgerCommand),
    /// Finish an upgrade, once every machine runs the new release
    Upgrade {
        #[command(subcommand)]
        command: UpgradeCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Make a new registry from the nodes, after most servers lost their disks
    Rebuild(Rebuild),
    /// Continue with the data of one node, after the majority is gone for good
    AbandonData {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Check for common problems, and suggest remedies. Exits with 5 if the cluster does not serve, and with 7 if
    /// something else needs attention
    Doctor(OperatorArgs),
    /// Save connections under a name, and choose the one that commands use
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print the manual page
    Manual,
    /// Make and revoke certificates for machines and users
    #[command(subcommand)]
    Certs(Certs),
    /// Turn access control on or off
    Auth {
        #[command(subcommand)]
        command: AuthCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage users and their roles
    User {
        #[command(subcommand)]
        command: UserCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage which keys users may read and write
    Role {
        #[command(subcommand)]
        command: RoleCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage the devices that connect by MQTT, and see which are online
    Device {
        #[command(subcommand)]
        command: DeviceCommand,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Measure the throughput and latency of a cluster
    Bench(Bench),
    /// Show traces: as a timeline, as a web page, or in words
    #[command(subcommand)]
    Trace(TraceCommand),
    /// Print a completion script for a shell
    Completions {
        /// Which shell
        shell: clap_complete::Shell,
    },
    /// Become a command that is killed when its parent dies: `lock`, `elect` and `register` start theirs with this
    #[command(hide = true)]
    RunHeld {
        /// The process id of the parent
        parent: u32,
        /// The command with its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
}

/// Which cluster to connect to.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ClusterArgs {
    /// Addresses of the servers; those of nodes and observers also work for reads, writes and `status`
    /// [default: the cluster of `quorate up` in .quorate, here or in a parent directory, which must run; else the
    /// current context; else 127.0.0.1:4747]
    #[arg(long, env = "QUORATE_SERVER", value_name = "ADDR[,ADDR]", value_delimiter = ',')]
    #[arg(global = true)]
    pub(crate) server: Vec<String>,
    #[command(flatten)]
    pub(crate) secure: TlsArgs,
}

/// Arguments of every command that connects to a cluster.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct ConnectArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Log in as this user. The password is taken from QUORATE_PASSWORD, or asked for
    #[arg(long, env = "QUORATE_USER", value_name = "NAME", global = true)]
    pub(crate) user: Option<String>,
    /// Use this saved connection: see `quorate context`
    #[arg(long, env = "QUORATE_CONTEXT", value_name = "NAME", global = true)]
    pub(crate) context: Option<String>,
    #[command(flatten)]
    pub(crate) ledger: LedgerArgs,
    #[command(flatten)]
    pub(crate) tracing: Tracing,
}

/// Tracing of this process.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Tracing {
    /// Record a trace in this directory, for `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR", global = true)]
    pub(crate) trace: Option<PathBuf>,
    /// Name of the process in the trace [default: its role, with its address or a number]
    #[arg(long, env = "QUORATE_TRACE_NAME", value_name = "NAME", global = true)]
    pub(crate) trace_name: Option<String>,
}

/// Options of each request, and how to print the answer.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct RequestArgs {
    /// How long to try, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    /// How to print
    #[arg(short, long, env = "QUORATE_OUTPUT", value_name = "FORMAT", default_value = "text")]
    pub(crate) output: Format,
    /// The same as `-o json`
    #[arg(long, env = "QUORATE_JSON", value_parser = FalseyValueParser::new())]
    pub(crate) json: bool,
    /// Show which node answered, at which revision, and which nodes agreed to a read
    #[arg(short, long, env = "QUORATE_VERBOSE", value_parser = FalseyValueParser::new())]
    pub(crate) verbose: bool,
}

impl RequestArgs {
    pub(crate) fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Consistency {
    /// The consistency of reads: `majority` and `nearby` are linearizable, the latter answered by any
    /// node; `weak` may be stale
    #[arg(long, env = "QUORATE_LEVEL", default_value = "majority")]
    #[arg(default_value_if("max_age", ArgPredicate::IsPresent, "weak"))]
    #[arg(value_parser = level_parser())]
    pub(crate) level: Level,
    /// Read weakly, but exit with 5 if the answer may be older than this, such as 2s. With another --level, no
    /// answer is old
    #[arg(long, env = "QUORATE_MAX_AGE", value_name = "TIME", value_parser = parse_duration)]
    pub(crate) max_age: Option<Duration>,
}

fn level_parser() -> impl TypedValueParser<Value = Level> {
    let names = [PossibleValue::new("majority").alias("strong"), "nearby".into(), "weak".into()];
    PossibleValuesParser::new(names).map(|name| match name.as_str() {
        "nearby" => Level::Nearby,
        "weak" => Level::Weak,
        _ => Level::Majority,
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Text,
    Json,
}

/// How to print, for the commands without [`RequestArgs`].
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct OutputArgs {
    /// How to print
    #[arg(short, long, env = "QUORATE_OUTPUT", value_name = "FORMAT", default_value = "text")]
    #[arg(global = true)]
    output: Format,
    /// The same as `-o json`
    #[arg(long, env = "QUORATE_JSON", value_parser = FalseyValueParser::new(), global = true)]
    json: bool,
}

impl OutputArgs {
    pub(crate) fn format(self) -> Format {
        if self.json { Format::Json } else { self.output }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Shell {
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    /// A file of shell lines, `-` for standard input, or the steps themselves
    #[arg(required = true, value_name = "FILE | STEP")]
    pub(crate) script: Vec<String>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Also show the details: servers, epoch, memory, access control, and each node's position in the log
    #[arg(short, long, env = "QUORATE_VERBOSE", value_parser = FalseyValueParser::new())]
    pub(crate) verbose: bool,
    /// Show it again every second until interrupted
    #[arg(short, long, env = "QUORATE_WATCH", value_parser = FalseyValueParser::new())]
    pub(crate) watch: bool,
    /// How long to wait for processes that do not answer, such as 500ms or 2s
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "1s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Settings {
    #[command(subcommand)]
    pub(crate) command: Option<SettingsCommand>,
    /// How long to try, such as 500ms, 10s or 1m
    #[arg(
        long,
        env = "QUORATE_TIMEOUT",
        value_name = "TIME",
        default_value = "10s",
        global = true
    )]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Print the value of one setting
    Get {
        /// Its name, as `quorate settings` prints it
        name: String,
    },
    /// Change one setting while the cluster runs
    Set {
        /// Its name, as `quorate settings` prints it
        name: String,
        /// Its new value
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_precedence_over_arg = true)]
pub(crate) struct Up {
    #[command(subcommand)]
    pub(crate) control: Option<Control>,
    #[command(flatten)]
    pub(crate) start: Start,
}

#[derive(Debug, Args)]
pub(crate) struct Start {
    /// How many nodes [default: as many as there were, else 3]
    #[arg(long, env = "QUORATE_NODES", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub(crate) nodes: Option<u32>,
    /// How many observers: copies of the data without a vote [default: as many as there were]
    #[arg(long, env = "QUORATE_OBSERVERS", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(0..=i64::from(NODES_MAX)))]
    pub(crate) observers: Option<u32>,
    /// How many shards, each a cluster of its own. The first has all keys until `quorate shard move` or `balance`
    /// spreads them [default: as many as there were, else 1]
    #[arg(long, env = "QUORATE_SHARDS", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub(crate) shards: Option<u32>,
    /// Keep the data in a temporary directory, and remove it when the cluster stops
    #[arg(long, env = "QUORATE_TEMPORARY", value_parser = FalseyValueParser::new())]
    pub(crate) temporary: bool,
    /// Let a new cluster accept only letters and digits, in keys and in values
    #[arg(long, env = "QUORATE_ALPHANUMERIC", value_parser = FalseyValueParser::new())]
    pub(crate) alphanumeric: bool,
    #[command(flatten)]
    pub(crate) launch: Launch,
}

/// What `up` and `ledger up` share.
#[derive(Debug, Args)]
pub(crate) struct Launch {
    /// The directory for the data and the logs of all machines
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value = DATA_DEFAULT)]
    pub(crate) data: PathBuf,
    /// Return once the machines serve; `quorate down` stops them
    #[arg(long, env = "QUORATE_DETACH", value_parser = FalseyValueParser::new())]
    pub(crate) detach: bool,
    /// What the processes log, to files in the data directory
    #[arg(long, env = "QUORATE_LOG", value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// Record traces of all processes in this directory, for `quorate trace`
    #[arg(long, env = "QUORATE_TRACE", value_name = "DIR")]
    pub(crate) trace: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
}

/// The most nodes `quorate up` starts, and the most observers and shards.
pub(crate) const NODES_MAX: u32 = 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Control {
    /// Start the machines and observers that are down, or restart one machine. They then run until `quorate down`, even if a
    /// `quorate up` in the foreground is killed
    Restart {
        /// The machine's name or number, such as n2 or 2. It is killed first if it runs [default: all that are down]
        #[arg(value_name = "MACHINE", value_parser = parse_node)]
        node: Option<NodeId>,
        #[command(flatten)]
        cluster: LocalCluster,
    },
    /// Kill a machine, as with kill -9
    Kill {
        /// `coordinator`, or the machine's name or number, such as n2 or 2
        #[arg(value_name = "MACHINE")]
        victim: Victim,
        #[command(flatten)]
        cluster: LocalCluster,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LocalCluster {
    /// The directory of the cluster [default: .quorate, here or in a parent directory]
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// The shard of the machine [default: 1]
    #[arg(long, value_name = "N", value_parser = shard::parse_id)]
    pub(crate) shard: Option<quorate_client::ShardId>,
}

/// Parses a node id: `2` or `n2`.
pub(crate) fn parse_node(text: &str) -> Result<NodeId, String> {
    text.parse().map_err(|_| "write the number of a node, such as 2".to_owned())
}

/// Parses a whole number. Unlike that of `str::parse`, the error says what is expected.
fn parse_number<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "write a whole number".to_owned())
}

fn parse_revision(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "write a revision, such as 17".to_owned())
}

/// Parses the time of `sleep`, in milliseconds.
pub(crate) fn parse_sleep(text: &str) -> Result<u64, String> {
    match text.parse().ok().or_else(|| units::parse(text, TIMES)) {
        None => Err("write a time such as 500ms or 2s".to_owned()),
        Some(ms) if ms > SLEEP_MS_MAX => Err("at most 1d".to_owned()),
        Some(ms) => Ok(ms),
    }
}

/// Parses a timeout: as [`parse_duration`], but at most an hour.
pub(crate) fn parse_timeout(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Ok(time) if time > quorate_client::TIMEOUT_MAX => Err("at most 60m".to_owned()),
        outcome => outcome,
    }
}

/// As [`parse_wait`], but not zero.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    match parse_wait(text)? {
        Duration::ZERO => Err("zero is too short".to_owned()),
        time => Ok(time),
    }
}

/// Parses a duration such as `500ms` or `2h`. A bare number is seconds, as for `timeout` in a Unix shell.
fn parse_wait(text: &str) -> Result<Duration, String> {
    let unit = if text.bytes().all(|byte| byte.is_ascii_digit()) { "s" } else { "" };
    let ms = units::parse(&format!("{text}{unit}"), TIMES);
    match ms.map(Duration::from_millis) {
        None => Err("write a time such as 500ms, 10s, 5m, 1h30m or 90d".to_owned()),
        Some(time) if time > DURATION_MAX => Err("at most 3650d".to_owned()),
        Some(time) => Ok(time),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_option_has_an_environment_variable() {
        fn check(command: &clap::Command) {
            for flag in command.get_arguments() {
                let Some(long) = flag.get_long() else { continue };
                let never = matches!(long, "help" | "version" | "yes" | "force" | "rebuild");
                // They say what a command acts on: see `data`.
                let what = "at if-absent if-revision if-value ttl prefix all from to keys count \
                            limit reverse file after exec list value merge skip wait client days \
                            certificate read write key break resign of all-of from-etcd skip-refused \
                            etcd-cacert etcd-cert etcd-key etcd-user initial events cursor allow \
                            status position-key via checkpoint observer shard into replaces receipt lie \
                    name quota";
                let what = command.get_name() != "bench" && what.split(' ').any(|it| it == long);
                if flag.is_hide_set() || never || what {
                    continue;
                }
                let wanted = format!("QUORATE_{}", long.to_uppercase().replace('-', "_"));
                let found = flag.get_env().map(|name| name.to_string_lossy().into_owned());
                assert_eq!(found, Some(wanted), "--{long} of {}", command.get_name());
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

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

//! Command-line arguments. Variables named `typed` have one of these structs: the arguments as the user typed them.
//!
//! Options can also be set by environment variables; the flag wins. `--yes` cannot: a forgotten variable would
//! confirm every question. Neither can options that say what a command acts on: see `data`.

pub(crate) mod invocation;
mod help;
mod shared;
mod backup;
mod data;
mod at;
mod cluster;
mod access;
mod bench;
mod trace;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand, value_parser};
use quorate_cli_common::args::{
    ConnectArgs, Consistency, Launch, NODES_MAX, OperatorArgs, OutputArgs, RequestArgs, Victim,
    parse_node, parse_sleep, parse_timeout,
};
use quorate_cli_common::context::ContextCommand;
use quorate_mqtt::DeviceCommand;
use quorate_protocol::ids::NodeId;
use quorate_shards::commands::{self as shard, ShardCommand};
use quorate_sink::SinkCommand;
use quorate_spool::Spool;

pub(crate) use access::{
    AuthCommand, Certs, Issue, QuotaCommand, Renew, Revoke, RoleCommand, UserCommand, UserLogin,
    UserRole,
};
pub(crate) use at::At;
pub(crate) use backup::{Backup, FromEtcd, Restore};
pub(crate) use bench::{Bench, Workload};
pub(crate) use cluster::{
    MachineCommand, Node, NodeOptions, Observe, Ready, Rebuild, Serve, Server, UpgradeCommand,
};
pub(crate) use data::{
    Add, CursorCommand, Data, Delete, Elect, Expire, History, Keep, KeyArgs, LeaseTime, List, Lock,
    Ls, Publish, Read, Register, Txn, Undo, Watch, Write,
};
pub(crate) use help::with_shared_heading;
pub(crate) use shared::{Common, Holding};
pub(crate) use trace::TraceCommand;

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
    /// Check that one machine can serve requests, as /readyz does. Exits with 5 if it cannot
    Ready(Ready),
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
    /// A store on machines that may lie (experimental). Runs the separate program quorate-ledger
    #[command(disable_help_flag = true)]
    Ledger {
        /// The command and the options for quorate-ledger
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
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
    /// Limit how much may be stored under a prefix
    Quota {
        #[command(subcommand)]
        command: QuotaCommand,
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

#[derive(Debug, Args)]
pub(crate) struct Shell {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// A file of shell lines, `-` for standard input, or the steps themselves
    #[arg(required = true, value_name = "FILE | STEP")]
    pub(crate) script: Vec<String>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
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
}

#[derive(Debug, Args)]
pub(crate) struct Settings {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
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
    pub(crate) shard: Option<quorate_client::router::ShardId>,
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
                            status position-key via checkpoint observer shard into replaces name \
                            dry-run batches missing-only check check-interval also keep";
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
}

//! Command-line arguments. A variable named `typed` holds one of these structs: the arguments as the user typed them.
//!
//! Most options can also be set by an environment variable, and the flag takes precedence. `--yes` has no variable,
//! because a forgotten variable would confirm every prompt. Options that select the target of a command have none
//! either: see `data`.

pub(crate) mod invocation;
mod tips;
mod help;
mod shared;
mod backup;
mod data;
mod at;
mod cluster;
mod access;
mod bench;
mod trace;
#[cfg(test)]
mod reference;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Parser, Subcommand, value_parser};
use quorate_cli_io::args::{
    ConnectArgs, Consistency, Launch, NODES_MAX, OperatorArgs, OutputArgs, RequestArgs, Victim,
    parse_node, parse_sleep, parse_timeout,
};
use quorate_cli_io::context::ContextCommand;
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
pub(crate) use backup::{Backup, EtcdArgs, Export, Import};
pub(crate) use bench::{Bench, Workload};
pub(crate) use cluster::{
    Init, MachineCommand, Node, NodeOptions, Observe, Purge, Ready, Recover, Serve, Server,
    UpgradeCommand,
};
pub(crate) use data::{
    Add, CursorCommand, Data, Delete, Elect, Expire, History, Keep, KeyArgs, LeaseCommand,
    LeaseTime, List, Lock, Ls, Publish, Read, Register, Txn, Undo, Watch, Write,
};
pub(crate) use help::with_shared_heading;
pub(crate) use shared::{Common, Holding};
pub(crate) use tips::with_tip;
pub(crate) use trace::{Record, TraceCommand};

const EXIT_CODES: &str = "Exit codes: 0 success, 1 key not found, 2 usage error, 3 request refused, 4 \
    outcome unknown, 5 unavailable, 6 condition not met, 7 degraded (status: a machine is down or \
    not ready, or the store is full; doctor: a problem needs attention).";

/// A small, durable, linearizable key-value store for a handful of machines.
#[derive(Debug, Parser)]
#[command(name = "quorate", version, propagate_version = true, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a guided demo on a real four-node cluster, explained from its trace
    ///
    /// The demo shows the appointment of a coordinator, a write, a majority read, the repair of corrupted data, an
    /// election, the removal of a failed node and a delete. It then stops the cluster and saves a timeline of the run in
    /// a new temporary directory.
    Demo,
    /// Start a local development cluster, and open a shell
    Up(Up),
    /// Stop a local cluster or ledger that was started with `quorate up` or `quorate ledger up`
    #[command(alias = "stop")]
    Down {
        /// The directory of the local cluster [default: .quorate in the current directory or the nearest parent that
        /// has one]
        #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
        data: Option<PathBuf>,
    },
    /// Run one machine of a cluster: a server and a node in one process
    Serve(Serve),
    /// Run only a server, which keeps the registry: the cluster's membership and coordinator
    Server(Server),
    /// Run only a node, which stores the data
    Node(Node),
    /// Run an observer: a non-voting read replica close to its clients
    ///
    /// An observer replicates the cluster's data over outgoing connections only. Clients connect to it like to any
    /// machine. It serves stale reads and watches locally, and forwards writes to the cluster. If it loses its
    /// connection to the cluster, it continues to serve stale reads.
    #[command(
        after_help = "Examples:\n  quorate observe 10.0.0.1,10.0.0.2 --tls certs/office --listen 0.0.0.0\n  quorate read --server 127.0.0.1:4770 --max-age 2s KEY"
    )]
    Observe(Observe),
    /// Check that one machine is ready for requests, like the /readyz probe. Exits with 5 if it is not
    Ready(Ready),
    #[command(flatten)]
    Data(Box<Data>),
    /// Publish each line of standard input as an event, and keep it on disk until a sink has stored it
    Spool(Spool),
    /// Copy the changes of a key prefix into a database (change data capture)
    #[command(subcommand)]
    Sink(SinkCommand),
    /// Verify that a backup, an archive or the data of a node is complete and matches its checksums
    ///
    /// For an archive, lists the times that can be restored. Exits with 7 if it has a gap, and with 3 if it has damaged objects.
    /// Damage to the last write of a node's log looks like an interrupted write, and is not reported.
    Verify {
        /// A backup, `-` for one on standard input, an archive such as s3://BUCKET/PATH, a data directory, the ADDRESS of a
        /// machine or an observer, or ADDRESS/retired/NAME
        source: PathBuf,
        #[command(flatten)]
        key: quorate_archive::layer::KeyArgs,
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Pause for the given time
    Sleep {
        /// The time to pause, such as 500ms or 2s. A number without a unit is in milliseconds
        #[arg(value_name = "TIME", value_parser = parse_sleep)]
        ms: u64,
    },
    /// Open an interactive shell, or run commands from a pipe
    Shell(Shell),
    /// Run a script from a file or standard input, or short steps such as R,k W,k,v D,k T,500
    Run(Run),
    /// Show the health of the cluster and the state of each machine
    ///
    /// Exits with 5 if the cluster is unavailable. Exits with 7 if the cluster is degraded, for example if the store is
    /// full, or if a machine is down or not ready.
    Status(Status),
    /// Show past failovers, outages and changes of the members, and how long writes paused
    ///
    /// The cluster keeps its last 64 events, also across restarts. Each shard has its own.
    Events(Events),
    /// Show or change the cluster's configuration settings
    Settings(Settings),
    /// Manage cluster membership: add, remove, replace and drain machines
    Machine {
        #[command(subcommand)]
        command: MachineCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage sharding: add clusters as shards, and move key ranges between them
    #[command(after_help = shard::EXAMPLES)]
    Shard {
        #[command(subcommand)]
        command: ShardCommand,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Use a Byzantine fault tolerant ledger (experimental). Runs the separate program quorate-ledger
    #[command(disable_help_flag = true)]
    Ledger {
        /// The command and options to pass to quorate-ledger
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
    /// Finish a rolling upgrade, after every machine runs the new release
    Upgrade {
        #[command(subcommand)]
        command: UpgradeCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Found a new cluster on machines that are running with empty disks
    ///
    /// Run this once, by hand, after you have started all machines in --cluster. It waits 15 s for them, or --timeout. It refuses if it finds any sign of an earlier
    /// cluster, and can be run again after an interruption. With TLS, it needs the certificate of root or of a machine, and
    /// switches access control on.
    ///
    /// Never run it automatically. If a cluster loses all its disks, that would replace it with an empty one; use `quorate
    /// recover` then.
    #[command(
        after_help = "Examples:\n  quorate init 10.0.0.1 --tls quorate-certs/root\n  quorate init --server 10.0.0.1 10.0.0.2:4748 10.0.0.3:4748"
    )]
    Init(Init),
    /// Recover from any disaster: found a new cluster on these machines, from the best data that is left
    ///
    /// Use this when a majority of the disks is permanently lost, or to bring back a backup. First start the machines as
    /// usual, with their data or empty. The command shows what is kept and what is lost, and asks. It deletes nothing, and
    /// can be run again after an interruption. See docs/runbooks/recover.md.
    #[command(
        after_help = "Examples:\n  quorate recover 10.0.0.1 10.0.0.2 10.0.0.3\n  quorate recover --from all.jsonl"
    )]
    Recover(Recover),
    /// Erase old values from all disks, such as a secret that was stored by mistake
    ///
    /// Delete or overwrite the key first. This command then drops the history of all keys, and waits until every node
    /// has rewritten its files. It exits with 7 if a node has not done so. It does not reach backups.
    Purge(Purge),
    /// Diagnose common problems and suggest fixes
    ///
    /// Exits with 5 if the cluster is unavailable, and with 7 if another problem needs attention.
    Doctor(OperatorArgs),
    /// Save connection settings under a name, and switch between clusters
    #[command(subcommand)]
    Context(ContextCommand),
    /// Print the man page
    Manual,
    /// Issue, renew and revoke certificates for TLS and mutual TLS (mTLS)
    #[command(subcommand)]
    Certs(Certs),
    /// Enable or disable authentication and role-based access control (RBAC)
    Auth {
        #[command(subcommand)]
        command: AuthCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage users, their passwords and their roles
    User {
        #[command(subcommand)]
        command: UserCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage roles and their permissions on key prefixes (RBAC)
    Role {
        #[command(subcommand)]
        command: RoleCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage storage quotas for key prefixes
    Quota {
        #[command(subcommand)]
        command: QuotaCommand,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Manage MQTT devices, and show which are online
    Device {
        #[command(subcommand)]
        command: DeviceCommand,
        #[command(flatten)]
        output: OutputArgs,
        #[command(flatten)]
        operator: OperatorArgs,
    },
    /// Benchmark the throughput and latency of a cluster
    Bench(Bench),
    /// View recorded traces as a timeline, a web page or text
    #[command(subcommand)]
    Trace(TraceCommand),
    /// Print a shell completion script
    Completions {
        /// The shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Execute a command that is killed when its parent dies. Used internally by `lock`, `elect` and `register`
    #[command(hide = true)]
    RunHeld {
        /// The process ID of the parent
        parent: u32,
        /// The command to run, with its arguments
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Kill a command when standard input closes. Used internally by `lock`, `elect` and `register`
    #[command(hide = true)]
    RunGuard {
        /// The process ID of the command
        #[arg(value_parser = clap::value_parser!(i32).range(2..))]
        command: i32,
        /// Kill its whole process group
        #[arg(long, hide = true)]
        group: bool,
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
    /// A file with one shell command per line, `-` for standard input, or short steps: R,KEY reads, W,KEY,VALUE writes,
    /// D,KEY deletes, and T,MS pauses for MS milliseconds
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
    /// Also show the servers, the epoch, memory usage, access control, and each node's log position
    #[arg(short, long, env = "QUORATE_VERBOSE", value_parser = FalseyValueParser::new())]
    pub(crate) verbose: bool,
    /// Print the status every second until interrupted
    #[arg(short, long, env = "QUORATE_WATCH", value_parser = FalseyValueParser::new())]
    pub(crate) watch: bool,
    /// The timeout for each process to respond, such as 500ms or 2s. For a member of the cluster that closes
    /// connections, as a crowded one does, a timeout below 10s is extended tenfold, up to 10s
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "1s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct Events {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// The timeout for each process to respond, such as 500ms or 2s. For a member of the cluster that closes
    /// connections, as a crowded one does, a timeout below 10s is extended tenfold, up to 10s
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
    /// The timeout for the request, including retries, such as 500ms, 10s or 1m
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
        /// The name of the setting, as listed by `quorate settings`
        name: String,
    },
    /// Change one setting while the cluster is running
    Set {
        /// The name of the setting, as listed by `quorate settings`
        name: String,
        /// The new value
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
    /// The number of nodes [default: the same as in the previous run, or 3]
    #[arg(long, env = "QUORATE_NODES", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub(crate) nodes: Option<u32>,
    /// The number of observers, which are non-voting read replicas [default: the same as in the previous run]
    #[arg(long, env = "QUORATE_OBSERVERS", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(0..=i64::from(NODES_MAX)))]
    pub(crate) observers: Option<u32>,
    /// The number of shards, each of which is a separate cluster. The first shard owns all keys until you run `quorate
    /// shard move` [default: the same as in the previous run, or 1]
    #[arg(long, env = "QUORATE_SHARDS", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(NODES_MAX)))]
    pub(crate) shards: Option<u32>,
    /// Store the data in a temporary directory that is deleted when the cluster stops
    #[arg(long, env = "QUORATE_TEMPORARY", value_parser = FalseyValueParser::new())]
    pub(crate) temporary: bool,
    /// When creating a cluster, allow only letters and digits in keys and values. This rules out `add`
    #[arg(long, env = "QUORATE_ALPHANUMERIC", value_parser = FalseyValueParser::new())]
    pub(crate) alphanumeric: bool,
    #[command(flatten)]
    pub(crate) launch: Launch,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Control {
    /// Start the machines and observers that are down, or restart one machine
    ///
    /// Restarted processes run until `quorate down`, even if a `quorate up` in the foreground is killed.
    Restart {
        /// The name or number of the machine, such as n2 or 2. A running machine is killed first [default: all machines
        /// that are down]
        #[arg(value_name = "MACHINE", value_parser = parse_node)]
        node: Option<NodeId>,
        #[command(flatten)]
        cluster: LocalCluster,
    },
    /// Kill a machine with SIGKILL, to simulate a crash
    Kill {
        /// The name or number of the machine, such as n2 or 2, or `coordinator`
        #[arg(value_name = "MACHINE")]
        victim: Victim,
        #[command(flatten)]
        cluster: LocalCluster,
    },
}

#[derive(Debug, Args)]
pub(crate) struct LocalCluster {
    /// The directory of the local cluster [default: .quorate in the current directory or the nearest parent that has
    /// one]
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR")]
    pub(crate) data: Option<PathBuf>,
    /// The shard that the machine belongs to [default: 1]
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
                let never = matches!(long, "help" | "version" | "yes" | "force");
                // These options select the target of a command: see `data`.
                let what = "at if-absent if-revision if-value ttl prefix all from to keys count \
                            limit reverse file after exec list value merge skip wait client until \
                            certificate read write key break resign of all-of from-etcd skip-refused \
                            etcd-cacert etcd-cert etcd-key etcd-user initial events cursor allow \
                            status resend position-key via observer shard into replaces name \
                            dry-run batches missing-only check check-interval also keep \
                            connections sessions subscriptions quota purge prune off partial save drop-outdated \
                            delete-retired all-shards-lost to-etcd overwrite";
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

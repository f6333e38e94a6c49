//! Arguments of the commands on keys. The command line, the shell and scripts all use these definitions.
//!
//! Options that select the target of a command, such as `--prefix`, have no environment variable, because a forgotten
//! variable would affect every later command.

use std::time::Duration;

use clap::builder::{FalseyValueParser, NonEmptyStringValueParser};
use clap::{Args, Subcommand};
use quorate_client::LeaseId;
use quorate_client::router::command::CursorName;

use super::at::At;
use super::backup::{Backup, Export, Import};
use super::shared::{Common, Holding, Via};
use quorate_cli_io::args::{
    Consistency, parse_delete_prefix, parse_duration, parse_number, parse_revision, parse_wait,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Data {
    /// Print the value of a key (alias: get)
    #[command(alias = "get")]
    Read(Read),
    /// Set the value of a key, optionally with a TTL or as a compare-and-swap (aliases: put, set)
    #[command(aliases = ["put", "set"])]
    Write(Write),
    /// Delete a key, or all keys with a prefix (aliases: del, rm)
    #[command(aliases = ["del", "rm"])]
    Delete(Delete),
    /// List keys and their values in key order, by prefix or by range
    List(List),
    /// List one level of keys like a directory, with `/` as the separator
    Ls(Ls),
    /// Print the change history of a key or prefix: revision, time, user and change
    History(History),
    /// Revert a key or prefix to its state before the last change, or at an earlier time
    Undo(Undo),
    /// Run a transaction: check conditions, then read and change several keys atomically (alias: transaction)
    #[command(alias = "transaction")]
    Txn(Txn),
    /// Atomically increment or decrement a counter, and print the result (alias: incr)
    #[command(alias = "incr")]
    Add(Add),
    /// Set a time to live (TTL) on an existing key
    Expire(Expire),
    /// Print the remaining time to live (TTL) of a key
    Ttl(KeyArgs),
    /// Remove the TTL of a key, so that the key does not expire
    Keep(Keep),
    /// Watch a key or prefix, and print each change: revision, time, user and change
    Watch(Watch),
    /// Publish an event to `watch --events` subscribers, without changing any key (pub/sub)
    Publish(Publish),
    /// List or remove cursors, the saved positions of `watch --cursor`
    #[command(subcommand)]
    Cursor(CursorCommand),
    /// List or revoke your leases, which hold locks and service registrations
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Show your user name, and the prefixes and quotas that you have
    Whoami {
        #[command(flatten)]
        common: Common,
    },
    /// Run a command while holding a distributed lock
    Lock(Lock),
    /// Take part in a leader election, and run a command while this process is the leader
    Elect(Elect),
    /// Register a service for discovery: keep a key for as long as a command runs
    Register(Register),
    /// Write a consistent snapshot of all keys, users and settings to a file
    ///
    /// If the cluster has lost its quorum, add `--from ADDRESS` to back up the files of one machine.
    #[command(
        after_help = "Examples:\n  quorate backup all.jsonl\n  quorate backup all.jsonl --via 10.0.1.5:4770                     \
        from an observer\n  quorate backup all.jsonl --from /var/lib/quorate                \
        from a machine's files"
    )]
    Backup(Backup),
    /// Export keys as JSON lines or as a directory, or to a running etcd with `--to-etcd`. A directory omits keys with a TTL
    Export(Export),
    /// Import keys from a directory, an export or a backup, or from a running etcd with `--from-etcd`
    Import(Import),
}

impl Data {
    pub(crate) fn common(&mut self) -> &mut Common {
        match self {
            Self::Read(Read { common, .. })
            | Self::Write(Write { common, .. })
            | Self::Delete(Delete { common, .. })
            | Self::List(List { common, .. })
            | Self::Ls(Ls { common, .. })
            | Self::History(History { common, .. })
            | Self::Undo(Undo { common, .. })
            | Self::Expire(Expire { common, .. })
            | Self::Txn(Txn { common, .. })
            | Self::Add(Add { common, .. })
            | Self::Ttl(KeyArgs { common, .. })
            | Self::Keep(Keep { common, .. })
            | Self::Watch(Watch { common, .. })
            | Self::Publish(Publish { common, .. })
            | Self::Cursor(CursorCommand::List { common } | CursorCommand::Remove { common, .. })
            | Self::Lease(LeaseCommand::List { common } | LeaseCommand::Revoke { common, .. })
            | Self::Whoami { common }
            | Self::Lock(Lock { common, .. })
            | Self::Elect(Elect { common, .. })
            | Self::Register(Register { common, .. })
            | Self::Backup(Backup { common, .. })
            | Self::Export(Export { backup: Backup { common, .. }, .. })
            | Self::Import(Import { common, .. }) => common,
        }
    }

    pub(crate) fn consistency(&mut self) -> Option<&mut Consistency> {
        match self {
            Self::Read(Read { consistency, .. })
            | Self::List(List { consistency, .. })
            | Self::Ls(Ls { consistency, .. })
            | Self::History(History { consistency, .. })
            | Self::Watch(Watch { consistency, .. })
            | Self::Backup(Backup { consistency, .. })
            | Self::Export(Export { backup: Backup { consistency, .. }, .. }) => Some(consistency),
            _ => None,
        }
    }

    /// Returns the address given with `--via`, if any.
    pub(crate) fn via(&self) -> Option<&str> {
        match self {
            Self::Read(Read { via, .. })
            | Self::List(List { via, .. })
            | Self::Ls(Ls { via, .. })
            | Self::Backup(Backup { via, .. })
            | Self::Export(Export { backup: Backup { via, .. }, .. }) => via.via.as_deref(),
            _ => None,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Read {
    /// The key. To include a newline in bash, write `$'a\nb'`
    pub(crate) key: String,
    /// Read the data as of this revision, or as of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    /// Print the exact bytes of the value, without a trailing newline
    #[arg(long, env = "QUORATE_RAW", value_parser = FalseyValueParser::new())]
    #[arg(conflicts_with = "output")]
    pub(crate) raw: bool,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Write {
    /// The key. To include a newline in bash, write `$'a\nb'`
    pub(crate) key: String,
    /// The value. `-` reads it from standard input, and `@FILE` from a file. `@=TEXT` writes TEXT literally, so `@=-`
    /// writes a dash and `@=-v` writes -v. `@@x` writes the text `@x`
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with_all = ["if_revision", "if_value"])]
    pub(crate) if_absent: bool,
    /// Compare-and-swap: write only if the key was last changed at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) if_revision: Option<u64>,
    /// Compare-and-swap: write only if the key has this value. Accepts `-`, `@FILE` and `@=TEXT`, like the value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) if_value: Option<String>,
    /// The time to live (TTL): delete the key after this time, such as 30s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The key. To include a newline in bash, write `$'a\nb'`
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all"])]
    pub(crate) key: Option<String>,
    /// Delete all keys with this prefix
    #[arg(long, value_parser = parse_delete_prefix)]
    pub(crate) prefix: Option<String>,
    /// Delete all keys
    #[arg(long, conflicts_with = "prefix")]
    pub(crate) all: bool,
    /// Delete only if the key was last changed at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    pub(crate) if_revision: Option<u64>,
    /// Delete only if the key has this value. Accepts `-`, `@FILE` and `@=TEXT`, as in `write`
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    pub(crate) if_value: Option<String>,
    /// With --prefix or --all, print the keys that would be deleted, without deleting them
    #[arg(long, conflicts_with = "key")]
    pub(crate) dry_run: bool,
    /// With --prefix or --all, delete the keys in several requests and show the progress. The deletion is then not
    /// atomic. Users other than root can delete at most 20,000 keys in one request
    #[arg(long, conflicts_with = "key")]
    pub(crate) batches: bool,
    /// Do not ask for confirmation. By default, --prefix and --all ask when run in a terminal
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// List only the keys with this prefix
    #[arg(conflicts_with_all = ["from", "to", "prefix_flag"])]
    pub(crate) prefix: Option<String>,
    /// The prefix as an option, for consistency with other commands
    #[arg(long = "prefix", hide = true, value_name = "PREFIX", conflicts_with_all = ["from", "to"])]
    pub(crate) prefix_flag: Option<String>,
    /// List only the keys from this key on (inclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) from: Option<String>,
    /// List only the keys before this key (exclusive)
    #[arg(long, value_name = "KEY")]
    pub(crate) to: Option<String>,
    /// Print only the keys, without their values
    #[arg(long)]
    pub(crate) keys: bool,
    /// Print only the number of keys
    #[arg(long)]
    pub(crate) count: bool,
    /// List at most this many keys
    #[arg(long, value_name = "N", value_parser = parse_number::<u32>)]
    pub(crate) limit: Option<u32>,
    /// List the keys in reverse order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// Read the data as of this revision, or as of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// The directory to list, such as services/web [default: the top level]
    pub(crate) directory: Option<String>,
    /// Read the data as of this revision, or as of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) via: Via,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct History {
    /// The key. To include a newline in bash, write `$'a\nb'`
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// Show the changes to all keys with this prefix, as far back as the history is retained
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// Read an archive such as s3://BUCKET/PATH, which reaches further back than the cluster
    #[arg(long, value_name = "URL")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) archive: quorate_archive::layer::KeyArgs,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The command shows the changes that it will make and asks for confirmation. It \
        reverts all keys in one transaction, and only if none of them has changed in the meantime. An \
        undo is an ordinary change, so a second `undo` reverts the first."
)]
pub(crate) struct Undo {
    /// The key. To include a newline in bash, write `$'a\nb'`
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// Revert all keys with this prefix, except temporary keys such as locks and service registrations
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prefix: Option<String>,
    /// Revert to this revision, or to a time such as 14:30 or '10m ago' [default: just before the last change]
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) to: Option<At>,
    /// Show what would change, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Expire {
    /// The key. To include a newline in bash, write `$'a\nb'`
    pub(crate) key: String,
    /// The new time to live, such as 30s or 5m
    #[arg(value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The key. To include a newline in bash, write `$'a\nb'`
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Keep {
    /// The key. To include a newline in bash, write `$'a\nb'`
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each line is a condition or a command. Conditions come first, and are checked
against the values from before the transaction. Either all commands are applied
atomically, or none is applied:
  if lamp = on               or !=
  if money >= 10             compares integers; or >, <, <=
  if lamp revision = 12      or !=, <, >
  if lock absent             or exists
  write lamp off             or with --ttl 30s at the end
  add money -10              or with --ttl 30s, which applies if the key is new
  expire lamp 30s            or keep lamp
  delete lock                or delete --prefix locks/, or delete --all
  publish bell ring          publishes an event
  read lamp                  or list lamps/
  else                       the following lines run if a condition is false
  read money

  quorate txn 'if a >= 10' 'add a -10' 'add b 10'")]
pub(crate) struct Txn {
    /// The lines of the transaction, or `-` to read them from standard input
    #[arg(required_unless_present = "file", conflicts_with = "file", value_name = "LINE")]
    // If the user forgets the quotes, a word may be a negative number. Accept it here, so that our own error can
    // explain the quoting.
    #[arg(allow_negative_numbers = true)]
    pub(crate) lines: Vec<String>,
    /// Read the lines of the transaction from this file
    #[arg(long)]
    pub(crate) file: Option<String>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The key of the counter. A key that does not exist counts as 0
    pub(crate) key: String,
    /// The amount to add; a negative number subtracts
    #[arg(allow_negative_numbers = true, default_value = "1", value_parser = parse_number::<i64>)]
    pub(crate) number: i64,
    /// The time to live (TTL) if this command creates the key, such as 1m. An existing key keeps its current TTL
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// The key to watch
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// Watch all keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// Start with the first change after this revision [default: only new changes]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) after: Option<u64>,
    /// Exit after this many changes. All changes of the last transaction are printed, even if that exceeds the limit
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) limit: Option<u64>,
    /// First print the existing keys, as writes at the current revision. They do not count towards --limit. --exec runs
    /// once for this initial state, even if no key exists
    #[arg(long, conflicts_with = "after")]
    pub(crate) initial: bool,
    /// Run this command with `sh -c` for each revision, one run at a time. QUORATE_REVISION holds the revision, and
    /// QUORATE_CHANGES holds the path of a file with all its changes, in the output format of `watch`. QUORATE_KEY and
    /// QUORATE_CHANGE (write, delete or publish) describe the last change, whose value is on standard input. The watch
    /// continues if a run fails; when it reaches --limit, it exits with the status of the first failed run
    #[arg(long, value_name = "COMMAND")]
    pub(crate) exec: Option<String>,
    /// Also print events from `publish` and from MQTT clients. --exec then runs once for each event or change, and
    /// QUORATE_INDEX numbers the runs within a revision, starting at 0
    #[arg(long)]
    pub(crate) events: bool,
    /// Print nothing, and exit as soon as the key has this value, also if it has the value already
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["prefix", "after", "limit", "initial", "exec", "events", "cursor"])]
    pub(crate) until: Option<String>,
    /// With --until, give up after this time, and exit with 6 [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = parse_wait, requires = "until")]
    pub(crate) wait: Option<Duration>,
    /// Resume from the position saved in this named cursor; a new cursor starts at the current revision. If several
    /// watches use the same cursor, one is active and the others are on standby. With --exec, the cursor advances after
    /// each successful run, and a failed run is retried; with --limit, a failed run ends the watch instead
    #[arg(long, value_name = "NAME", conflicts_with_all = ["after", "initial"])]
    pub(crate) cursor: Option<CursorName>,
    /// With --cursor, the time until a standby watch takes over if this process is killed or disconnected
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    #[arg(requires = "cursor")]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Publish {
    /// The key to publish the event under. The key does not need to exist
    pub(crate) key: String,
    /// The value of the event. Accepts `-`, `@FILE` and `@=TEXT`, as in `write`
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CursorCommand {
    /// List all cursors, with their lag and the amount of history that each retains
    List {
        #[command(flatten)]
        common: Common,
    },
    /// Remove a cursor that has no active reader, so that it no longer retains history
    Remove {
        /// The name of the cursor
        name: CursorName,
        /// Remove the cursor even if it has unread changes, which its reader then never gets
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum LeaseCommand {
    /// List your leases with their TTL and their keys. An administrator sees those of all users
    List {
        #[command(flatten)]
        common: Common,
    },
    /// End a lease now, and delete its keys. A program that holds a lock with it may still be running
    Revoke {
        /// The id of the lease, as `lease list` prints it
        id: LeaseId,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Lock {
    /// The name of the lock. It is the same lock over HTTP and in Rust, and `locks/NAME` for etcdctl. Its keys start
    /// with locks/NAME/
    #[arg(required_unless_present = "list")]
    pub(crate) name: Option<String>,
    /// The command to run, with its arguments. If this process is killed, the command is killed too, and so is its
    /// process group, except at a terminal. QUORATE_TOKEN holds a fencing token that increases with each new holder.
    /// QUORATE_HOLDING is also set, so that changes made with `quorate` are refused once the lock is lost
    #[arg(last = true, required_unless_present_any = ["list", "break_lock"])]
    pub(crate) command: Vec<String>,
    /// Break the lock: ask the holder to stop its command, and wait until it has done so or its --ttl has passed. With
    /// --wait, release the lock by force after that time
    #[arg(long = "break", conflicts_with_all = ["command", "list"])]
    pub(crate) break_lock: bool,
    /// List the holder and the waiting clients of each lock, or only of the lock NAME
    #[arg(long, conflicts_with = "command")]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseTime,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct LeaseTime {
    /// The time to live (TTL) of the lease: how long other clients must wait if this process is killed or disconnected
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// The maximum time to wait for the lock or the leadership; 0 tries only once [default: wait indefinitely]
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Elect {
    /// The name of the election. An election is the lock with the same name, whose holder has a value
    #[arg(required_unless_present = "list")]
    pub(crate) name: Option<String>,
    /// The command to run, with its arguments. If this process is killed, the command is killed too, and so is its
    /// process group, except at a terminal. QUORATE_TOKEN holds a fencing token that increases with each new leader.
    /// QUORATE_HOLDING is also set, so that changes made with `quorate` are refused once the leadership is lost
    #[arg(last = true, required_unless_present_any = ["list", "resign"])]
    pub(crate) command: Vec<String>,
    /// Make the current leader resign: ask it to stop its command, and wait until it has done so or its --ttl has
    /// passed. With --wait, remove the leader by force after that time
    #[arg(long, conflicts_with_all = ["command", "list"])]
    pub(crate) resign: bool,
    /// List the leader and the waiting candidates of each election, or only of the election NAME
    #[arg(long, conflicts_with = "command")]
    pub(crate) list: bool,
    /// The value that identifies this candidate to other clients [default: the host name and process ID]
    #[arg(long, value_name = "TEXT")]
    pub(crate) value: Option<String>,
    #[command(flatten)]
    pub(crate) lease: LeaseTime,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Register {
    /// The key, such as services/web/host-a. Use a different key for each instance: if two instances share a key, the
    /// first one to exit may delete it
    pub(crate) key: String,
    /// The value, such as the address of the service. `-` reads it from standard input, and `@FILE` from a file
    pub(crate) value: String,
    /// The command to run, with its arguments. If this process is killed, the command is killed too, and so is its
    /// process group, except at a terminal
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
    /// The time to live (TTL): how long the key remains if this process is killed or disconnected
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// A health check command, run with `sh -c`. The key exists only while the check exits with status 0
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<String>,
    /// The interval between health checks. A check that runs longer than this is killed and counts as failed
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "3s")]
    #[arg(requires = "check")]
    pub(crate) check_interval: Duration,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

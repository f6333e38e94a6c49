//! The commands on keys: the same on the command line, in the shell and in scripts.
//!
//! Options that say *what* a command acts on, such as `--prefix`, cannot be set by environment variables: a
//! forgotten variable would change every later command.

use std::time::Duration;

use clap::builder::{FalseyValueParser, NonEmptyStringValueParser};
use clap::{Args, Subcommand};
use quorate_client::router::command::CursorName;

use super::at::At;
use super::backup::{Backup, Restore};
use super::shared::{Common, Holding, Via};
use quorate_cli_common::args::{
    Consistency, parse_delete_prefix, parse_duration, parse_number, parse_revision, parse_wait,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Data {
    /// Print the value of a key
    #[command(alias = "get")]
    Read(Read),
    /// Write a value
    #[command(aliases = ["put", "set"])]
    Write(Write),
    /// Delete a key, or all keys with a prefix
    #[command(aliases = ["del", "rm"])]
    Delete(Delete),
    /// List keys and their values, in key order
    List(List),
    /// Show one level of the tree of keys, with `/` as the separator
    Ls(Ls),
    /// Print the past changes of a key or a prefix: the revision, when, by whom, and what
    History(History),
    /// Put a key or a prefix back as it was before its last change, or at an earlier time
    Undo(Undo),
    /// Read and change several keys atomically, under conditions
    Txn(Txn),
    /// Add to a counter, and print the result
    #[command(alias = "incr")]
    Add(Add),
    /// Delete an existing key after some time
    Expire(Expire),
    /// Print the time until a key expires
    Ttl(KeyArgs),
    /// Stop a key from expiring
    Keep(Keep),
    /// Print changes as they happen: the revision, when, by whom, and what
    Watch(Watch),
    /// Publish an event: `watch --events` gets it, and no key changes
    Publish(Publish),
    /// List or remove the cursors of `watch --cursor`
    #[command(subcommand)]
    Cursor(CursorCommand),
    /// Run a command while holding a lock
    Lock(Lock),
    /// Run a command while being the leader
    Elect(Elect),
    /// Keep a key for as long as a command runs, such as the address of a service
    Register(Register),
    /// Write a snapshot of all keys, users and settings to a file.
    /// Without a majority, use `--level weak`
    #[command(
        after_help = "Examples:\n  quorate backup all.jsonl\n  quorate backup all.jsonl --via 10.0.1.5:4770                     \
        from an observer\n  quorate backup all.jsonl --checkpoint /var/lib/quorate-observer  \
        from its files"
    )]
    Backup(Backup),
    /// Write only the keys, as plain lines of JSON that you can edit and `import`. Keys that expire are left out
    Export(Backup),
    /// Load a `backup` into an empty cluster, or some of its keys into any cluster
    Restore(Restore),
    /// Load keys from an `export`, or from a running etcd with `--from-etcd`
    Import(Restore),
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
            | Self::Lock(Lock { common, .. })
            | Self::Elect(Elect { common, .. })
            | Self::Register(Register { common, .. })
            | Self::Backup(Backup { common, .. })
            | Self::Export(Backup { common, .. })
            | Self::Restore(Restore { common, .. })
            | Self::Import(Restore { common, .. }) => common,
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
            | Self::Export(Backup { consistency, .. }) => Some(consistency),
            _ => None,
        }
    }

    /// The address of `--via`.
    pub(crate) fn via(&self) -> Option<&str> {
        match self {
            Self::Read(Read { via, .. })
            | Self::List(List { via, .. })
            | Self::Ls(Ls { via, .. })
            | Self::Backup(Backup { via, .. })
            | Self::Export(Backup { via, .. }) => via.via.as_deref(),
            _ => None,
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Read {
    /// The key. In bash, `$'a\nb'` is one with a newline
    pub(crate) key: String,
    /// As of this revision, or of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) at: Option<At>,
    /// Print the exact bytes of the value, without a final newline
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

/// In 1.0, changes accepted `--level` for a ledger, and a cluster ignored it. Scripts may still pass it.
#[derive(Debug, Default, Args)]
pub(crate) struct IgnoredLevel {
    #[arg(long = "level", hide = true, value_parser = quorate_cli_common::args::level_parser())]
    _level: Option<quorate_client::router::Level>,
}

#[derive(Debug, Args)]
pub(crate) struct Write {
    /// The key. In bash, `$'a\nb'` is one with a newline
    pub(crate) key: String,
    /// The value. `-` reads standard input, `@FILE` a file. `@@x` is the text `@x`; `@=TEXT` is TEXT,
    /// whatever it begins with: `@=-` is a dash, `@=-v` is -v
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    /// Only if there is no such key
    #[arg(long, conflicts_with_all = ["if_revision", "if_value"])]
    pub(crate) if_absent: bool,
    /// Only if the key was last changed at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) if_revision: Option<u64>,
    /// Only if the key has this value; `-`, `@FILE` and `@=TEXT` work here too
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub(crate) if_value: Option<String>,
    /// Delete the key after this time, such as 30s or 5m
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) _level: IgnoredLevel,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The key. In bash, `$'a\nb'` is one with a newline
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all"])]
    pub(crate) key: Option<String>,
    /// All keys with this prefix
    #[arg(long, value_parser = parse_delete_prefix)]
    pub(crate) prefix: Option<String>,
    /// All keys
    #[arg(long, conflicts_with = "prefix")]
    pub(crate) all: bool,
    /// Only if the key was last changed at this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    pub(crate) if_revision: Option<u64>,
    /// Only if the key has this value; `-`, `@FILE` and `@=TEXT` work as in `write`
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    #[arg(conflicts_with_all = ["prefix", "all"])]
    pub(crate) if_value: Option<String>,
    /// With --prefix or --all: only print the keys that would be deleted
    #[arg(long, conflicts_with = "key")]
    pub(crate) dry_run: bool,
    /// With --prefix or --all: delete in many requests, and show the progress. This is not atomic. Only root may delete more
    /// than 20,000 keys in one request
    #[arg(long, conflicts_with = "key")]
    pub(crate) batches: bool,
    /// Do not ask. At a terminal, --prefix and --all ask first
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) _level: IgnoredLevel,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct List {
    /// Only keys with this prefix
    #[arg(conflicts_with_all = ["from", "to", "prefix_flag"])]
    pub(crate) prefix: Option<String>,
    /// The prefix as a flag, as in other commands
    #[arg(long = "prefix", hide = true, value_name = "PREFIX", conflicts_with_all = ["from", "to"])]
    pub(crate) prefix_flag: Option<String>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    pub(crate) from: Option<String>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY")]
    pub(crate) to: Option<String>,
    /// Only the keys, without values
    #[arg(long)]
    pub(crate) keys: bool,
    /// Only print how many there are
    #[arg(long)]
    pub(crate) count: bool,
    /// At most this many
    #[arg(long, value_name = "N", value_parser = parse_number::<u32>)]
    pub(crate) limit: Option<u32>,
    /// In reverse order
    #[arg(long)]
    pub(crate) reverse: bool,
    /// As of this revision, or of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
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
    /// The directory, such as services/web [default: the top level]
    pub(crate) directory: Option<String>,
    /// As of this revision, or of a time such as 14:30, '10m ago' or 2030-01-31T14:30:00Z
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
    /// The key. In bash, `$'a\nb'` is one with a newline
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// All keys with this prefix, as far back as the history is kept
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Shows what will change, and asks. All keys change together, and only if none of them has changed
meanwhile. An undo is a change like any other, so a second `undo` takes it back.")]
pub(crate) struct Undo {
    /// The key. In bash, `$'a\nb'` is one with a newline
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// All keys with this prefix, except temporary ones such as locks and registered services
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) prefix: Option<String>,
    /// Go back to this revision, or to a time such as 14:30 or '10m ago' [default: before the last change]
    #[arg(long, value_name = "REVISION | TIME")]
    pub(crate) to: Option<At>,
    /// Only show what would change
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Expire {
    /// The key. In bash, `$'a\nb'` is one with a newline
    pub(crate) key: String,
    /// Its new time to live, such as 30s or 5m
    #[arg(value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Duration,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The key. In bash, `$'a\nb'` is one with a newline
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Keep {
    /// The key. In bash, `$'a\nb'` is one with a newline
    pub(crate) key: String,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Each line is a condition or a command. Conditions come first: they are checked
against the values before the transaction. All commands are applied atomically,
or none:
  if lamp = on               or !=
  if money >= 10             a whole number; or >, <, <=
  if lamp revision = 12      or !=, <, >
  if lock absent             or exists
  write lamp off             or with --ttl 30s at the end
  add money -10              or with --ttl 30s, which applies if the key is new
  delete lock                or delete --prefix locks/, or delete --all
  publish bell ring          an event
  read lamp                  or list lamps/
  else                       what follows runs if a condition does not hold
  read money

  quorate txn 'if a >= 10' 'add a -10' 'add b 10'")]
pub(crate) struct Txn {
    /// The lines, or `-` to take them from standard input
    #[arg(required_unless_present = "file", conflicts_with = "file", value_name = "LINE")]
    // Without quotes, a line may end in a number. The error then says what to do.
    #[arg(allow_negative_numbers = true)]
    pub(crate) lines: Vec<String>,
    /// A file with the lines
    #[arg(long)]
    pub(crate) file: Option<String>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) _level: IgnoredLevel,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The key; a missing key counts as 0
    pub(crate) key: String,
    /// How much to add; may be negative
    #[arg(allow_negative_numbers = true, default_value = "1", value_parser = parse_number::<i64>)]
    pub(crate) number: i64,
    /// If this creates the key, delete it after this time, such as 1m. An existing key keeps its expiry
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(crate) ttl: Option<Duration>,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) _level: IgnoredLevel,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// The key
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    pub(crate) key: Option<String>,
    /// All keys with this prefix
    #[arg(long)]
    pub(crate) prefix: Option<String>,
    /// Only changes after this revision [default: from now on]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub(crate) after: Option<u64>,
    /// Exit after this many changes. All changes of a transaction are shown, even if they exceed it
    #[arg(long, value_name = "N", value_parser = parse_number::<u64>)]
    pub(crate) limit: Option<u64>,
    /// Begin with the present state, as writes at the current revision. They do not count for --limit. --exec runs
    /// once for them, even if there are no keys
    #[arg(long, conflicts_with = "after")]
    pub(crate) initial: bool,
    /// Run this with `sh -c` once for each revision, one after the other. QUORATE_REVISION is the revision, and
    /// QUORATE_CHANGES names a file with all its changes, as `watch` prints them. QUORATE_KEY and QUORATE_CHANGE (write,
    /// delete or publish) describe the last of them, and standard input is its value. If a run fails, the watch goes on;
    /// at --limit it exits with the status of the first that failed
    #[arg(long, value_name = "COMMAND")]
    pub(crate) exec: Option<String>,
    /// Also show events, from `publish` or from MQTT. --exec then runs once for each event or change, and
    /// QUORATE_INDEX counts the runs of one revision, from 0
    #[arg(long)]
    pub(crate) events: bool,
    /// Go on where the last watch with this cursor stopped; a new cursor begins now. Of several watches with one
    /// cursor, one runs and the others stand by. With --exec, the cursor moves after each success, and a run that fails
    /// is repeated; with --limit, the watch exits instead
    #[arg(long, value_name = "NAME", conflicts_with_all = ["after", "initial"])]
    pub(crate) cursor: Option<CursorName>,
    /// With --cursor: how long others stand by if this process is killed or cut off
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
    /// The key whose watchers get the event. It need not exist
    pub(crate) key: String,
    /// The value; `-`, `@FILE` and `@=TEXT` work as in `write`
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: String,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) _level: IgnoredLevel,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CursorCommand {
    /// Show each cursor, how far it is behind, and how much history it holds
    List {
        #[command(flatten)]
        common: Common,
    },
    /// Remove a cursor that has no reader, so that it no longer holds history
    Remove {
        /// The name of the cursor
        name: CursorName,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Lock {
    /// The name of the lock. Its key is locks/NAME, so `etcdctl lock NAME` is a different lock
    #[arg(required_unless_present_any = ["list", "key"])]
    pub(crate) name: Option<String>,
    /// The full key of the lock, instead of a name. `--key deploy` is the lock of `etcdctl lock deploy`
    #[arg(long, conflicts_with = "name", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) key: Option<String>,
    /// The command with its arguments. If this process is killed, so is the command, but not what it has started.
    /// The command gets QUORATE_TOKEN, a fencing token that rises with every holder. It also gets QUORATE_HOLDING:
    /// `quorate` then refuses its changes once the lock is lost
    #[arg(last = true, required_unless_present_any = ["list", "break_lock"])]
    pub(crate) command: Vec<String>,
    /// Take the lock from its holder: ask it to end its command, and wait until it has, or until its --ttl is over.
    /// With --wait, take it by force after that time
    #[arg(long = "break", conflicts_with_all = ["command", "list"])]
    pub(crate) break_lock: bool,
    /// Show the holder of each lock, or only of NAME, and the queue behind it
    #[arg(long, conflicts_with = "command")]
    pub(crate) list: bool,
    #[command(flatten)]
    pub(crate) lease: LeaseTime,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct LeaseTime {
    /// How long others wait if this process is killed or cut off
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Give up if others still have it after this time; 0 tries once [default: wait for ever]
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    pub(crate) wait: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Elect {
    /// The name of the election
    #[arg(required_unless_present = "list")]
    pub(crate) name: Option<String>,
    /// The command with its arguments. If this process is killed, so is the command, but not what it has started.
    /// The command gets QUORATE_TOKEN, a fencing token that rises with every leader. It also gets QUORATE_HOLDING:
    /// `quorate` then refuses its changes once the leadership is lost
    #[arg(last = true, required_unless_present_any = ["list", "resign"])]
    pub(crate) command: Vec<String>,
    /// Make the leader resign: ask it to end its command, and wait until it has, or until its --ttl is over. With
    /// --wait, depose it by force after that time
    #[arg(long, conflicts_with_all = ["command", "list"])]
    pub(crate) resign: bool,
    /// Show the leader of each election, or only of NAME, and the queue behind it
    #[arg(long, conflicts_with = "command")]
    pub(crate) list: bool,
    /// What others see of this candidate [default: its host and process id]
    #[arg(long, value_name = "TEXT")]
    pub(crate) value: Option<String>,
    #[command(flatten)]
    pub(crate) lease: LeaseTime,
    #[command(flatten)]
    pub(crate) common: Common,
}

#[derive(Debug, Args)]
pub(crate) struct Register {
    /// The key, such as services/web/host-a. Give each instance its own: of two that share one, the first to end
    /// may delete it for both
    pub(crate) key: String,
    /// The value, such as an address. `-` reads standard input, `@FILE` a file
    pub(crate) value: String,
    /// The command with its arguments. If this process is killed, so is the command, but not what it has started
    #[arg(last = true, required = true)]
    pub(crate) command: Vec<String>,
    /// How long the key stays if this process is killed or cut off
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// A health check, run with `sh -c`. The key exists only while the check exits with 0
    #[arg(long, value_name = "COMMAND")]
    pub(crate) check: Option<String>,
    /// How often to run the check. A run that takes longer is killed, and has failed
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "3s")]
    #[arg(requires = "check")]
    pub(crate) check_interval: Duration,
    #[command(flatten)]
    pub(crate) holding: Holding,
    #[command(flatten)]
    pub(crate) common: Common,
}

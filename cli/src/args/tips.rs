//! Adds tips to the errors of common mistakes, such as a command of etcdctl, redis-cli or consul.
//!
//! clap suggests any name with a similar spelling. People run suggestions without much thought, so this module removes
//! those that delete data or stop processes.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The commands and options that are never suggested for a typo.
const NEVER_SUGGESTED: &str = "delete del rm expire undo import down stop kill restart remove \
    replace drain revoke deny disable finish recover run-held run-guard --all --all-of --yes \
    --force --merge --break --resign --clean --delete-retired --insecure";

/// Commands of other tools, each with the way to do the same in Quorate.
const COMMAND_TIPS: &[(&str, &str)] = &[
    (
        "top ps info stats health ping monitor endpoint",
        "to see the state of the cluster, run `quorate status`, or `quorate status --watch`",
    ),
    (
        "member members operator cluster nodes",
        "`quorate status` lists the machines, and `quorate machine` changes the membership",
    ),
    ("alarm check", "to check the cluster for problems, run `quorate doctor`"),
    ("start", "to start a local cluster, run `quorate up`"),
    ("agent", "to run one machine of a cluster, use `quorate serve`"),
    ("version", "to print the version, run `quorate --version`"),
    ("config", "to show or change the cluster's settings, use `quorate settings`"),
    ("kv", "there is no `kv` command; use `quorate get KEY` or `quorate put KEY VALUE`"),
    ("keys scan range", "to list keys, use `list PREFIX`; add --keys to omit the values"),
    ("dbsize count", "to count keys, use `list --count`"),
    ("cat exists", "to read a key, use `read KEY`; it exits with 1 if the key does not exist"),
    ("mget mset multi exec", "to read or write several keys atomically, use `txn`"),
    (
        "setnx cas",
        "for compare-and-swap, use `write` with --if-absent, --if-revision or --if-value",
    ),
    ("setex lease", "to give a key a time to live, use `write KEY VALUE --ttl 30s`"),
    ("persist", "to remove the time to live of a key, use `keep KEY`"),
    ("decr incrby decrby", "to change a counter, use `add KEY N`; N may be negative"),
    ("subscribe psubscribe", "to receive events, use `watch KEY --events`"),
    (
        "restore",
        "to found a cluster from a backup, use `quorate recover --from FILE`; to load the keys of a backup \
         into a running cluster, use `quorate import FILE`",
    ),
    (
        "sync",
        "to make a prefix equal to a directory, use `quorate import DIR --prefix PREFIX --prune`",
    ),
    ("wait", "to wait for a value, use `watch KEY --until VALUE`"),
    ("snapshot save bgsave dump", "to save a snapshot, use `backup FILE`"),
    (
        "compact compaction defrag",
        "the history is compacted automatically; see history_keep and history_bytes in `quorate settings`",
    ),
    ("acl", "to manage access control, use `quorate user`, `quorate role` and `quorate auth`"),
];

/// Returns the error with a helpful tip, if there is one, and without harmful or misleading suggestions.
pub(crate) fn with_tip(mut error: clap::Error) -> clap::Error {
    let tip = tip_for(&error);
    for kind in [ContextKind::SuggestedSubcommand, ContextKind::SuggestedArg] {
        let mut names = match error.remove(kind) {
            Some(ContextValue::String(name)) => vec![name],
            Some(ContextValue::Strings(names)) => names,
            _ => Vec::new(),
        };
        let is_harmful = |name: &String| is_among(name, NEVER_SUGGESTED);
        if kind == ContextKind::SuggestedArg && names.iter().any(is_harmful) {
            // clap has also put the suggested option into the usage line.
            error.remove(ContextKind::Usage);
        }
        names.retain(|name| !is_harmful(name));
        if tip.is_none() && !names.is_empty() {
            error.insert(kind, ContextValue::Strings(names));
        }
    }
    // Remove clap's suggestion to write `-- --option`. That would treat the option as a key, which is almost never what
    // the user wants.
    let is_long_option = context(&error, ContextKind::InvalidArg).starts_with("--");
    if is_long_option && context(&error, ContextKind::Suggested).contains("as a value") {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = tip {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

fn tip_for(error: &clap::Error) -> Option<&'static str> {
    // The usage is like "Usage: quorate read [OPTIONS] <KEY>". In the shell, it lacks the name of the program.
    let usage = context(error, ContextKind::Usage);
    let mut words = usage.split_whitespace().skip(1).skip_while(|word| word.starts_with("quorate"));
    let command = words.next().filter(|word| word.starts_with(char::is_alphabetic)).unwrap_or("");
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            command_tip(command, &context(error, ContextKind::InvalidSubcommand).to_lowercase())
        }
        ErrorKind::UnknownArgument => {
            argument_tip(command, &context(error, ContextKind::InvalidArg))
        }
        // In `write k -v`, clap takes -v for a flag.
        ErrorKind::MissingRequiredArgument if error.to_string().contains("<KEY> <VALUE>\n") => {
            Some(
                "to read the value from standard input, pass -; for a value that starts with a dash, put @= before it: @=-v",
            )
        }
        ErrorKind::MissingRequiredArgument if is_among(command, "watch history delete") => {
            Some("specify a key, or use --prefix app/ for all keys with a prefix")
        }
        _ => None,
    }
}

/// Returns the tip for the unknown subcommand `typed` of `parent`, which is empty at the top level.
fn command_tip(parent: &str, typed: &str) -> Option<&'static str> {
    match (parent, typed) {
        ("", _) => {
            COMMAND_TIPS.iter().find(|(names, _)| is_among(typed, names)).map(|(_, tip)| *tip)
        }
        ("machine" | "up", "list" | "ls" | "status") => {
            Some("to list the machines, run `quorate status`")
        }
        ("user", "grant-role") => Some("use `quorate user grant USER ROLE`"),
        ("role", "add" | "grant" | "grant-permission") => {
            Some("`quorate role allow ROLE PREFIX` creates the role and grants the permission")
        }
        _ => None,
    }
}

/// Returns the tip for an option or a word that `command` does not accept.
fn argument_tip(command: &str, typed: &str) -> Option<&'static str> {
    let is_option = typed.starts_with('-');
    Some(match (command, typed.to_lowercase().as_str()) {
        (_, "--endpoints" | "--endpoint" | "--host" | "--port") => {
            "to select the cluster, use --server HOST:PORT"
        }
        (_, "--cacert" | "--cert") => {
            "to use TLS, pass the directory with the certificates: --tls DIR"
        }
        (_, "--password") => "set QUORATE_PASSWORD, or omit the password to be prompted for it",
        (_, "--write-out") | ("read" | "list" | "write", "-w") => "for JSON output, use --json",
        ("read", "--prefix" | "--recurse" | "--recursive" | "-r" | "--keys-only") => {
            "to read all keys with a prefix, use `list PREFIX`; add --keys to omit the values"
        }
        ("read", "--from-key") => "to read a range of keys, use `list --from KEY --to KEY`",
        ("read", "--print-value-only") => "`read` prints only the value by default",
        ("read" | "list", "--rev") => "to read at an earlier revision, use --at REVISION",
        ("read" | "list", "--consistency") => "to choose the consistency, use --level",
        ("read", _) if !is_option => {
            "`read` takes one key; for several keys, use `list PREFIX` or `txn`"
        }
        ("delete", _) if !is_option => "`delete` takes one key; for several keys, use `txn`",
        ("watch", "--rev") => "to watch from an earlier revision, use --after REVISION",
        ("delete", "--recurse" | "--recursive" | "-r") => {
            "to see which keys have a prefix, use `delete --prefix PREFIX --dry-run`"
        }
        ("write", "--lease" | "ex" | "px") => "to give the key a time to live, use --ttl 30s",
        ("write", "nx") => "to write only if the key does not exist, use --if-absent",
        ("write" | "publish", _) if !is_option => {
            "put a value with spaces in quotes: write greeting 'hello world'"
        }
        ("lock" | "elect" | "register", _) if !is_option => {
            "put -- before the command to run, as in `lock NAME -- COMMAND`"
        }
        _ => return None,
    })
}

/// Returns one part of the error as text, or an empty string if the error has no such part.
fn context(error: &clap::Error, kind: ContextKind) -> String {
    error.get(kind).map(ToString::to_string).unwrap_or_default()
}

fn is_among(word: &str, words: &str) -> bool {
    words.split(' ').any(|it| it == word)
}

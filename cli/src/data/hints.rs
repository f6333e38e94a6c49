//! Hints for a command that found nothing, because its key is a directory or has a wildcard.

use std::time::Duration;

use quorate_client::router::command::{Get, Operation, OperationResult, Range, Txn};
use quorate_client::router::{Level, ReadOptions, Router};

use crate::args::Data;
use crate::wildcard::print_wildcard;
use quorate_cli_io::args::Format;
use quorate_cli_io::exit::Code;
use quorate_cli_io::output::{CommandOutput, print_message};
use quorate_protocol::units::quote_for_shell;

/// The timeout for the read that decides whether to print a hint. It is short because hints are optional.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A command on one key, which may have been meant for all keys below it.
pub(crate) struct DirectoryHint {
    key: String,
    level: Level,
    /// The equivalent command for a whole directory, without its last argument.
    instead: &'static str,
}

impl DirectoryHint {
    /// Returns the hint for `command`. Returns `None` for other commands and for JSON output, because programs do not
    /// read hints.
    pub(crate) fn of(command: &mut Data) -> Option<Self> {
        if command.common().request.format() == Format::Json {
            return None;
        }
        let level = command.consistency().map_or(Level::Linearizable, |it| it.level);
        let (key, instead) = match command {
            Data::Read(args) => (args.key.clone(), "list"),
            Data::Delete(args) => (args.key.clone()?, "delete --prefix"),
            Data::History(args) => (args.key.clone()?, "history --prefix"),
            _ => return None,
        };
        Some(Self { key, level, instead })
    }

    /// Prints the hint if it applies. `reply` is `None` for `history`, which does not say whether it found the key.
    pub(crate) async fn print(self, client: &Router, reply: Option<&CommandOutput>) {
        let Self { key, level, instead } = self;
        if reply.is_some_and(|reply| reply.code != Code::Missing) {
            return;
        }
        let is_directory = key.ends_with('/');
        let directory = if is_directory { key.clone() } else { format!("{key}/") };
        let ranges = [Range::Key(key.as_str().into()), Range::prefix(&directory.as_str().into())];
        let gets = ranges
            .map(|range| Operation::Get(Get { limit: Some(1), keys_only: true, ..Get::of(range) }));
        let options = ReadOptions::default().level(level).timeout(TIMEOUT);
        let Ok(found) = client.query(Txn::of(gets), options).await else { return };
        let [OperationResult::Get(own), OperationResult::Get(below)] = &found.result.results[..]
        else {
            return;
        };
        if !own.items.is_empty() {
            return;
        }
        if is_directory || !below.items.is_empty() {
            let directory = quote_for_shell(&directory);
            print_message(&format!(
                "for all keys under this prefix, use `{instead} {directory}`; to list one level, use \
                 `ls {directory}`"
            ));
        } else {
            print_wildcard(instead, &key);
        }
    }
}

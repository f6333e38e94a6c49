//! Parses the words of the command line. Options may also come before the command.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches};

use super::tips::with_tip;
use super::{Cli, Command, help};
use quorate_cli_io::args::Format;
use quorate_cli_io::invocation::{format_of, options_after_command};

/// Parses all words, including the name of the program. Also returns the format for errors.
pub(crate) fn parse(words: &[OsString]) -> Result<(Command, Format), clap::Error> {
    // Pass `help ledger` on to the ledger program, because only that program knows the ledger's commands.
    if let [_, help, ledger, rest @ ..] = words
        && help == "help"
        && ledger == "ledger"
    {
        let arguments = [std::slice::from_ref(help), rest].concat();
        return Ok((Command::Ledger { arguments }, Format::Text));
    }
    if matches!(words, [_, help, all] if help == "help" && all == "--all") {
        return Err(help::all());
    }
    let root = Cli::command();
    let words = options_after_command(&root, words);
    let matches = root.try_get_matches_from(&words).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion if may_be_value(&words) => clap::Error::raw(
            ErrorKind::ValueValidation,
            "nothing was written, because -h and -V are the options for help and version. To store such a \
             value, put @= before it, as in @=-h. To see the help, omit the key\n",
        ),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::command().try_get_matches_from(&words).err().unwrap_or(error)
        }
        _ => with_tip(error),
    })?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))?;
    Ok((cli.command, format_of(&matches)))
}

/// Returns whether `-h` or `-V` might be intended as a value. A script must not mistake the help output for a
/// successful write.
fn may_be_value(words: &[OsString]) -> bool {
    let [_, command, arguments @ ..] = words else { return false };
    let has_key = arguments.iter().any(|word| !word.as_encoded_bytes().starts_with(b"-"));
    has_key && ["write", "set", "put", "publish"].iter().any(|name| command == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        format!("quorate {line}").split_whitespace().map(OsString::from).collect()
    }

    fn error(line: &str) -> String {
        parse(&words(line)).expect_err(line).to_string()
    }

    #[test]
    fn habits_from_other_tools_get_a_tip() {
        let table = [
            ("top", "`quorate status`"),
            ("member list", "`quorate machine`"),
            ("restore saved", "`quorate recover --from FILE`"),
            ("KEYS *", "`list PREFIX`"),
            ("kv get k", "`quorate get KEY`"),
            ("machine list", "`quorate status`"),
            ("role add reader", "`quorate role allow ROLE PREFIX`"),
            ("get --prefix app/", "`list PREFIX`"),
            ("get -recurse app/", "`list PREFIX`"),
            ("get a b", "takes one key"),
            ("--endpoints=a get k", "--server HOST:PORT"),
            ("set k v EX 10", "--ttl 30s"),
            ("lock job make", "-- COMMAND"),
            ("raed k", "'read'"),
            ("list --limti 1", "'--limit'"),
        ];
        for (line, tip) in table {
            let error = error(line);
            assert!(error.contains(tip) && !error.contains("as a value"), "{line}: {error}");
        }
        assert!(!error("read k --bogus").contains("tip:"));
    }

    #[test]
    fn no_typo_leads_to_a_destructive_command() {
        let table = [
            ("top", "stop"),
            ("dwon", "down"),
            ("delet k", "delete"),
            ("machine remov n1", "remove"),
            ("backup file --forc", "--force"),
        ];
        for (line, destructive) in table {
            let error = error(line);
            assert!(!error.contains(destructive), "{line}: {error}");
        }
    }

    #[test]
    fn the_ledger_prints_its_own_help() {
        let (command, _) = parse(&words("help ledger verify")).unwrap();
        assert!(
            matches!(command, Command::Ledger { arguments } if arguments == ["help", "verify"])
        );
    }

    #[test]
    fn leading_options_move_behind_the_command() {
        let table = [
            ("read k --json", "read k --json"),
            ("--json --server a get k", "get --json --server a k"),
            ("--user read --timeout=1s read k", "read --user read --timeout=1s k"),
            ("-vo json -ojson list", "list -vo json -ojson"),
            ("--data d up kill 1", "up kill --data d 1"),
            ("--server a lock x -- ls -l", "lock --server a x -- ls -l"),
            ("--server a raed k", "raed k"),
            ("--server", ""),
            ("--bogus read k", "--bogus read k"),
            ("--version", "--version"),
        ];
        for (typed, moved) in table {
            assert_eq!(options_after_command(&Cli::command(), &words(typed)), words(moved));
        }
    }
}

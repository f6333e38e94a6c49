//! Parses the words of the command line. Options may also come before the command.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgMatches, CommandFactory, FromArgMatches};

use super::{Cli, Command, help};
use quorate_cli_common::args::Format;

/// Parses all words, including the name of the program. Also returns the format for errors.
pub(crate) fn parse(words: &[OsString]) -> Result<(Command, Format), clap::Error> {
    let root = Cli::command();
    let words = options_after_command(&root, words);
    let matches = root.try_get_matches_from(&words).map_err(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            help::command().try_get_matches_from(&words).err().unwrap_or(error)
        }
        _ => with_tip(error),
    })?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))?;
    Ok((cli.command, format_of(&matches)))
}

/// Whether words that could not be parsed, or the environment, ask for JSON.
pub(crate) fn asks_for_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().filter_map(|word| word.to_str()).collect();
    let options = words.split(|word| *word == "--").next().unwrap_or_default();
    let variable = |name| std::env::var(name).unwrap_or_default().to_ascii_lowercase();
    let is_off = ["", "0", "n", "no", "f", "false", "off"].contains(&&*variable("QUORATE_JSON"));
    !is_off
        || variable("QUORATE_OUTPUT") == "json"
        || options.iter().any(|word| matches!(*word, "--json" | "-ojson" | "--output=json"))
        || options.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json"]))
}

fn format_of(matches: &ArgMatches) -> Format {
    if let Some((_, inner)) = matches.subcommand() {
        return format_of(inner);
    }
    match (matches.try_get_one("json"), matches.try_get_one("output")) {
        (Ok(Some(true)), _) | (_, Ok(Some(Format::Json))) => Format::Json,
        _ => Format::Text,
    }
}

/// Adds a tip to the errors of common mistakes.
pub(crate) fn with_tip(mut error: clap::Error) -> clap::Error {
    let usage = error.get(ContextKind::Usage).map(ToString::to_string).unwrap_or_default();
    let is_of = |names: &[&str]| usage.split(' ').take(3).any(|word| names.contains(&word));
    let wrong = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let tip = match error.kind() {
        // In `write k -v`, clap takes -v for a flag.
        ErrorKind::MissingRequiredArgument if error.to_string().contains("<KEY> <VALUE>\n") => {
            "for a value that begins with a dash: @=-v"
        }
        ErrorKind::MissingRequiredArgument if is_of(&["watch", "history", "delete"]) => {
            "for all keys with a prefix: --prefix app/"
        }
        ErrorKind::UnknownArgument if is_of(&["write", "publish"]) && !wrong.starts_with('-') => {
            "put a value with spaces in quotes: write greeting 'hello world'"
        }
        _ => return error,
    };
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

/// Moves leading options behind the command and its subcommands, where clap expects them.
fn options_after_command(root: &clap::Command, words: &[OsString]) -> Vec<OsString> {
    let Some((program, words)) = words.split_first() else { return Vec::new() };
    let mut count = 0;
    while let Some(width) = words.get(count).and_then(|word| option_width(root, word.to_str()?)) {
        count += width;
    }
    let (options, rest) = words.split_at(count.min(words.len()));
    let (mut command, mut depth) = (root, 0);
    while let Some(inner) = rest.get(depth).and_then(|word| command.find_subcommand(word)) {
        command = inner;
        depth += 1;
    }
    let (path, arguments) = rest.split_at(depth);
    // Without a known command, clap prints help or says what is wrong. The options would only distract it.
    let options = if path.is_empty() { &[] } else { options };
    [std::slice::from_ref(program), path, options, arguments].concat()
}

/// How many words an option takes, with its value. `None` if no command has such an option.
fn option_width(root: &clap::Command, word: &str) -> Option<usize> {
    if let Some(long) = word.strip_prefix("--") {
        let name = long.split('=').next();
        let option = find_option(root, &|arg| arg.get_long() == name)?;
        let value_follows = option.get_action().takes_values() && !long.contains('=');
        return Some(1 + usize::from(value_follows));
    }
    let mut letters = word.strip_prefix('-').filter(|letters| !letters.is_empty())?.chars();
    while let Some(letter) = letters.next() {
        if find_option(root, &|arg| arg.get_short() == Some(letter))?.get_action().takes_values() {
            return Some(1 + usize::from(letters.as_str().is_empty()));
        }
    }
    Some(1)
}

fn find_option<'a>(command: &'a clap::Command, is_it: &impl Fn(&Arg) -> bool) -> Option<&'a Arg> {
    let own = command.get_arguments().find(|arg| is_it(arg));
    own.or_else(|| command.get_subcommands().find_map(|inner| find_option(inner, is_it)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        format!("quorate {line}").split_whitespace().map(OsString::from).collect()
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

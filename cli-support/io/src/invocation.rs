//! The entry point shared by all programs: parses the options, runs the command, and reports errors as text or JSON.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches};

use crate::args::Format;
use crate::exit::{Code, Failure};
use crate::output;

/// A command, and the format for its errors.
pub type Parsed<Command> = Result<(Command, Format), clap::Error>;

/// Parses the arguments of this process, runs the command, and prints any error.
pub fn main<Command>(
    parse: fn(&[OsString]) -> Parsed<Command>,
    run: fn(Command) -> Result<Code, Failure>,
) -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let (command, format) = match parse(&words) {
        Ok(parsed) => parsed,
        Err(error) if error.use_stderr() && asks_for_json(&words) => {
            let text = error.to_string();
            output::print_json_error(Code::Usage, text.trim_start_matches("error: ").trim_end());
            return ExitCode::from(Code::Usage as u8);
        }
        Err(error) => {
            if error.kind() == ErrorKind::InvalidUtf8 {
                output::print_message(
                    "quorate: arguments must be valid UTF-8; pass binary values on standard input (-) \
                     or in a file (@FILE)",
                );
            }
            error.exit()
        }
    };
    ExitCode::from(match run(command) {
        Ok(code) => code as u8,
        Err(Failure::StdoutClosed) => Code::Done as u8,
        Err(Failure::Error { code, why, status }) => {
            match (format, status) {
                (Format::Text, _) => output::print_message(&format!("quorate: {why}")),
                (Format::Json, None) => output::print_json_error(code, &why),
                (Format::Json, Some(status)) => output::print_named_error("command", status, &why),
            }
            status.unwrap_or(code as u8)
        }
    })
}

/// Returns whether the environment or the command line requests JSON output. Used when clap has failed to parse the
/// command line.
fn asks_for_json(words: &[OsString]) -> bool {
    let words: Vec<_> = words.iter().filter_map(|word| word.to_str()).collect();
    let options = words.split(|word| *word == "--").next().unwrap_or_default();
    let variable = |name| std::env::var(name).unwrap_or_default().to_ascii_lowercase();
    let is_off = ["", "0", "n", "no", "f", "false", "off"].contains(&&*variable("QUORATE_JSON"));
    !is_off
        || variable("QUORATE_OUTPUT") == "json"
        || options.iter().any(|word| matches!(*word, "--json" | "-ojson" | "--output=json"))
        || options.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json"]))
}

/// The format that the innermost subcommand asks for.
pub fn format_of(matches: &ArgMatches) -> Format {
    if let Some((_, inner)) = matches.subcommand() {
        return format_of(inner);
    }
    match (matches.try_get_one("json"), matches.try_get_one("output")) {
        (Ok(Some(true)), _) | (_, Ok(Some(Format::Json))) => Format::Json,
        _ => Format::Text,
    }
}

/// Moves leading options behind the command and its subcommands, where clap expects them.
pub fn options_after_command(root: &clap::Command, words: &[OsString]) -> Vec<OsString> {
    let Some((program, words)) = words.split_first() else { return Vec::new() };
    let mut count = 0;
    while let Some(width) = words.get(count).and_then(|word| option_width(root, word.to_str()?)) {
        count += width;
    }
    let (options, rest) = words.split_at(count.min(words.len()));
    let mut command = root;
    let mut depth = 0;
    while let Some(inner) = rest.get(depth).and_then(|word| command.find_subcommand(word)) {
        command = inner;
        depth += 1;
    }
    let (path, arguments) = rest.split_at(depth);
    // Without a known command, clap prints help or an error. Drop the options, which would only cause a misleading
    // error.
    let options = if path.is_empty() { &[] } else { options };
    [std::slice::from_ref(program), path, options, arguments].concat()
}

/// Returns the number of words that an option and its value occupy, or `None` if no command has this option.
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

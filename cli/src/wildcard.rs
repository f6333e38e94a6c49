//! The hint for a key or a prefix that was meant as a pattern.

use quorate_cli_common::output::print_message;

/// If `name` contains a `*`, prints a hint to use a prefix instead. `command` must take a prefix as its next argument.
pub(crate) fn print_wildcard(command: &str, name: &str) {
    if let Some((prefix, _)) = name.split_once('*') {
        print_message(&format!(
            "* is not a wildcard here; for all keys with a prefix, use `{command} {}`",
            quoted(prefix)
        ));
    }
}

/// Quotes `word` as a single shell argument.
pub(crate) fn quoted(word: &str) -> String {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/-_.:".contains(letter);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

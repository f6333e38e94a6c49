//! The hint for a key or a prefix that was meant as a pattern.

use quorate_cli_io::output::print_message;
use quorate_protocol::units::quote_for_shell;

/// If `name` contains a `*`, prints a hint to use a prefix instead. `command` must take a prefix as its next argument.
pub(crate) fn print_wildcard(command: &str, name: &str) {
    if let Some((prefix, _)) = name.split_once('*') {
        print_message(&format!(
            "* is not a wildcard here; for all keys with a prefix, use `{command} {}`",
            quote_for_shell(prefix)
        ));
    }
}

//! Asks for a password.

use std::io::{self, BufRead as _, IsTerminal as _};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::exit::Failure;
use super::output::print_message;

/// Reads a password from an environment variable, or from the terminal without echo.
///
/// Logging in and creating a user use different variables. Otherwise, a script would give the new user the script's own
/// password.
pub fn ask_password(prompt: &str, variable: &str) -> Result<String, Failure> {
    if let Ok(password) = std::env::var(variable) {
        return Ok(password);
    }
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let why = format!(
            "cannot prompt for the password, because standard input is not a terminal; set {variable}"
        );
        return Err(Failure::usage(why));
    }
    let found = tcgetattr(&stdin).map_err(Failure::usage)?;
    let mut silent = found.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&stdin, OptionalActions::Flush, &silent).map_err(Failure::usage)?;
    // Turn echo off before printing the prompt. Any input typed while echo is still on would be shown, and then
    // discarded.
    print_message(&format!("{prompt}:"));
    let mut password = String::new();
    let read = stdin.lock().read_line(&mut password);
    // If the terminal is gone, there is nothing to restore.
    let _ = tcsetattr(&stdin, OptionalActions::Flush, &found);
    read.map_err(Failure::usage)?;
    Ok(password.trim_end_matches(['\n', '\r']).to_owned())
}

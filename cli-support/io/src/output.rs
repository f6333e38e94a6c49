//! Console output. Data goes to standard output, and human-readable messages go to standard error.
//!
//! A single command prints only its data, such as a value. In scripts and in the shell, every command prints one line,
//! and anything other than data is in parentheses.

use std::io::{self, IsTerminal, Write};

use quorate_admin::json::to_json;
use serde::Serialize;
use serde_json::Value as Json;

use super::exit::{Code, Failure};
use crate::args::Format;

/// The result of a command.
#[derive(Clone, Debug, PartialEq)]
pub struct CommandOutput {
    /// The data asked for, such as a value.
    pub data: Option<Vec<u8>>,
    /// The text that a script prints if there is no data.
    pub note: String,
    pub json: Json,
    pub code: Code,
    /// The node that answered and its revision, shown with `--verbose`.
    pub origin: String,
}

impl CommandOutput {
    /// Creates a successful result without data.
    pub fn done(note: impl Into<String>, json: impl Serialize) -> Self {
        let note = note.into();
        let origin = String::new();
        Self { data: None, note, json: to_json(json), code: Code::Done, origin }
    }

    /// Creates a successful result with `text` as its data.
    pub fn text(text: impl Into<Vec<u8>>, json: impl Serialize) -> Self {
        Self { data: Some(text.into()), ..Self::done("", json) }
    }

    pub fn missing(key: &str, json: impl Serialize) -> Self {
        Self { code: Code::Missing, ..Self::done(format!("no such key: {key}"), json) }
    }

    /// Creates the result of a command whose condition was false.
    pub fn unmet(why: String, json: impl Serialize) -> Self {
        Self { code: Code::Unmet, ..Self::done(why, json) }
    }

    pub fn with_origin(self, origin: String) -> Self {
        Self { origin, ..self }
    }

    /// Returns the standard output of a command that runs on its own.
    pub fn for_command(&self, format: Format) -> Option<Vec<u8>> {
        match format {
            Format::Json => Some(line(self.json.to_string().as_bytes())),
            Format::Text => self.data.as_deref().map(line),
        }
    }

    /// Returns the output of a command that runs in a script or in the shell.
    pub fn for_script(&self, format: Format) -> Vec<u8> {
        self.for_command(format).unwrap_or_else(|| match self.code {
            Code::Missing => line(b"(no such key)"),
            _ => line(format!("({})", self.note).as_bytes()),
        })
    }
}

/// Escapes control characters and bytes that are not UTF-8.
pub fn escaped(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        Ok(text) => text.chars().fold(String::new(), |mut escaped, letter| {
            match letter.is_control() || letter == '\\' {
                true => escaped.extend(letter.escape_default()),
                false => escaped.push(letter),
            }
            escaped
        }),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Prints data on standard output. See [`Failure::StdoutClosed`].
pub fn print_data(data: impl AsRef<[u8]>) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    let printed = out.write_all(data.as_ref()).and_then(|()| out.flush());
    printed.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::StdoutClosed,
        _ => Failure::cannot("write to standard output")(error),
    })
}

/// Formats a value as one line of JSON, including the line break.
pub fn json_line(value: impl Serialize) -> String {
    format!("{}\n", to_json(value))
}

/// Prints a message on standard error. Ignores errors.
pub fn print_message(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// Prints an error as one line of JSON. Uses standard error, because the command may already have printed data.
pub fn print_json_error(code: Code, message: &str) {
    let error = match code {
        Code::Done => return,
        Code::Missing => "missing",
        Code::Usage => "usage",
        Code::Refused => "refused",
        Code::Unknown => "unknown",
        Code::Unavailable => "unavailable",
        Code::Unmet => "unmet",
        Code::Degraded => "degraded",
    };
    print_named_error(error, code as u8, message);
}

#[derive(Serialize)]
struct ErrorJson<'a> {
    error: &'a str,
    code: u8,
    message: &'a str,
}

/// Prints an error with an arbitrary name and exit status as one line of JSON on standard error.
pub fn print_named_error(error: &str, code: u8, message: &str) {
    print_message(&to_json(ErrorJson { error, code, message }).to_string());
}

/// Prints an error on standard error, as text or as JSON.
pub fn print_error(format: Format, code: Code, message: &str) {
    match format {
        Format::Text => print_message(message),
        Format::Json => print_json_error(code, message),
    }
}

/// Replaces the progress line on the terminal. Prints nothing if standard error is not a terminal.
pub fn progress(text: &str) {
    let mut out = io::stderr().lock();
    if out.is_terminal() {
        let _ = write!(out, "\r\x1b[K{text}").and_then(|()| out.flush());
    }
}

/// Shows [`progress`] as a bar, followed by "`what`: `done` of `all`".
pub fn progress_bar(done: u64, all: u64, what: &str) {
    progress(&format!("{} {what}: {done} of {all}", bar(done, all)));
}

fn bar(done: u64, all: u64) -> String {
    const WIDTH: usize = 30;
    let filled = (done.min(all) as usize * WIDTH).checked_div(all as usize).unwrap_or(WIDTH);
    format!("[{:WIDTH$}]", "#".repeat(filled))
}

/// Succeeds if `--yes` was given or the user confirms.
pub fn confirm(yes: bool, question: &str) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if io::stdin().is_terminal() && ask(question)? {
        return Ok(());
    }
    Err(Failure::usage("nothing was changed; add --yes to proceed without confirmation"))
}

/// Returns whether the process runs interactively, so that a user can see and answer a prompt.
pub fn is_at_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Prompts the user, and succeeds if the user confirms. Call this only [at a terminal](is_at_terminal), because scripts
/// do not expect a prompt.
pub fn confirm_at_terminal(question: &str) -> Result<(), Failure> {
    if ask(question)? { Ok(()) } else { Err(Failure::usage("nothing was changed")) }
}

/// Asks a yes/no question. The default is no.
pub fn ask(question: &str) -> Result<bool, Failure> {
    print_message(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let read = io::stdin().read_line(&mut answer);
    read.map_err(|error| Failure::usage(format!("cannot read your answer: {error}")))?;
    Ok(matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

pub use quorate_protocol::units::size;

/// Formats rows as a table with aligned columns, two spaces apart.
pub fn table(rows: &[impl AsRef<[String]>]) -> String {
    let mut widths = Vec::new();
    for row in rows.iter().map(AsRef::as_ref) {
        widths.resize(row.len(), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut text = String::new();
    for row in rows {
        let cells = row.as_ref().iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        text.push_str(cells.collect::<Vec<_>>().join("  ").trim_end());
        text.push('\n');
    }
    text
}

fn line(text: &[u8]) -> Vec<u8> {
    let mut line = text.to_vec();
    line.push(b'\n');
    line
}

/// Prints the progress of an operator's procedure on standard error.
#[derive(Debug)]
pub struct Terminal;

impl quorate_admin::Progress for Terminal {
    fn message(&self, text: &str) {
        progress("");
        print_message(text);
    }

    fn count(&self, done: u64, all: u64, what: &str) {
        progress_bar(done, all, what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bar_is_filled_in_proportion() {
        for (done, all, filled) in [(0, 9, 0), (3, 9, 10), (9, 9, 30), (12, 9, 30), (0, 0, 30)] {
            let bar = bar(done, all);
            assert_eq!((bar.len(), bar.matches('#').count()), (32, filled), "{done} of {all}");
        }
    }

    #[test]
    fn control_characters_and_binary_data_are_escaped() {
        assert_eq!(escaped(b"a b"), "a b");
        assert_eq!(escaped("ä \"b\"\n".as_bytes()), r#"ä "b"\n"#);
        assert_eq!(escaped(b"a\n\xff"), r"a\n\xff");
    }
}

//! `quorate shell` and `quorate run`: one command per line, one answer per line.
//!
//! On a terminal, lines can be edited (see `terminal`), and errors do not end the session. Any other input is a script.
//! A script continues after every error except a quoting error, and exits with the code of the first error. A missing
//! key is not an error.

pub(crate) mod session;
mod grammar;
mod terminal;
mod completion;

use std::io::{self, BufRead, IsTerminal};

use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use self::completion::Completion;
use self::grammar::{Grammar, ParseError, ShellStep, is_short_step};
use self::session::{InputSource, ShellSession};
use self::terminal::{LineReader, TerminalGuard};
use crate::args::{self, Data, Run, Shell};
use quorate_cli_io::args::Format;
use quorate_cli_io::data::value::read_file;
use quorate_cli_io::data::words::split_words;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_error, print_message, print_named_error};
use quorate_cli_io::signals::Signals;

pub(crate) async fn shell(args: Shell) -> Result<Code, Failure> {
    let session = ShellSession::open(&args.connect, args.request, args.consistency).await?;
    Ok(run_lines(&session, input(&session), is_interactive()).await)
}

/// Runs a file, standard input, or the steps on the command line.
pub(crate) async fn run(args: Run) -> Result<Code, Failure> {
    let Run { script, consistency, request, connect } = args;
    if script.iter().all(|part| is_short_step(part)) {
        // Check all steps before running the first.
        let mut grammar = Grammar::new(request, consistency);
        let steps = script.iter().map(|part| grammar.parse_short_step(part));
        let steps = steps.collect::<Result<Vec<_>, _>>().map_err(Failure::usage)?;
        return Ok(
            run_steps(&ShellSession::open(&connect, request, consistency).await?, steps).await
        );
    }
    let [file] = script.as_slice() else {
        return Err(Failure::usage(
            "specify either one script file, or steps such as R,KEY W,KEY,VALUE D,KEY T,MS, but not both",
        ));
    };
    let script = match file.as_str() {
        "-" => None,
        file => Some(read_file(file).map_err(|failure| match file.contains(',') {
            true => failure.hint("a step must start with R, W, D or T, as in R,KEY"),
            false => failure,
        })?),
    };
    // This may ask for a password, so it comes before `standard_input`, which locks stdin.
    let session = ShellSession::open(&connect, request, consistency).await?;
    let lines = script.map_or_else(standard_input, |script| {
        Lines::spawn(|| Ok(lines_in(io::Cursor::new(script))))
    });
    Ok(run_lines(&session, lines, false).await)
}

/// Lines, read by a thread so that waiting for input does not block the runtime.
pub(crate) struct Lines {
    /// Requests the next line. On a terminal, that shows the prompt.
    requests: mpsc::Sender<()>,
    lines: mpsc::Receiver<io::Result<String>>,
    _terminal: Option<TerminalGuard>,
}

impl Lines {
    fn spawn<I: Iterator<Item = io::Result<String>>>(
        open: impl FnOnce() -> io::Result<I> + Send + 'static,
    ) -> Self {
        let (requests, mut requested) = mpsc::channel(1);
        let (sender, lines) = mpsc::channel(1);
        std::thread::spawn(move || {
            let mut from = match open() {
                Ok(from) => from,
                Err(error) => return drop(sender.blocking_send(Err(error))),
            };
            while requested.blocking_recv().is_some() {
                let Some(line) = from.next() else { return };
                if sender.blocking_send(line).is_err() {
                    return;
                }
            }
        });
        Self { requests, lines, _terminal: None }
    }

    async fn next(&mut self) -> Option<io::Result<String>> {
        // If the reader has ended, `recv` returns `None`.
        let _ = self.requests.send(()).await;
        self.lines.recv().await
    }
}

/// Whether standard input is a terminal.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Lines typed at a prompt, or those of standard input if it is not a terminal.
pub(crate) fn input(session: &ShellSession) -> Lines {
    if !is_interactive() {
        return standard_input();
    }
    let guard = TerminalGuard::save();
    let completion = Completion::new(session.grammar(), session.client.clone());
    let lines = Lines::spawn(|| LineReader::open(completion).map_err(io::Error::other));
    Lines { _terminal: Some(guard), ..lines }
}

/// The lines of standard input, without a prompt.
fn standard_input() -> Lines {
    Lines::spawn(|| Ok(lines_in(io::stdin().lock())))
}

fn lines_in(from: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    from.lines().enumerate().map(|(at, line)| {
        // Some editors put a byte order mark at the start of a file.
        line.map(|line| match line.strip_prefix('\u{feff}') {
            Some(rest) if at == 0 => rest.to_owned(),
            _ => line,
        })
    })
}

/// Runs lines until the end or `quit`. Returns the exit code.
pub(crate) async fn run_lines(session: &ShellSession, mut lines: Lines, interactive: bool) -> Code {
    let mut first_failure = None;
    let mut number = 0;
    let mut grammar = session.grammar();
    let mut ending = JoinSet::new();
    while let Some(line) = lines.next().await {
        number += 1;
        // After a line that is not UTF-8, the next one may be valid.
        let mut is_broken =
            line.as_ref().is_err_and(|why| why.kind() != io::ErrorKind::InvalidData);
        let mut parsed = match line {
            Ok(line) => match grammar.parse(&line) {
                // The next lines may be the rest of a quoted value, and must not run as commands.
                Err(ParseError::Wrong(why)) if !interactive && split_words(&line).is_err() => {
                    is_broken = true;
                    Err(ParseError::Wrong(format!("{why}; the script stops here")))
                }
                parsed => parsed,
            },
            Err(why) => Err(ParseError::Wrong(format!("cannot read the line: {why}"))),
        };
        let format = match &mut parsed {
            Ok(ShellStep::Data(data)) => data.common().request.format(),
            _ => session.request.format(),
        };
        let outcome = match parsed {
            Ok(ShellStep::Quit) => break,
            // Let the step handle Ctrl-C. Cancelling it could leave its command running without the lock.
            Ok(step) if interactive && runs_command(&step) => {
                session.perform(step, InputSource::Prompt).await
            }
            Ok(step) if interactive => tokio::select! {
                outcome = session.perform(step, InputSource::Prompt) => outcome,
                _ = tokio::signal::ctrl_c() => Err(Failure::unavailable("interrupted")),
            },
            Ok(step) => perform_in_script(session, step, &mut ending).await,
            Err(ParseError::Empty) => continue,
            // Help is not data, so it goes to standard error.
            Err(ParseError::Help(text)) => {
                print_message(text.trim_end());
                continue;
            }
            Err(ParseError::Wrong(why)) => Err(Failure::usage(why)),
        };
        match outcome {
            Ok(()) => {}
            // Standard output is closed: stop, and exit with the current code.
            Err(Failure::StdoutClosed) => break,
            Err(Failure::Error { code, mut why, status }) => {
                if !interactive {
                    why = format!("line {number}: {why}");
                    first_failure.get_or_insert(code);
                }
                match (format, status) {
                    (Format::Json, Some(status)) => print_named_error("command", status, &why),
                    _ => print_error(format, code, &why),
                }
            }
        }
        if is_broken {
            break;
        }
    }
    first_failure.unwrap_or(Code::Done)
}

/// Returns whether a step runs a child command to completion and forwards signals to it.
fn runs_command(step: &ShellStep) -> bool {
    let ShellStep::Data(data) = step else { return false };
    matches!(
        **data,
        Data::Lock(args::Lock { list: false, .. })
            | Data::Elect(args::Elect { list: false, .. })
            | Data::Register(_)
            | Data::Watch(args::Watch { cursor: Some(_), .. })
    )
}

/// Runs a step of a script.
///
/// Restores the default effect of signals afterwards. `lock`, `elect`, `register` and `watch` install signal handlers,
/// and Tokio never removes them. So after such a step, a task in `ending` exits the process when a signal arrives.
async fn perform_in_script(
    session: &ShellSession,
    step: ShellStep,
    ending: &mut JoinSet<()>,
) -> Result<(), Failure> {
    let signals = match &step {
        // `quorate up` catches signals itself.
        ShellStep::Data(data) if session.up.is_none() => match **data {
            Data::Lock(_)
            | Data::Elect(_)
            | Data::Register(_)
            | Data::Watch(args::Watch { cursor: Some(_), .. }) => {
                // These steps forward signals to their command, and the script exits after the command does.
                *ending = JoinSet::new();
                Some(Signals::listen(&[Signal::TERM, Signal::INT])?)
            }
            Data::Watch(_) => Some(Signals::listen(&[Signal::INT])?),
            _ => None,
        },
        _ => None,
    };
    let outcome = session.perform(step, InputSource::Script).await;
    if let Some(mut signals) = signals {
        ending.spawn(async move {
            let signal = signals.next().await;
            // Use the exit code that a shell reports for a process killed by a signal.
            std::process::exit(128 + signal.as_raw());
        });
        // If a signal arrived during the step, let the task exit the process before the next step starts.
        tokio::task::yield_now().await;
    }
    outcome
}

/// Runs parsed steps. Returns the exit code.
async fn run_steps(session: &ShellSession, steps: Vec<ShellStep>) -> Code {
    let mut first_failure = None;
    for (at, step) in steps.into_iter().enumerate() {
        match session.perform(step, InputSource::Script).await {
            Ok(()) => {}
            Err(Failure::StdoutClosed) => break,
            Err(Failure::Error { code, why, .. }) => {
                print_error(session.request.format(), code, &format!("step {}: {why}", at + 1));
                first_failure.get_or_insert(code);
            }
        }
    }
    first_failure.unwrap_or(Code::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_dropped_and_an_invalid_line_skipped() {
        let read: Vec<_> = lines_in("\u{feff}a\r\n\u{feff}b".as_bytes()).flatten().collect();
        assert_eq!(read, ["a", "\u{feff}b"]);
        let read: Vec<_> = lines_in(&b"\xff\nmore"[..]).collect();
        assert!(matches!(&read[..], [Err(_), Ok(more)] if more == "more"), "{read:?}");
    }
}

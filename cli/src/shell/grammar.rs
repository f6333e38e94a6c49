//! Parses the lines of the shell and of scripts. They accept the commands on keys, and a few additional commands.
//!
//! `quorate run` also accepts short steps: `R,key`, `W,key,value`, `D,key` and `T,milliseconds`.

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_protocol::ids::NodeId;

use crate::args::{Cli, Data, SettingsCommand, with_shared_heading, with_tip};
use quorate_cli_io::args::{Consistency, RequestArgs, Victim, parse_node, parse_sleep};
use quorate_cli_io::data::words::split_words;

#[derive(Debug, Parser)]
#[command(multicall = true, about = None, help_template = "{subcommands}")]
struct Line {
    #[command(subcommand)]
    step: ShellStep,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ShellStep {
    #[command(flatten)]
    Data(Box<Data>),
    /// Pause for the given time
    Sleep {
        /// The time to pause, such as 500ms or 2s. A number without a unit is in milliseconds
        #[arg(value_name = "TIME", value_parser = parse_sleep)]
        ms: u64,
    },
    /// Show or change the cluster's configuration settings
    Settings {
        #[command(subcommand)]
        command: Option<SettingsCommand>,
    },
    /// Show the health of the cluster and the state of each machine
    Status,
    /// Diagnose common problems and suggest fixes
    Doctor,
    /// Kill a machine with SIGKILL, to simulate a crash (only in `quorate up`)
    Kill {
        /// The number of the machine, or `coordinator`
        node: Victim,
    },
    /// Restart a machine, or start all machines that are down (only in `quorate up`)
    Restart {
        /// The number of the machine
        #[arg(value_parser = parse_node)]
        node: Option<NodeId>,
    },
    /// Exit the shell
    #[command(alias = "exit")]
    Quit,
}

/// The reason why a line does not produce a step to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParseError {
    /// The line is blank, or a comment.
    Empty,
    /// The line asks for help. Holds the help text.
    Help(String),
    /// The line is invalid. Holds a message that explains the error and the correct form.
    Wrong(String),
}

/// The parser for lines. A line inherits the options that it omits from the shell.
#[derive(Debug)]
pub(crate) struct Grammar {
    command: clap::Command,
    request: RequestArgs,
    consistency: Consistency,
}

impl Grammar {
    pub(crate) fn new(request: RequestArgs, consistency: Consistency) -> Self {
        Self { command: with_shared_heading(Line::command()), request, consistency }
    }

    /// Hides the commands that work only in the shell of `quorate up` from help and completion.
    pub(crate) fn without_processes(mut self) -> Self {
        for name in ["kill", "restart"] {
            self.command = self.command.mut_subcommand(name, |command| command.hide(true));
        }
        self
    }

    /// Returns the names of all commands that `help` lists.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut command = self.command.clone();
        // Building the command adds `help` itself.
        command.build();
        let listed = command.get_subcommands().filter(|command| !command.is_hide_set());
        let names = listed.flat_map(|it| it.get_visible_aliases().chain([it.get_name()]));
        names.map(str::to_owned).collect()
    }

    /// Returns whether the word after `words` is a key or a key prefix.
    pub(crate) fn expects_key(&self, words: &[String]) -> bool {
        match words {
            [name] => {
                let command = self.command.find_subcommand(name.to_ascii_lowercase());
                let first = command.and_then(|command| command.get_positionals().next());
                first.is_some_and(|it| {
                    matches!(it.get_id().as_str(), "key" | "prefix" | "directory")
                })
            }
            [.., option] => matches!(option.as_str(), "--prefix" | "--from" | "--to"),
            [] => false,
        }
    }

    pub(crate) fn parse(&mut self, line: &str) -> Result<ShellStep, ParseError> {
        self.parse_words(split_words(line).map_err(ParseError::Wrong)?)
    }

    fn parse_words(&mut self, mut words: Vec<String>) -> Result<ShellStep, ParseError> {
        // Lines are often pasted from a terminal or a document.
        if words.first().is_some_and(|first| first == "quorate") {
            words.remove(0);
            if words.is_empty() {
                words.push("help".to_owned());
            }
        }
        let first = words.first_mut().ok_or(ParseError::Empty)?;
        first.make_ascii_lowercase();
        let is_unknown = self.command.find_subcommand(&*first).is_none();
        if is_unknown && Cli::command().find_subcommand(&*first).is_some() {
            return Err(ParseError::Wrong(format!(
                "'{first}' is not available in this shell; run `quorate {first}` outside the shell"
            )));
        }
        let matches = self
            .command
            .try_get_matches_from_mut(words)
            .map_err(|error| from_clap(&with_tip(error)))?;
        let mut step = Line::from_arg_matches(&matches).map_err(|error| from_clap(&error))?.step;
        if let (ShellStep::Data(data), Some((_, given))) = (&mut step, matches.subcommand()) {
            // The options of `cursor` belong to its subcommands.
            self.inherit_options(data, given.subcommand().map_or(given, |(_, inner)| inner))?;
        }
        Ok(step)
    }

    fn inherit_options(&self, data: &mut Data, given: &ArgMatches) -> Result<(), ParseError> {
        let is_given = |flag| given.value_source(flag) == Some(ValueSource::CommandLine);
        let connection = ["server", "tls", "user", "context", "trace", "trace_name"];
        if let Some(flag) = connection.into_iter().find(|it| is_given(it)) {
            let flag = flag.replace('_', "-");
            return Err(ParseError::Wrong(format!(
                "--{flag} cannot be set for a single command; pass it when you start the shell"
            )));
        }
        let request = &mut data.common().request;
        if !is_given("timeout") {
            request.timeout = self.request.timeout;
        }
        if !is_given("output") && !is_given("json") {
            request.output = self.request.output;
        }
        request.json |= !is_given("output") && self.request.json;
        request.verbose |= self.request.verbose;
        if let Some(consistency) = data.consistency().filter(|_| !is_given("max_age")) {
            consistency.max_age = self.consistency.max_age;
            consistency.nearby |= self.consistency.nearby;
            if !is_given("level") {
                consistency.level = self.consistency.level;
            }
        }
        Ok(())
    }

    /// Parses a short step such as `R,key`. The error shows the correct forms.
    pub(crate) fn parse_short_step(&mut self, text: &str) -> Result<ShellStep, String> {
        let parts: Vec<&str> = text.splitn(3, ',').collect();
        let words = match parts.as_slice() {
            // Only a value may contain commas.
            ["R", key] => vec!["read", "--", key],
            ["W", key, value] => vec!["write", "--", key, value],
            ["D", key] => vec!["delete", "--", key],
            ["T", ms] => vec!["sleep", ms],
            _ => {
                return Err(format!(
                    "'{text}' is not a valid step; expected R,KEY or W,KEY,VALUE or D,KEY or T,MS"
                ));
            }
        };
        self.parse_words(words.into_iter().map(str::to_owned).collect()).map_err(|why| match why {
            ParseError::Wrong(why) | ParseError::Help(why) => why,
            ParseError::Empty => "the step is empty".to_owned(),
        })
    }
}

/// Converts clap's message, and drops the parts that only make sense on the command line.
fn from_clap(error: &clap::Error) -> ParseError {
    let text = error.render().to_string();
    if !error.use_stderr() {
        return ParseError::Help(text);
    }
    let lines = text.strip_prefix("error: ").unwrap_or(&text).lines();
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with("For more information"));
    ParseError::Wrong(lines.collect::<Vec<_>>().join("\n"))
}

/// Returns whether an argument of `quorate run` is a short step rather than a file name.
pub(crate) fn is_short_step(text: &str) -> bool {
    matches!(text.as_bytes(), [b'R' | b'W' | b'D' | b'T', b',', ..])
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_client::router::Level;

    use super::*;
    use quorate_cli_io::args::Format;

    fn grammar() -> Grammar {
        let timeout = Duration::from_secs(7);
        let request = RequestArgs { timeout, output: Format::Text, json: false, verbose: false };
        Grammar::new(request, Consistency { level: Level::Stale, nearby: false, max_age: None })
    }

    fn wrong(line: &str) -> String {
        match grammar().parse(line) {
            Err(ParseError::Wrong(why)) => why,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn a_line_inherits_the_options_that_it_omits() {
        let ShellStep::Data(mut data) = grammar().parse("GET k --json").unwrap() else { panic!() };
        assert_eq!(data.common().request.format(), Format::Json);
        assert_eq!(data.common().request.timeout, Duration::from_secs(7));
        assert_eq!(data.consistency().unwrap().level, Level::Stale);
        let ShellStep::Data(mut data) = grammar().parse("read k --level linearizable").unwrap()
        else {
            panic!()
        };
        assert_eq!(data.consistency().unwrap().level, Level::Linearizable);
        for flag in ["--server", "--tls", "--user", "--context", "--trace", "--trace-name"] {
            assert!(wrong(&format!("read k {flag} x")).contains(flag), "{flag}");
        }
    }

    #[test]
    fn an_invalid_line_names_the_correct_form() {
        let table = [
            ("read", "Usage: read"),
            ("read a b", "Usage: read"),
            ("write k", "<VALUE>"),
            ("sleep soon", "invalid value"),
            ("kill all", "number"),
            ("status now", "unexpected"),
            ("quorate bench", "run `quorate bench`"),
            ("write k hello world", "quotes"),
            ("watch", "--prefix"),
            ("keys *", "`list PREFIX`"),
            ("get a/ --prefix", "`list PREFIX`"),
            ("wriet k v", "'write'"),
        ];
        for (line, hint) in table {
            let why = wrong(line);
            assert!(why.contains(hint), "{line}: {why}");
        }
        assert!(
            matches!(grammar().parse("help"), Err(ParseError::Help(text)) if text.contains("quit"))
        );
        assert!(matches!(grammar().parse(" # why"), Err(ParseError::Empty)));
        assert!(matches!(grammar().parse("restart n1"), Ok(ShellStep::Restart { .. })));
    }

    #[test]
    fn completion_knows_exactly_what_help_lists() {
        for (mut grammar, has_kill) in [(grammar(), true), (grammar().without_processes(), false)] {
            let names = grammar.names();
            let Err(ParseError::Help(help)) = grammar.parse("help") else { panic!() };
            let entries = help.lines().filter(|line| !line.starts_with("   "));
            for name in entries.filter_map(|line| line.split_whitespace().next()) {
                assert!(names.iter().any(|known| known == name), "{name}");
            }
            assert_eq!(names.iter().any(|name| name == "kill"), has_kill);
        }
    }

    #[test]
    fn keys_are_completed_only_where_one_belongs() {
        let expects_key = |line| grammar().expects_key(&split_words(line).unwrap());
        for line in ["read", "GET", "ls", "list", "watch --prefix"] {
            assert!(expects_key(line), "{line}");
        }
        for line in ["", "write k", "backup", "sleep", "nonsense"] {
            assert!(!expects_key(line), "{line}");
        }
    }

    #[test]
    fn short_steps_are_parsed() {
        let mut grammar = grammar();
        let Ok(ShellStep::Data(data)) = grammar.parse_short_step("W,k,v,-w") else { panic!() };
        assert!(
            matches!(*data, Data::Write(write) if (&*write.key, &*write.value) == ("k", "v,-w"))
        );
        for wrong in ["R,a,b", "W,k", "D", "T,x", "R"] {
            assert!(grammar.parse_short_step(wrong).is_err(), "{wrong}");
        }
        assert!(is_short_step("R,k") && !is_short_step("run.txt"));
    }
}

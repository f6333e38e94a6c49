//! The layout of the help: the everyday commands, all commands in groups, and a command's own options before the shared ones.

use std::fmt::Write as _;

use clap::{Command, CommandFactory};

use super::Cli;

/// The commands of `quorate --help`. Each has a short summary here, so that the list fits one screen.
const EVERYDAY: [(&str, &str); 16] = [
    ("demo", "Watch a write, an election and a repair on a real cluster"),
    ("up", "Start a local cluster, and open a shell"),
    ("down", "Stop the local cluster"),
    ("read", "Print the value of a key"),
    ("write", "Set the value of a key"),
    ("delete", "Delete a key"),
    ("list", "List the keys that have a prefix"),
    ("watch", "Print changes as they happen"),
    ("lock", "Run a command while holding a distributed lock"),
    ("sleep", "Pause for the given time"),
    ("serve", "Run one machine of a cluster: a server and a node"),
    ("init", "Found a cluster on machines that have just started"),
    ("server", "Run only a server, which appoints the coordinator"),
    ("node", "Run only a node, which stores the data"),
    ("status", "Show the health of the cluster"),
    ("recover", "Recover from a disaster, with the best data that is left"),
];

const INTRODUCTION: &str = "{about-with-newline}\n{usage-heading} {usage}\n";

/// Each heading, with its commands.
pub(super) const GROUPS: [(&str, &str); 8] = [
    ("Getting started", "demo up down shell"),
    (
        "Keys",
        "read write delete list ls history undo watch publish spool cursor txn add expire ttl keep",
    ),
    ("Distributed locks, leader election and service discovery", "lock elect register lease"),
    ("Backup, recovery and export", "backup verify recover export import sink"),
    (
        "Running a cluster",
        "serve init server node observe ready status events doctor settings machine shard upgrade",
    ),
    ("Byzantine fault tolerance", "ledger"),
    (
        "Connections, security and access control",
        "context whoami certs auth user role quota device purge",
    ),
    ("Tools", "run sleep trace bench completions manual help"),
];

/// The heading of the commands that [`GROUPS`] lacks.
const UNGROUPED: &str = "Other commands";

/// The long names of the options that most commands have.
const SHARED: &str = "server tls user context trace trace-name timeout output json verbose holding";

/// Returns the clap command, laid out for help output. The layout is slow to build, so normal parsing does not use it.
pub(super) fn command() -> Command {
    let command = Cli::command().mut_subcommands(with_shared_heading);
    let style = *command.get_styles().get_header();
    let mut template = format!("{INTRODUCTION}\n{style}Everyday commands:{style:#}\n");
    for (name, summary) in EVERYDAY {
        let _ = writeln!(template, "  {name:9}{summary}");
    }
    template += "\n`quorate help COMMAND` explains a command. `quorate help --all` lists them all.";
    command.help_template(template)
}

/// Returns the output of `quorate help --all`. To clap, any help is an error.
pub(super) fn all() -> clap::Error {
    let command = Cli::command();
    let style = *command.get_styles().get_header();
    let mut template = INTRODUCTION.to_owned();
    for (heading, entries) in groups(&command) {
        let _ = write!(template, "\n{style}{heading}:{style:#}\n{entries}");
    }
    let _ = write!(template, "\n{style}Options:{style:#}\n{{options}}{{after-help}}");
    let parsed = command.help_template(template).try_get_matches_from(["quorate", "--help"]);
    parsed.expect_err("--help ends the parsing")
}

/// Moves the shared options of a command and its subcommands under a heading of their own.
pub(crate) fn with_shared_heading(command: Command) -> Command {
    // For `context`, the shared options are the command's main options.
    if command.get_name() == "context" {
        return command;
    }
    let is_shared = |long: &str| SHARED.split(' ').any(|shared| shared == long);
    command.mut_subcommands(with_shared_heading).mut_args(|arg| {
        if arg.get_long().is_some_and(is_shared) { arg.help_heading("Shared options") } else { arg }
    })
}

/// Returns each heading with its lines. clap cannot group commands, so we let it render one aligned list and then sort
/// the lines into groups.
fn groups(command: &Command) -> Vec<(&'static str, String)> {
    let list = command.clone().help_template("{subcommands}").render_help().to_string();
    let mut entries: Vec<(&str, String)> = Vec::new();
    for line in list.lines() {
        let Some(word) = line.split_whitespace().next() else { continue };
        // A wrapped description is indented further than a name.
        match entries.last_mut().filter(|_| line.starts_with("   ")) {
            Some((_, entry)) => *entry += &format!("{line}\n"),
            None => entries.push((word, format!("  {}\n", line.trim_start()))),
        }
    }
    let mut groups = Vec::new();
    for (heading, names) in GROUPS {
        let mut lines = String::new();
        for name in names.split(' ') {
            if let Some(at) = entries.iter().position(|(listed, _)| *listed == name) {
                lines += &entries.remove(at).1;
            }
        }
        groups.push((heading, lines));
    }
    if !entries.is_empty() {
        groups.push((UNGROUPED, entries.into_iter().map(|(_, entry)| entry).collect()));
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_everyday_commands_exist_and_fit_one_screen() {
        let mut command = command();
        let help = command.render_long_help().to_string();
        assert!(help.lines().count() < 24 && help.lines().all(|it| it.len() < 80), "{help}");
        for (name, _) in EVERYDAY {
            assert!(command.find_subcommand(name).is_some(), "{name}");
        }
    }

    #[test]
    fn every_command_is_in_a_group() {
        let help = all().to_string();
        assert!(!help.contains(UNGROUPED), "add the command to GROUPS:\n{help}");
        for listed in Cli::command().get_subcommands().filter(|it| !it.is_hide_set()) {
            assert!(help.contains(&format!("\n  {}", listed.get_name())), "{help}");
        }
    }

    #[test]
    fn a_command_without_a_group_is_still_listed() {
        let groups = groups(&Cli::command().subcommand(Command::new("novel")));
        let (heading, lines) = groups.last().unwrap();
        assert_eq!((*heading, lines.trim()), (UNGROUPED, "novel"));
    }

    #[test]
    fn own_options_come_before_shared_ones() {
        let help = command().try_get_matches_from(["quorate", "write", "-h"]).unwrap_err();
        let help = help.to_string();
        let (own, shared) = help.split_once("Shared options:").unwrap();
        assert!(own.contains("--ttl") && !own.contains("--server"), "{help}");
        assert!(shared.contains("--server") && !shared.contains("--ttl"), "{help}");
    }
}

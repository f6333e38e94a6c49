//! Generates `docs/reference/commands.md` from the definitions of the commands.

use std::fmt::Write as _;

use clap::{Arg, Command, CommandFactory};

use super::Cli;
use super::help::{GROUPS, with_shared_heading};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/commands.md");

const INTRODUCTION: &str = "# Commands

This page is generated from the program's help. `quorate help COMMAND` prints the same text.

Options may come before or after the command. An option marked † can also be set in the environment, for example with
`QUORATE_SERVER` for `--server`. See also the [exit codes](exit-codes.md).
";

fn page() -> String {
    let mut program = Cli::command().mut_subcommands(with_shared_heading);
    program.build();
    let mut text = format!("{INTRODUCTION}\n");
    let mut sections = String::new();
    for (heading, names) in GROUPS {
        let names: Vec<_> = names.split(' ').filter(|name| *name != "help").collect();
        let links: Vec<_> = names.iter().map(|it| format!("[`{it}`](#quorate-{it})")).collect();
        writeln!(text, "* **{heading}:** {}", links.join(", ")).unwrap();
        writeln!(sections, "\n## {heading}").unwrap();
        for name in names {
            describe(program.find_subcommand(name).unwrap(), &mut sections);
        }
    }
    text +=
        "\n## Shared options\n\nMost commands that connect to a cluster accept these options.\n";
    let shared = program.find_subcommand("write").unwrap().get_arguments();
    text += &table(shared.filter(|arg| arg.get_help_heading() == Some("Shared options")));
    text + &sections
}

/// Appends the section of a command, and those of its subcommands.
fn describe(command: &Command, text: &mut String) {
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    writeln!(text, "\n### {}\n\n{}", command.get_bin_name().unwrap(), escape(&about)).unwrap();
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    writeln!(text, "\n```text\n{}", usage.join("\n")).unwrap();
    if let Some(examples) = command.get_after_help() {
        writeln!(text, "\n{examples}").unwrap();
    }
    *text += "```\n";
    let own = command.get_arguments();
    *text += &table(own.filter(|arg| arg.get_help_heading() != Some("Shared options")));
    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() && subcommand.get_name() != "help" {
            describe(subcommand, text);
        }
    }
}

fn table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let listed = arguments.filter(|arg| !arg.is_hide_set());
    let listed = listed.filter(|arg| !matches!(arg.get_long(), Some("help" | "version")));
    let rows: String = listed.map(row).collect();
    if rows.is_empty() {
        rows
    } else {
        format!("\n| Argument | Description |\n| --- | --- |\n{rows}")
    }
}

fn row(arg: &Arg) -> String {
    let mut help =
        arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<_> = values.iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            write!(help, " [values: {}]", values.join(", ")).unwrap();
        }
        if let Some(default) = arg.get_default_values().first() {
            write!(help, " [default: `{}`]", default.display()).unwrap();
        }
    }
    let mark = if arg.get_env().is_some() { " †" } else { "" };
    let cells = [format!("`{arg}`{mark}"), escape(&help).replace('\n', " ")];
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

/// Escapes the characters outside code spans that Markdown would read as HTML or as emphasis.
fn escape(text: &str) -> String {
    let parts = text.split('`').enumerate().map(|(index, part)| match index % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("`")
}

#[test]
fn the_command_reference_is_current() {
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(PAGE, page()).unwrap();
    }
    let is_current = std::fs::read_to_string(PAGE).unwrap() == page();
    assert!(is_current, "run this test with UPDATE_GOLDENFILES=1");
}

//! The program `quorate-ledger`: runs, uses and audits a ledger. `quorate ledger ...` executes it.
//!
//! The program is separate from `quorate` because a ledger has a different trust model: no command trusts a single
//! machine.
//!
//! The modules are:
//! * `args`: the command line.
//! * `data`: the commands that read and write keys.
//! * `admin`: keys, writers, replacements, receipts, the audit and the status.
//! * `serve`: runs one machine.
//! * `up`, `local`: run a whole ledger on this machine.
//! * `connect`: finds the ledger.
//! * `files`: the ledger file, secret keys and receipts.
//!
//! The program has no interactive shell, and no command that needs a clock. The protocol is implemented in the
//! `quorate-ledger` library.

mod args;
mod data;
mod admin;
mod serve;
mod up;
mod local;
mod connect;
mod files;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::invocation::{self, Parsed, format_of, options_after_command};
use quorate_cli_io::process::block_on;
use quorate_local_cluster::control;

use args::{Cli, Command};

fn main() -> ExitCode {
    invocation::main(parse, run)
}

fn parse(words: &[OsString]) -> Parsed<Command> {
    let root = Cli::command();
    let words = options_after_command(&root, words);
    let matches = root.try_get_matches_from(words)?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut Cli::command()))?;
    Ok((cli.command, format_of(&matches)))
}

fn run(command: Command) -> Result<Code, Failure> {
    match command {
        Command::Up(args) => up::up(&args),
        Command::Down(dir) => {
            block_on(control::down(&local::ledger_dir(dir)?, "quorate ledger up"))
        }
        Command::Kill { seat, dir } => block_on(local::kill(&local::ledger_dir(dir)?, seat)),
        Command::Restart { seat, dir } => block_on(local::restart(&local::ledger_dir(dir)?, seat)),
        Command::Serve(args) => serve::serve(args),
        Command::Data(command) => block_on(data::run(command)),
        Command::Status(args) => block_on(admin::status::status(&args)),
        Command::Admin(command) => block_on(admin::run(command)),
    }
}

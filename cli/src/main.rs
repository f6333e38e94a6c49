//! The `quorate` binary: the command line, the shell, and the processes of a cluster.
//!
//! The commands, grouped by audience:
//!
//! * `data`: applications and their developers (read, write, watch, lock and so on).
//! * `shell`: the same users, at a prompt or in a script.
//! * `admin`: operators.
//! * `daemon`: service managers, which run a server, a node, or both.
//! * `up`, `demo`, `bench`, `trace`: people who try out, measure or debug Quorate.
//! * `ledger`: users of the separate program `quorate-ledger`.
//!
//! `args` defines the command line, and `sources` and `archive` read states without a cluster.
//! The code that these commands share with those of the layers is in `cli-support/`.
//!
//! The protocol is in the libraries, not here. The commands of a layer, such as `device`, `spool` and `sink`, are in its crate.

mod data;
mod shell;
mod admin;
mod daemon;
mod up;
mod demo;
mod bench;
mod trace;
mod ledger;
mod archive;
mod sources;
mod wildcard;
mod args;

use std::process::ExitCode;

use clap::CommandFactory;

use admin::{certs, doctor, machine, recover, settings, status, upgrade, users};
use args::{Certs, Cli, Command, UpgradeCommand, invocation};
use data::running;
use quorate_cli_io::args::ConnectArgs;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::process::block_on;
use quorate_cli_io::{connect, context, logging, output};

#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    quorate_cli_io::invocation::main(invocation::parse, run)
}

fn run(command: Command) -> Result<Code, Failure> {
    match command {
        Command::Demo => demo::demo(),
        Command::Up(args) => up::up(args),
        Command::Down { data } => block_on(quorate_local_cluster::control::down(
            &data.unwrap_or_else(connect::data_dir),
            "quorate up",
        )),
        Command::Ledger { arguments } => Err(ledger::exec(&arguments)),
        Command::Serve(args) => daemon::serve(&args),
        Command::Server(args) => daemon::server(args),
        Command::Node(args) => daemon::node(args),
        Command::Sink(command) => quorate_sink::run(&command),
        Command::Observe(args) => daemon::observe(args),
        Command::Ready(args) => block_on(daemon::ready(&args)),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
            output::print_data(script)?;
            Ok(Code::Done)
        }
        Command::RunHeld { parent, command } => running::held_command(parent, &command),
        Command::RunGuard { command, group } => running::guard(command, group),
        Command::Sleep { ms } => {
            std::thread::sleep(std::time::Duration::from_millis(ms));
            Ok(Code::Done)
        }
        Command::Doctor(args) => client(&args.connect.clone(), doctor::doctor(args)),
        Command::Context(command) => context::context(command, connect::local_cluster().as_deref()),
        Command::Manual => {
            let mut page = Vec::new();
            clap_mangen::Man::new(Cli::command()).render(&mut page).map_err(Failure::usage)?;
            output::print_data(page)?;
            Ok(Code::Done)
        }
        Command::Certs(Certs::Init(args)) => certs::init(&args.authority),
        Command::Certs(Certs::Issue(args)) => certs::issue(&args),
        Command::Certs(Certs::Renew(args)) => certs::renew(&args),
        Command::Certs(Certs::Revoke(args)) => client(&args.operator.connect, certs::revoke(&args)),
        Command::Auth { command, operator } => {
            client(&operator.connect, users::auth(command, &operator))
        }
        Command::User { command, operator } => {
            client(&operator.connect, users::user(command, &operator))
        }
        Command::Role { command, operator } => {
            client(&operator.connect, users::role(command, &operator))
        }
        Command::Quota { command, operator } => {
            client(&operator.connect, admin::quotas::quota(command, &operator))
        }
        Command::Device { command, output, operator } => {
            client(&operator.connect, quorate_mqtt::device(command, &operator, output.format()))
        }
        Command::Bench(args) => client(&args.connect.clone(), bench::bench(args)),
        Command::Trace(args) => trace::trace(&args),
        Command::Data(mut args) => {
            let connect = args.common().connect.clone();
            client(&connect, data::data(&connect, *args))
        }
        Command::Spool(args) => client(&args.connect.clone(), quorate_spool::spool(args)),
        Command::Verify { source, key, connect, output } => {
            client(&connect, data::offline::verify(&source, (&connect, &key), output.format()))
        }
        Command::Shell(args) => client(&args.connect.clone(), shell::shell(args)),
        Command::Run(args) => client(&args.connect.clone(), shell::run(args)),
        Command::Status(args) => client(&args.connect.clone(), status::status(args)),
        Command::Events(args) => client(&args.connect.clone(), admin::events::events(args)),
        Command::Machine { command, operator } => {
            client(&operator.connect, machine::machine(command, &operator))
        }
        Command::Shard { command, output, operator } => client(
            &operator.connect,
            quorate_shards::commands::run(command, &operator, output.format()),
        ),
        Command::Upgrade { command: UpgradeCommand::Finish, operator } => {
            client(&operator.connect, upgrade::finish(&operator))
        }
        Command::Purge(args) => client(&args.operator.connect, admin::purge::purge(&args)),
        Command::Init(args) => client(&args.operator.connect.clone(), recover::init(args)),
        Command::Recover(args) => client(&args.operator.connect.clone(), recover::recover(args)),
        Command::Settings(args) => client(&args.connect.clone(), settings::settings(args)),
    }
}

/// Runs a command against a cluster, and records a trace if `--trace` is given.
fn client(
    connect: &ConnectArgs,
    work: impl Future<Output = Result<Code, Failure>>,
) -> Result<Code, Failure> {
    let _trace = logging::trace_only("client", &connect.tracing);
    block_on(work)
}

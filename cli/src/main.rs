//! The `quorate` binary: the command line, the shell, and the processes of a cluster.
//!
//! * `args`: command-line arguments; `discover`: finds the cluster to connect to.
//! * `session`: runs commands; `grammar`, `shell`, `terminal`: read them from a prompt or a script; `value`: parses
//!   values.
//! * `keys`, `txn`, `watch`, `lock`, `backup`: the commands on keys.
//! * `daemon`, `serve`: run a server, a node, or both; `http`: the dashboard, health checks and metrics.
//! * `admin`, `machine`, `status`, `doctor`, `users`, `certs`: administration.
//! * `bench`: measures a cluster; `trace`: shows recorded traces.
//! * `up`: runs a whole cluster on this machine, as real processes.
//! * `output`, `exit`, `logging`, `signals`: output, exit codes, logs and traces, Unix signals.
//!
//! The protocol is in the libraries, not here.

mod args;
mod discover;
mod session;
mod grammar;
mod shell;
mod terminal;
mod value;
mod keys;
mod txn;
mod watch;
mod lock;
mod backup;
mod daemon;
mod serve;
mod http;
mod admin;
mod machine;
mod status;
mod doctor;
mod users;
mod certs;
mod bench;
mod trace;
mod up;
mod output;
mod exit;
mod logging;
mod signals;

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser};

use args::{Cli, Command, ConnectArgs};
use exit::{Code, Failure};

fn main() -> ExitCode {
    let typed = Cli::try_parse().unwrap_or_else(|mut error| {
        if error.kind() == ErrorKind::InvalidUtf8 {
            output::print_message(
                "quorate: arguments must be UTF-8; read other values from standard input (-) or \
                 from a file (@FILE)",
            );
        }
        // In `write k -v`, clap takes -v for a flag.
        if error.kind() == ErrorKind::MissingRequiredArgument
            && error.to_string().contains("<KEY> <VALUE>\n")
        {
            let tip = "for a value that begins with a dash: @=-v".into();
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
        }
        error.exit()
    });
    ExitCode::from(match run(typed.command) {
        Ok(code) => code as u8,
        Err(failure) => {
            if !failure.is_stdout_closed() {
                output::print_message(&format!("quorate: {failure}"));
            }
            failure.status
        }
    })
}

fn run(command: Command) -> Result<Code, Failure> {
    match command {
        Command::Up(typed) => up::up(typed),
        Command::Down { data } => block_on(up::down(&data.unwrap_or_else(discover::data_dir))),
        Command::Serve(typed) => serve::serve(&typed),
        Command::Server(typed) => daemon::server(typed),
        Command::Node(typed) => daemon::node(typed),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "quorate", &mut script);
            output::print_data(script)?;
            Ok(Code::Done)
        }
        Command::RunHeld { parent, command } => lock::held_command(parent, &command),
        Command::Sleep { ms } => {
            std::thread::sleep(std::time::Duration::from_millis(ms));
            Ok(Code::Done)
        }
        Command::Doctor(typed) => client(&typed.connect.clone(), doctor::doctor(typed)),
        Command::Manual => {
            let mut page = Vec::new();
            clap_mangen::Man::new(Cli::command()).render(&mut page).map_err(Failure::usage)?;
            output::print_data(page)?;
            Ok(Code::Done)
        }
        Command::Certs(typed) => certs::certs(typed),
        Command::User { command, operator } => {
            client(&operator.connect, users::user(command, &operator))
        }
        Command::Role { command, operator } => {
            client(&operator.connect, users::role(command, &operator))
        }
        Command::Bench(typed) => client(&typed.connect.clone(), bench::bench(typed)),
        Command::Trace(typed) => trace::trace(&typed),
        Command::Data(mut typed) => {
            let connect = typed.common().connect.clone();
            client(&connect, session::data(&connect, *typed))
        }
        Command::Verify { file, output } => backup::verify(&file, output.format()),
        Command::Shell(typed) => client(&typed.connect.clone(), shell::shell(typed)),
        Command::Run(typed) => client(&typed.connect.clone(), shell::run(typed)),
        Command::Status(typed) => client(&typed.connect.clone(), status::status(typed)),
        Command::Machine { command, operator } => {
            client(&operator.connect, machine::machine(command, &operator))
        }
        Command::Rebuild(typed) => client(&typed.operator.connect.clone(), admin::rebuild(typed)),
        Command::AbandonData { yes, operator } => {
            client(&operator.connect, admin::abandon_data(yes, &operator))
        }
        Command::Settings(typed) => client(&typed.connect.clone(), admin::settings(typed)),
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

/// Runs `work` on this thread.
fn block_on<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(Failure::cannot("start"))?.block_on(work)
}

//! The commands that read and write keys, for applications and their developers.
//!
//! * `keys`, `delete`, [`tree`], `txn`, `undo`, `watch`, `cursor`, `lock`, `register`, `lease`, `whoami`, `backup`:
//!   the commands.
//! * `import`, `directory`: make a prefix equal to a directory or a file. `diff` shows the changes, also for `undo`.
//! * [`running`]: the user's command, which must not outlive its lock.
//! * `offline`: reads an archive or one machine's files, for `--from`.
//! * `etcd`: copies from or to a running etcd.
//! * [`hints`]: suggests another command if a command finds nothing.
//! * `origin`: reports which node answered a read, and which nodes agreed.
//! * [`shards`]: adapts the commands to a sharded cluster.
//! * `at`: resolves `--at` to a revision.

mod keys;
mod delete;
pub(crate) mod tree;
mod txn;
mod diff;
mod undo;
mod directory;
mod import;
mod watch;
mod lock;
pub(crate) mod running;
mod register;
mod lease;
mod whoami;
mod cursor;
mod origin;
pub(crate) mod backup;
pub(crate) mod offline;
mod etcd;
pub(crate) mod hints;
pub(crate) mod shards;
mod at;

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_cli_io::data::statements::Statements;
use quorate_client::router::Router;

use self::hints::DirectoryHint;
use crate::args::Data;
use quorate_cli_io::args::ConnectArgs;
use quorate_cli_io::connect::{ClusterTarget, data_dir};
use quorate_cli_io::data::value::take_value;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::output::{
    CommandOutput, is_at_terminal, print_data, print_error, print_message,
};

use quorate_cli_io::connect::STATUS_TIMEOUT;

/// The input that a command reads from files and standard input before it connects.
#[derive(Default)]
pub(crate) struct Input {
    value: Vec<u8>,
    if_value: Option<Vec<u8>>,
    txn: Statements,
    etcd: Option<etcd::EtcdAccess>,
    /// The time that it then took to connect.
    connecting: Duration,
    /// Whether the command runs interactively, so that it may prompt the user.
    pub(crate) may_ask: bool,
}

impl Input {
    /// Reads the input of `command`. See [`take_value`] for `stdin_is_free`.
    pub(crate) fn take(command: &Data, stdin_is_free: bool) -> Result<Self, Failure> {
        let mut input = Self::default();
        match command {
            Data::Write(args) => {
                input.value = take_value(&args.value, stdin_is_free)?;
                let stdin_is_free = stdin_is_free && args.value != "-";
                let if_value = args.if_value.as_deref();
                input.if_value = if_value.map(|it| take_value(it, stdin_is_free)).transpose()?;
            }
            Data::Delete(args) => {
                let if_value = args.if_value.as_deref();
                input.if_value = if_value.map(|it| take_value(it, stdin_is_free)).transpose()?;
            }
            Data::Publish(args) => input.value = take_value(&args.value, stdin_is_free)?,
            Data::Register(args) => input.value = take_value(&args.value, stdin_is_free)?,
            Data::Txn(args) => {
                input.txn = Statements::take(&args.lines, args.file.as_deref(), stdin_is_free)?;
            }
            Data::Import(args)
                if args.file.as_deref() == Some(Path::new("-")) && !stdin_is_free =>
            {
                return Err(Failure::usage(
                    "cannot read from standard input, because it is in use for commands; specify a file",
                ));
            }
            Data::Import(args) => {
                input.etcd =
                    etcd::EtcdAccess::take(args.from_etcd.as_deref(), &args.etcd, stdin_is_free)?;
            }
            Data::Export(args) => {
                input.etcd =
                    etcd::EtcdAccess::take(args.to_etcd.as_deref(), &args.etcd, stdin_is_free)?;
            }
            _ => {}
        }
        Ok(input)
    }
}

/// Runs a single command: prints its data, and returns the exit code.
pub(crate) async fn data(connect: &ConnectArgs, mut command: Data) -> Result<Code, Failure> {
    let mut input = Input { may_ask: is_at_terminal(), ..Input::take(&command, true)? };
    let request = command.common().request;
    let raw = matches!(&command, Data::Read(read) if read.raw);
    if let Some(done) = offline::run_if_named(&command).await {
        return done.map(|()| Code::Done);
    }
    let target = ClusterTarget::with_login_via(connect, command.via())?;
    let began = Instant::now();
    let client = via(&target.connect(request.timeout).await?, &command)?;
    input.connecting = began.elapsed();
    let hint = DirectoryHint::of(&mut command);
    let mut reply = answer(&client, command, input).await?;
    if let Some(reply) = &mut reply {
        let data = if raw { reply.data.take() } else { reply.for_command(request.format()) };
        data.map(print_data).transpose()?;
        if reply.code != Code::Done {
            print_error(request.format(), reply.code, &reply.note);
        }
    }
    if let Some(hint) = hint {
        hint.print(&client, reply.as_ref()).await;
    }
    Ok(reply.map_or(Code::Done, |reply| reply.code))
}

/// Runs a command. Returns `None` if it has printed its output already.
pub(crate) async fn answer(
    client: &Router,
    mut command: Data,
    input: Input,
) -> Result<Option<CommandOutput>, Failure> {
    if let Some(done) = offline::run_if_named(&command).await {
        return done.map(|()| None);
    }
    let is_verbose = command.common().request.verbose;
    let connecting = input.connecting;
    let slowest = client.connection().slowest_address().filter(|(_, late)| *late <= connecting);
    let (outcome, times) =
        quorate_client::router::timed(run(&via(client, &command)?, command, input)).await;
    match outcome {
        Ok(reply) => {
            let origin = reply.as_ref().map_or("", |reply| reply.origin.as_str());
            if is_verbose && !origin.is_empty() {
                print_message(origin);
                if let Some(times) = times {
                    print_message(&times.after(connecting).describe(slowest));
                }
            }
            Ok(reply)
        }
        Err(failure) => Err(explain_outage(client, failure).await),
    }
}

/// The client for a command that may have `--via`.
fn via(client: &Router, command: &Data) -> Result<Router, Failure> {
    command.via().map_or_else(|| Ok(client.clone()), |at| client.via(at).map_err(Failure::usage))
}

/// If the cluster is unavailable, adds a hint to the error that lists the machines the cluster is waiting for.
async fn explain_outage(client: &Router, failure: Failure) -> Failure {
    if !failure.is(Code::Unavailable) && !failure.is(Code::Unknown) {
        return failure;
    }
    let Ok((address, server)) = Operator::new(client).status(STATUS_TIMEOUT).await.server else {
        return failure;
    };
    let Some(what) = server.waiting_for else { return failure };
    let here = RuntimeFile::read(&data_dir()).ok().flatten();
    let remedy = match here {
        Some(here) if here.addresses().contains(&address) => {
            "\nstart the machines that are down with `quorate up restart`"
        }
        _ => "",
    };
    failure.hint(format!("the cluster is waiting for {what}{remedy}"))
}

async fn run(
    client: &Router,
    command: Data,
    input: Input,
) -> Result<Option<CommandOutput>, Failure> {
    Ok(Some(match command {
        Data::Read(args) => keys::read(client, args).await?,
        Data::Write(args) => keys::write(client, args, input.value, input.if_value).await?,
        Data::Delete(args) => {
            return delete::delete(client, args, input.if_value, input.may_ask).await;
        }
        Data::Add(args) => txn::add(client, args).await?,
        Data::Ttl(args) => keys::ttl(client, args).await?,
        Data::Expire(args) => keys::expire(client, args).await?,
        Data::Keep(args) => keys::keep(client, args).await?,
        Data::Txn(args) => txn::txn(client, args, input.txn).await?,
        Data::List(args) => return keys::list(client, args).await,
        Data::Ls(args) => return tree::ls(client, args).await,
        Data::History(args) => return watch::history(client, args).await.map(|()| None),
        Data::Undo(args) => undo::undo(client, &args, input.may_ask).await?,
        Data::Watch(args) => {
            match (&args.cursor, &args.until) {
                (Some(name), _) => cursor::watch(client, &args, name).await?,
                (None, Some(value)) => watch::until(client, &args, value).await?,
                (None, None) => watch::watch(client, args).await?,
            }
            return Ok(None);
        }
        Data::Publish(args) => keys::publish(client, args, input.value).await?,
        Data::Cursor(command) => return cursor::cursor(client, command).await,
        Data::Lease(command) => return lease::lease(client, command).await,
        Data::Whoami { common } => whoami::whoami(client, common.request).await?,
        Data::Lock(args) => return lock::lock(client, args).await,
        Data::Elect(args) => return lock::elect(client, args).await,
        Data::Register(args) => {
            return register::register(client, &args, input.value).await.map(|()| None);
        }
        Data::Backup(args) => return backup::backup(client, args, false).await.map(|()| None),
        Data::Export(args) => {
            let to = &args.backup;
            match input.etcd {
                Some(etcd) => etcd::export(client, &args, etcd).await?,
                None if directory::is_named(&to.file) && to.keep.is_none() && !to.partial => {
                    directory::export(client, to).await?;
                }
                None => backup::backup(client, args.backup, true).await?,
            }
            return Ok(None);
        }
        Data::Import(args) if import::is_by_diff(&args) => {
            import::import(client, &args, input.may_ask).await?
        }
        Data::Import(args) => {
            match input.etcd {
                Some(etcd) => etcd::import(client, &args, etcd).await?,
                None => backup::import(client, &args).await?,
            }
            return Ok(None);
        }
    }))
}

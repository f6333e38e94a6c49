//! `quorate ledger up`: a whole ledger on this machine, as real processes.

use std::time::Duration;

use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::process::POLL_INTERVAL;
use quorate_cli_io::local::runtime::{Lock, RuntimeFile};
use quorate_cli_io::local::{LEDGER_FILE, data_flag, existing_nodes};
use quorate_cli_io::logging;
use quorate_cli_io::output::print_message;
use quorate_cli_io::process::block_on;
use quorate_cli_io::signals::{self, Signals};
use quorate_ledger::format::{AdminAction, Motion, SignedMotion, Status, WriterPermissions};
use quorate_ledger::survey::SurveyedMachine;
use quorate_ledger::{Error, Ledger, LedgerFile, Options, PublicKey, SecretKey};
use quorate_local_cluster::cluster::{ASK_TIMEOUT, Cluster};
use quorate_local_cluster::{control, ports};
use quorate_protocol::units::counted;
use rustix::process::Signal;
use tokio::time::Instant;

use crate::args::LedgerUp;
use crate::connect::check_running;
use crate::files::{LOCAL_ADMINISTRATOR, LOCAL_WRITER, read_file, read_identity};
use crate::local;

/// The interval between checks for machines that have exited.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(100);

/// The time allowed for the machines to replay their blocks.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn up(args: &LedgerUp) -> Result<Code, Failure> {
    logging::parse_filter(&args.log)?;
    if existing_nodes(&args.data) > 0 {
        let why = format!(
            "{} already contains a cluster; choose another directory with --data",
            args.data.display()
        );
        return Err(Failure::usage(why));
    }
    let flag = data_flag(&args.data);
    if args.data.join(LEDGER_FILE).exists() && check_running(&args.data).is_ok() {
        return Err(Failure::usage(format!(
            "a ledger is already running in {}; to start its stopped machines, run `quorate \
             ledger restart{flag}`; to stop the ledger, run `quorate ledger down{flag}`",
            args.data.display()
        )));
    }
    let lock = Lock::take(&args.data)?;
    let dir = std::path::absolute(&args.data).map_err(Failure::cannot("find the directory"))?;
    let mut runtime = RuntimeFile::new(&args.log, args.trace.as_deref())?;
    runtime.lies = args.lie.iter().map(|(seat, lie)| (seat.0.into(), lie.to_string())).collect();
    let mut cluster = Cluster::new(dir.clone(), runtime, args.detach);
    block_on(async {
        let mut signals = Signals::listen(&[Signal::TERM, Signal::INT, Signal::HUP])?;
        let started = tokio::select! {
            started = start(&mut cluster, args) => started,
            signal = signals.next() => {
                Err(Failure::unavailable(format!("received {} before the ledger became available", signals::name(signal))))
            }
        };
        let outcome = match started {
            Ok(()) if args.detach => {
                print_message(&format!(
                    "the ledger is running in the background; stop it with: quorate ledger \
                     down{flag}"
                ));
                return Ok(Code::Done);
            }
            Ok(()) => {
                lock.close_on_exec();
                print_message(
                    "the ledger runs until you press Ctrl-C; use it from another terminal",
                );
                supervise(&mut cluster, &mut signals).await;
                Ok(Code::Done)
            }
            Err(failure) => Err(failure),
        };
        control::stop(&dir).await?;
        control::stop_processes(&cluster.runtime.processes().copied().collect::<Vec<_>>()).await;
        control::sweep(&dir, None);
        outcome
    })
}

/// Reports machines that exit, until a signal arrives.
async fn supervise(cluster: &mut Cluster, signals: &mut Signals) {
    let mut ticks = tokio::time::interval(SUPERVISE_INTERVAL);
    loop {
        tokio::select! {
            signal = signals.next() => {
                return print_message(&format!("{}: stopping", signals::name(signal)));
            }
            _ = ticks.tick() => cluster.reap(),
        }
    }
}

/// Starts all machines, and waits until they answer.
async fn start(cluster: &mut Cluster, args: &LedgerUp) -> Result<(), Failure> {
    let _lock = control::lock(&cluster.dir).await?;
    let port_lock = ports::lock().await;
    let file = open_file(cluster, args)?;
    for (seat, member) in file.members() {
        if let Some(why) = local::replaced(&file, seat) {
            print_message(&why);
            continue;
        }
        let lie = args.lie.iter().rfind(|(liar, _)| *liar == seat);
        let lie = lie.map(|(_, lie)| format!("  lies: {lie}")).unwrap_or_default();
        match local::start_machine(cluster, seat, member) {
            Ok(process) => {
                print_message(&format!("{seat}  {}  process {}{lie}", member.address, process.pid));
            }
            // Continue, because the other machines may be enough for a quorum.
            Err(failure) => print_message(&failure.to_string()),
        }
    }
    drop(port_lock);
    if cluster.runtime.nodes.len() < file.weak_quorum() {
        return Err(Failure::unavailable("too few machines have started"));
    }
    if cluster.runtime.lies.len() > file.liars_max() {
        print_message(&format!(
            "warning: --lie specifies too many machines; this ledger tolerates only {}",
            counted(file.liars_max(), "faulty machine")
        ));
    }
    let identity = cluster.dir.join(LOCAL_WRITER);
    let administrator = read_identity(&cluster.dir.join(LOCAL_ADMINISTRATOR))?;
    let ledger = Ledger::new(file, Some(administrator.clone()));
    let honest = cluster.runtime.nodes.len().saturating_sub(cluster.runtime.lies.len());
    let deadline = Instant::now() + SERVE_TIMEOUT;
    let is_ready = |(_, status): &(&SurveyedMachine, &Status)| status.hears.len() + 1 >= honest;
    while ledger.survey(ASK_TIMEOUT).await.statuses().filter(is_ready).count() < honest {
        if Instant::now() >= deadline {
            return Err(Failure::unavailable(format!(
                "the machines are not responding; see the logs in {}",
                cluster.dir.display()
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let writer = read_identity(&identity)?.public();
    if let Err(why) = allow_first_writer(&ledger, &administrator, writer).await {
        print_message(&format!("warning: the local key may not be allowed to write: {why}"));
    }
    if args.detach {
        cluster.runtime.supervisor = None;
        cluster.runtime.write(&cluster.dir)?;
    }
    let file = cluster.dir.join(LEDGER_FILE);
    let identity = identity.display();
    print_message(&format!(
        "to use it from other directories: export QUORATE_LEDGER={} QUORATE_IDENTITY={identity}",
        file.display()
    ));
    Ok(())
}

/// Allows the local key to write everything, if the ledger has had no motion yet.
async fn allow_first_writer(
    ledger: &Ledger,
    administrator: &SecretKey,
    writer: PublicKey,
) -> Result<(), Error> {
    let options = Options::default();
    let after = ledger.permissions(options).await?.last_motion.request;
    let file = ledger.file();
    if after != *file.id() {
        return Ok(());
    }
    let name = "local".parse().expect("it is a name");
    let permissions = WriterPermissions { name, prefixes: vec!["".into()], quota_bytes: u64::MAX };
    let motion =
        Motion { file: file.digest(), after, action: AdminAction::Allow(writer, permissions) };
    let signed = SignedMotion::new(motion).approved_by(file.id(), administrator);
    ledger.administer(signed, options.timeout).await.map(drop)
}

fn open_file(cluster: &Cluster, args: &LedgerUp) -> Result<LedgerFile, Failure> {
    let path = cluster.dir.join(LEDGER_FILE);
    let existing = path.exists().then(|| read_file(&path)).transpose()?;
    let wanted = args.machines.as_deref().and_then(|count| count.parse().ok());
    let count = existing.as_ref().map_or(wanted.unwrap_or(4), LedgerFile::machines);
    if wanted.is_some_and(|wanted| wanted != count) {
        return Err(Failure::usage(format!(
            "this ledger has {count} machines, and that number cannot change; choose another \
             directory with --data"
        )));
    }
    if let Some((seat, _)) = args.lie.iter().find(|(seat, _)| usize::from(seat.0) > count) {
        return Err(Failure::usage(format!(
            "--lie specifies {seat}, but the machines are numbered 1 to {count}"
        )));
    }
    existing.map_or_else(|| local::found(&cluster.dir, count as u32), Ok)
}

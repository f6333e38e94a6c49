//! The files and processes of a ledger on this machine.
//!
//! ```text
//! DIR/ledger.json                         the ledger file
//! DIR/administrator.key, writer.key       the keys that sign local commands
//! DIR/machine-1, machine-1.log, ...       data and logs
//! ```

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_cli_io::connect::data_dir;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::LEDGER_FILE;
use quorate_cli_io::local::process::Process;
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::output::print_message;
use quorate_ledger::format::{Administrators, Member, Seat, Setup};
use quorate_ledger::shell::make_key;
use quorate_ledger::{LedgerFile, SecretKey};
use quorate_local_cluster::cluster::Cluster;
use quorate_local_cluster::{control, ports};
use quorate_protocol::ids::NodeId;

use crate::args::{LEDGER_PORT, LocalDir};
use crate::connect::stopped;
use crate::files::{LOCAL_ADMINISTRATOR, LOCAL_WRITER, NewFile, read_file};

/// Returns the directory of a local ledger. Fails for a directory without a ledger file, because that directory may
/// hold a cluster.
pub(crate) fn ledger_dir(args: LocalDir) -> Result<PathBuf, Failure> {
    let dir = args.data.unwrap_or_else(data_dir);
    if dir.join(LEDGER_FILE).exists() {
        return Ok(dir);
    }
    Err(Failure::usage(format!(
        "{} contains no ledger; start one with `quorate ledger up`, or specify its directory with \
         --data",
        dir.display()
    )))
}

/// Creates the keys and the ledger file for a new ledger.
pub(crate) fn found(dir: &Path, machines: u32) -> Result<LedgerFile, Failure> {
    let mut founders = Vec::new();
    for (slot, address) in (1..).zip(ports::one_each(LEDGER_PORT + 1, machines)?) {
        let key = make_key(&dir.join(format!("machine-{slot}"))).map_err(Failure::usage)?;
        founders.push(Member { key, address });
    }
    let administrator = SecretKey::generate();
    let administrators = Administrators::only(administrator.public());
    let setup = Setup { machines: founders, administrators };
    let file = LedgerFile::found("local", setup).map_err(Failure::usage)?;
    NewFile::secret(&dir.join(LOCAL_ADMINISTRATOR))?.save(administrator.to_text())?;
    NewFile::secret(&dir.join(LOCAL_WRITER))?.save(SecretKey::generate().to_text())?;
    NewFile::public(&dir.join(LEDGER_FILE))?.save(file.to_json())?;
    Ok(file)
}

/// Returns an explanation if the machine in `seat` is a replacement, and therefore not managed in this directory.
pub(crate) fn replaced(file: &LedgerFile, seat: Seat) -> Option<String> {
    let member = file.member(seat).filter(|it| file.first().seat_of(&it.key).is_none())?;
    Some(format!(
        "{seat}  {}  is a replacement; start it with `quorate ledger serve`",
        member.address
    ))
}

/// Starts a machine. If the runtime file assigns a lie (a simulated Byzantine fault) to the machine, the machine starts
/// with that fault enabled.
pub(crate) fn start_machine(
    cluster: &mut Cluster,
    seat: Seat,
    member: &Member,
) -> Result<Process, Failure> {
    // Check the address before starting the machine. The machine's own error message would suggest --listen, which does
    // not help with a local ledger.
    if let Err(error) = TcpListener::bind(&member.address) {
        return Err(Failure::unavailable(format!(
            "{seat} cannot listen on {}: {error}; the ledger file requires this address, so stop \
             the program that uses it. If that is another local ledger, run `quorate ledger down` \
             in its directory",
            member.address
        )));
    }
    let program = std::env::current_exe().map_err(Failure::cannot("find this program"))?;
    let slot = u32::from(seat.0);
    let name = format!("machine-{}", seat.0);
    let mut command = Command::new(program);
    command.args(["serve", "--log", &cluster.runtime.log]);
    command.arg("--ledger").arg(cluster.dir.join(LEDGER_FILE));
    command.arg("--data").arg(cluster.dir.join(&name));
    if let Some(lie) = cluster.runtime.lies.get(&slot) {
        command.args(["--lie", lie]);
    }
    if let Some(dir) = &cluster.runtime.trace {
        command.arg("--trace").arg(dir).args(["--trace-name", &name]);
    }
    cluster.start_other_machine(slot, command)
}

pub(crate) async fn kill(dir: &Path, seat: Seat) -> Result<Code, Failure> {
    RuntimeFile::read(dir)?.ok_or_else(|| stopped(dir))?;
    control::kill(dir, NodeId(seat.0.into())).await.map(|()| Code::Done)
}

/// Restarts the machine in the `wanted` seat, killing it first if it is running. If `wanted` is `None`, starts all
/// machines that are down.
pub(crate) async fn restart(dir: &Path, wanted: Option<Seat>) -> Result<Code, Failure> {
    RuntimeFile::read(dir)?.ok_or_else(|| stopped(dir))?;
    let (mut cluster, _lock) = control::open(dir).await?;
    let file = read_file(&dir.join(LEDGER_FILE))?;
    if let Some(seat) = wanted.filter(|seat| file.member(*seat).is_none()) {
        let count = file.machines();
        return Err(Failure::usage(format!(
            "{seat} does not exist; the machines are numbered 1 to {count}"
        )));
    }
    // Hold the port lock, so that no other cluster takes the machines' ports during the restart.
    let _port_lock = ports::lock().await;
    let mut is_any_due = false;
    for (seat, member) in file.members() {
        let entry = cluster.runtime.nodes.iter().find(|it| it.slot == u32::from(seat.0));
        let running = entry.map(|it| it.process).filter(Process::is_alive);
        if !wanted.map_or(running.is_none(), |wanted| wanted == seat) {
            continue;
        }
        is_any_due = true;
        if let Some(why) = replaced(&file, seat) {
            print_message(&why);
            continue;
        }
        if let Some(process) = running {
            control::kill_process(process).await?;
        }
        let pid = start_machine(&mut cluster, seat, member)?.pid;
        print_message(&format!("{seat} restarted (process {pid}) and is catching up"));
    }
    if !is_any_due {
        print_message("all machines are running; to restart one, specify its number");
    }
    Ok(Code::Done)
}

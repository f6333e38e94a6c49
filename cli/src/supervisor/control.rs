//! Kills, restarts and stops the machines of a cluster: `quorate up kill N`, `quorate up restart N` and `quorate down`.
//!
//! The runtime file says which processes there are, and a [`lock`] lets one command at a time change them.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use quorate_client::{Client, Credentials};
use quorate_protocol::ids::NodeId;
use rustix::process::Signal;

use super::cluster::{Cluster, remove_scratch};
use super::ports;
use super::process::{Process, lock_file, processes_using, wait_gone};
use super::runtime::RuntimeFile;
use crate::args::{DATA_DEFAULT, NODES_MAX};
use crate::common::exit::{Code, Failure};
use crate::common::output::print_message;

/// The file that [`lock`] locks.
const LOCK: &str = "orders.lock";

/// How long `quorate up` may take to stop its cluster.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(90);

/// How long processes may take to stop. Above the default of the setting `stop_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a killed process may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills a machine of the cluster in `dir`.
pub(crate) async fn kill(dir: &Path, node: NodeId) -> Result<(), Failure> {
    let (cluster, _lock) = open(dir).await?;
    let process = cluster.entry(node)?.process;
    if !process.is_alive() {
        print_message(&format!("{node} is not running"));
        return Ok(());
    }
    kill_process(process).await?;
    print_message(&format!("{node} killed (process {})", process.pid));
    Ok(())
}

/// Starts a machine of the cluster in `dir` again. Kills it first if it runs.
///
/// It no longer belongs to a `quorate up` in the foreground: if that is killed, it runs until `quorate down`.
pub(crate) async fn restart(dir: &Path, node: NodeId) -> Result<(), Failure> {
    let (mut cluster, _lock) = open(dir).await?;
    let entry = cluster.entry(node)?.clone();
    // So that no other cluster takes its ports in between.
    let port_lock = ports::lock().await;
    kill_process(entry.process).await?;
    cluster.start_machine(entry.slot, &entry.server, Some(node), false)?;
    drop(port_lock);
    // Do not connect: all machines may be down.
    let client = Client::connect_lazily(cluster.runtime.addresses(), Credentials::default())?;
    let now = cluster.wait_registered(&client, entry.slot).await?;
    let pid = cluster.entry(now)?.process.pid;
    print_message(&format!(
        "{now} started again (process {pid}), and catches up; `quorate status` shows how far"
    ));
    Ok(())
}

async fn open(dir: &Path) -> Result<(Cluster, File), Failure> {
    let (runtime, lock) = read_locked(dir).await?.ok_or_else(|| {
        Failure::usage(format!(
            "no cluster runs in {}; start one with `quorate up`, or name its directory with --data",
            dir.display()
        ))
    })?;
    Ok((Cluster::new(dir.to_owned(), runtime, true), lock))
}

/// Reads the runtime file, and locks it. `None` if no cluster runs.
async fn read_locked(dir: &Path) -> Result<Option<(RuntimeFile, File)>, Failure> {
    if RuntimeFile::read(dir)?.is_none() {
        return Ok(None);
    }
    let lock = lock(dir).await?;
    // Read it again: another command may have changed it.
    Ok(RuntimeFile::read(dir)?.map(|runtime| (runtime, lock)))
}

async fn kill_process(process: Process) -> Result<(), Failure> {
    process.signal(Signal::KILL);
    match wait_gone(&[process], KILL_TIMEOUT).await {
        true => Ok(()),
        false => Err(Failure::unavailable(format!("process {} does not end", process.pid))),
    }
}

/// Stops the cluster in `dir`, even if a `quorate up` runs it in the foreground.
pub(crate) async fn down(dir: &Path) -> Result<Code, Failure> {
    if !dir.exists() && dir != Path::new(DATA_DEFAULT) {
        return Err(Failure::unavailable(format!(
            "nothing runs in {}: there is no such directory",
            dir.display()
        )));
    }
    let runtime = RuntimeFile::read(dir)?;
    if let Some(up) = runtime.as_ref().and_then(|it| it.supervisor).filter(Process::is_alive) {
        up.signal(Signal::TERM);
        if !wait_gone(&[up], SUPERVISOR_TIMEOUT).await {
            print_message(&format!(
                "`quorate up` (process {}) does not stop; stopping its processes",
                up.pid
            ));
            up.signal(Signal::KILL);
        }
    }
    stop(dir).await?;
    // Processes that are not in the runtime file, because the command that started them was killed.
    let locks = (1..=NODES_MAX).map(|slot| dir.join(format!("node-{slot}/node/lock")));
    let orphans = processes_using(&locks.collect::<Vec<_>>());
    stop_processes(&orphans).await;
    print_message(&match runtime.is_none() && orphans.is_empty() {
        true => format!(
            "nothing runs in {}; run it where you ran `quorate up`, or name its directory with \
             --data",
            dir.display()
        ),
        false => "stopped".to_owned(),
    });
    Ok(Code::Done)
}

/// Stops the processes in the runtime file, and removes the files of this run.
pub(crate) async fn stop(dir: &Path) -> Result<(), Failure> {
    let Some((runtime, _lock)) = read_locked(dir).await? else { return Ok(()) };
    stop_processes(&runtime.processes().copied().collect::<Vec<_>>()).await;
    RuntimeFile::remove(dir)?;
    sweep(dir, runtime.scratch.as_deref());
    Ok(())
}

/// Removes the other files of this run. Ignores errors.
pub(crate) fn sweep(dir: &Path, scratch: Option<&Path>) {
    let _ = std::fs::remove_file(dir.join(LOCK));
    if let Some(scratch) = scratch {
        remove_scratch(scratch);
        // This fails unless the directory is empty, as intended.
        let _ = std::fs::remove_dir(dir);
    }
}

/// Stops all processes at the same time, and kills those that do not stop.
pub(crate) async fn stop_processes(processes: &[Process]) {
    processes.iter().for_each(|process| process.signal(Signal::TERM));
    if !wait_gone(processes, STOP_TIMEOUT).await {
        let seconds = STOP_TIMEOUT.as_secs();
        print_message(&format!("not all processes stopped within {seconds} s; killing the rest"));
        processes.iter().for_each(|process| process.signal(Signal::KILL));
        wait_gone(processes, KILL_TIMEOUT).await;
    }
}

/// Locks the runtime file and the processes of a cluster.
pub(crate) async fn lock(dir: &Path) -> Result<File, Failure> {
    lock_file(&dir.join(LOCK)).await
}

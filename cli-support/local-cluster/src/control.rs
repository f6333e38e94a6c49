//! Kills, restarts and stops the machines of a cluster: `quorate up kill`, `quorate up restart` and `quorate down`.
//!
//! The runtime file lists the processes, and a [`lock`] ensures that only one command changes them at a time.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_admin::health::Health;
use quorate_client::router::{Credentials, Router};
use quorate_protocol::ids::NodeId;
use rustix::process::Signal;

use super::cluster::{ASK_TIMEOUT, Cluster, remove_scratch};
use super::ports;
use quorate_cli_io::args::{DATA_DEFAULT, NODES_MAX, Victim};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::process::{Process, lock_file, processes_using, wait_gone};
use quorate_cli_io::local::runtime::{ObserverEntry, RuntimeFile};
use quorate_cli_io::local::{further_shards, shard_dir};
use quorate_cli_io::output::print_message;

/// The file that [`lock`] locks.
const LOCK: &str = "orders.lock";

/// The maximum time for `quorate up` to stop its cluster.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(90);

/// The maximum time for processes to stop. Longer than the default of the setting `stop_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum time for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum time that `kill coordinator` waits for an election to finish.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval for polling the election.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Kills a machine of the cluster in `dir`.
pub async fn kill(dir: &Path, victim: impl Into<Victim>) -> Result<(), Failure> {
    let (cluster, _lock) = open(dir).await?;
    let (node, title) = match victim.into() {
        Victim::Node(node) => (node, ""),
        Victim::Coordinator => (coordinator(&cluster).await?, "coordinator "),
    };
    let process = cluster.entry(node)?.process;
    if !process.is_alive() {
        print_message(&format!("{node} is not running"));
        return Ok(());
    }
    kill_process(process).await?;
    print_message(&format!("{title}{node} killed (process {})", process.pid));
    Ok(())
}

/// Returns the active coordinator.
async fn coordinator(cluster: &Cluster) -> Result<NodeId, Failure> {
    let client = Router::open(cluster.runtime.addresses(), Credentials::default())?;
    let deadline = Instant::now() + ELECTION_TIMEOUT;
    loop {
        let health = Health::take(&client, ASK_TIMEOUT).await;
        if let (None, Some(view)) = (health.outage(), &health.view) {
            return Ok(view.coordinator);
        }
        if Instant::now() >= deadline {
            let failure = Failure::unavailable("the cluster has no active coordinator");
            return Err(failure.hint("start the machines that are down with `quorate up restart`"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Restarts a machine of the cluster in `dir`, killing it first if it is running. Without `node`, starts all machines
/// and observers that are down.
///
/// The restarted processes no longer belong to a foreground `quorate up`. If that command is killed, they keep running
/// until `quorate down`.
pub async fn restart(dir: &Path, node: impl Into<Option<NodeId>>) -> Result<(), Failure> {
    let (mut cluster, _lock) = open(dir).await?;
    let node = node.into();
    let down =
        cluster.runtime.observers.iter().filter(|it| node.is_none() && !it.process.is_alive());
    let observers: Vec<_> = down.map(|it| it.slot).collect();
    let entries = match node {
        Some(node) => vec![cluster.entry(node)?.clone()],
        None => cluster.runtime.nodes.iter().filter(|it| !it.process.is_alive()).cloned().collect(),
    };
    if entries.is_empty() && observers.is_empty() {
        print_message("all machines are already running; to restart one, specify its number");
        return Ok(());
    }
    // Hold the port lock so that no other cluster takes the ports during the restart.
    let port_lock = ports::lock().await;
    // Start all machines before waiting for any of them, because registering requires a majority.
    for entry in &entries {
        kill_process(entry.process).await?;
        if !ports::is_free(&entry.server) {
            let why = format!("another program has taken {} or {}", entry.server, entry.address);
            return Err(Failure::unavailable(why).hint(cluster.advice_for_taken_port()));
        }
        cluster.start_machine(entry.slot, &entry.server, entry.id, false)?;
    }
    drop(port_lock);
    // Do not connect: all machines may be down.
    let client = Router::open(cluster.runtime.addresses(), Credentials::default())?;
    for entry in &entries {
        let now = cluster.wait_registered(&client, entry.slot).await?;
        let pid = cluster.entry(now)?.process.pid;
        print_message(&format!("{now} restarted (process {pid}) and is catching up"));
    }
    cluster.start_observers(&client, observers.clone()).await?;
    let again = cluster.runtime.observers.iter().filter(|it| observers.contains(&it.slot));
    for ObserverEntry { slot, process, .. } in again.filter(|it| it.process.is_alive()) {
        print_message(&format!("observer {slot} restarted (process {})", process.pid));
    }
    Ok(())
}

/// Starts the machines and observers that are down, in all shards.
pub async fn restart_all(dir: &Path) -> Result<(), Failure> {
    let mut shards = Vec::new();
    for shard in [1].into_iter().chain(further_shards(dir)) {
        let runtime = RuntimeFile::read(&shard_dir(dir, shard))?;
        if runtime.is_some_and(|it| !it.processes().all(Process::is_alive)) {
            shards.push(shard);
        }
    }
    if shards.is_empty() {
        return restart(dir, None).await;
    }
    for shard in &shards {
        if shards != [1] {
            print_message(&format!("shard {shard}:"));
        }
        restart(&shard_dir(dir, *shard), None).await?;
    }
    Ok(())
}

/// Returns the cluster that runs in `dir`, together with its [`lock`].
pub async fn open(dir: &Path) -> Result<(Cluster, File), Failure> {
    let (runtime, lock) = read_locked(dir).await?.ok_or_else(|| {
        Failure::usage(format!(
            "no cluster is running in {}; start one with `quorate up`, or specify its directory with --data",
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
    // Read the file again: another command may have changed it before we got the lock.
    Ok(RuntimeFile::read(dir)?.map(|runtime| (runtime, lock)))
}

/// Kills a process, and waits until it has ended.
pub async fn kill_process(process: Process) -> Result<(), Failure> {
    process.signal(Signal::KILL);
    match wait_gone(&[process], KILL_TIMEOUT).await {
        true => Ok(()),
        false => {
            Err(Failure::unavailable(format!("process {} did not exit after SIGKILL", process.pid)))
        }
    }
}

/// Stops the cluster in `dir`, even if `quorate up` is running it in the foreground. `up` is the start command to
/// mention in messages.
pub async fn down(dir: &Path, up: &str) -> Result<Code, Failure> {
    if !dir.exists() && dir != Path::new(DATA_DEFAULT) {
        return Err(Failure::unavailable(format!(
            "nothing is running in {}: no such directory",
            dir.display()
        )));
    }
    let runtime = RuntimeFile::read(dir)?;
    if let Some(parent) = runtime.as_ref().and_then(|it| it.supervisor).filter(Process::is_alive) {
        parent.signal(Signal::TERM);
        if !wait_gone(&[parent], SUPERVISOR_TIMEOUT).await {
            print_message(&format!(
                "`{up}` (process {}) did not stop in time; killing it and stopping its child processes",
                parent.pid
            ));
            parent.signal(Signal::KILL);
        }
    }
    stop(dir).await?;
    // Find processes that are missing from the runtime file because the command that started them was killed.
    let locks_of = |slot| {
        [
            format!("node-{slot}/node/lock"),
            format!("observer-{slot}/lock"),
            format!("machine-{slot}/lock"),
        ]
    };
    let mut locks = Vec::new();
    for shard in [1].into_iter().chain(further_shards(dir)) {
        let dir = shard_dir(dir, shard);
        locks.extend((1..=NODES_MAX).flat_map(locks_of).map(|lock| dir.join(lock)));
    }
    let orphans = processes_using(&locks);
    stop_processes(&orphans).await;
    print_message(&match runtime.is_none() && orphans.is_empty() {
        true => format!(
            "nothing is running in {}; run this command in the directory where you ran `{up}`, or \
             specify the data directory with --data",
            dir.display()
        ),
        false => "stopped".to_owned(),
    });
    Ok(Code::Done)
}

/// Stops the processes in the runtime files of all shards, and removes the files of this run.
pub async fn stop(dir: &Path) -> Result<(), Failure> {
    let dirs: Vec<_> = further_shards(dir).into_iter().map(|it| shard_dir(dir, it)).collect();
    let further = join_all(dirs.iter().map(|dir| stop_shard(dir))).await;
    // Stop the first shard last, because its directory contains those of the other shards.
    stop_shard(dir).await?;
    further.into_iter().collect()
}

async fn stop_shard(dir: &Path) -> Result<(), Failure> {
    let Some((runtime, _lock)) = read_locked(dir).await? else { return Ok(()) };
    stop_processes(&runtime.processes().copied().collect::<Vec<_>>()).await;
    RuntimeFile::remove(dir)?;
    sweep(dir, runtime.scratch.as_deref());
    Ok(())
}

/// Removes the remaining files of a stopped cluster: the lock file, the temporary directory, and `dir` itself if it is
/// empty. Ignores errors.
pub fn sweep(dir: &Path, scratch: Option<&Path>) {
    let _ = std::fs::remove_file(dir.join(LOCK));
    if let Some(scratch) = scratch {
        remove_scratch(scratch);
        // This fails unless the directory is empty, as intended.
        let _ = std::fs::remove_dir(dir);
    }
}

/// Stops all processes at the same time, and kills those that do not stop.
pub async fn stop_processes(processes: &[Process]) {
    processes.iter().for_each(|process| process.signal(Signal::TERM));
    if !wait_gone(processes, STOP_TIMEOUT).await {
        let seconds = STOP_TIMEOUT.as_secs();
        print_message(&format!("some processes did not stop within {seconds} s; killing them"));
        processes.iter().for_each(|process| process.signal(Signal::KILL));
        wait_gone(processes, KILL_TIMEOUT).await;
    }
}

/// Locks the runtime file and the processes of a cluster.
pub async fn lock(dir: &Path) -> Result<File, Failure> {
    lock_file(&dir.join(LOCK)).await
}

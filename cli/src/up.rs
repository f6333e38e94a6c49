//! `quorate up`: runs a whole cluster on this machine as real processes. [`quorate_local_cluster`] supervises them.

mod shards;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::time::Duration;

use quorate_admin::{ClusterStatus, Operator};
use quorate_client::router::Router;
use rustix::process::Signal;

use crate::args::{Control, LocalCluster, Start, Up};
use crate::daemon;
use crate::shell;
use crate::shell::session::ShellSession;
use quorate_cli_io::address::{ETCD_PORT, MQTT_PORT};
use quorate_cli_io::args::{Launch, Tracing};
use quorate_cli_io::connect::{ClusterTarget, data_dir};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::runtime::{Lock, ObserverEntry, RuntimeFile};
use quorate_cli_io::local::{
    check_no_ledger, data_flag, existing_nodes, existing_observers, further_shards, shard_dir,
};
use quorate_cli_io::logging;
use quorate_cli_io::output::{ask, print_message};
use quorate_cli_io::process::block_on;
use quorate_cli_io::signals::{self, Signals};
use quorate_local_cluster::cluster::{self, Cluster};
use quorate_local_cluster::control::{self, kill, restart};
use quorate_local_cluster::ports;
use shards::Shards;

const NODES_DEFAULT: u32 = 3;

/// The interval for checking whether a process has exited.
const SUPERVISE_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a cluster, or kills or restarts a machine of a running one.
pub(crate) fn up(args: Up) -> Result<Code, Failure> {
    if let Some(Control::Restart { cluster, .. }) = &args.control {
        check_release(&cluster.data.clone().unwrap_or_else(data_dir))?;
    }
    match args.control {
        None => return run(&args.start),
        Some(Control::Restart { node: None, cluster }) if cluster.shard.is_none() => {
            block_on(control::restart_all(&dir_of(cluster)?))?;
        }
        Some(Control::Restart { node, cluster }) => block_on(restart(&dir_of(cluster)?, node))?,
        Some(Control::Kill { victim, cluster }) => block_on(kill(&dir_of(cluster)?, victim))?,
    }
    Ok(Code::Done)
}

fn dir_of(cluster: LocalCluster) -> Result<PathBuf, Failure> {
    let dir = cluster.data.unwrap_or_else(data_dir);
    check_no_ledger(&dir)?;
    Ok(shard_dir(&dir, cluster.shard.map_or(1, |shard| shard.0)))
}

/// Refuses a local cluster of a release that is too old, before any machine of it is started or stopped.
fn check_release(dir: &Path) -> Result<(), Failure> {
    let shards = further_shards(dir).into_iter().chain([1]).map(|shard| shard_dir(dir, shard));
    let mut entries = shards.flat_map(std::fs::read_dir).flatten().flatten();
    let checked = entries.try_for_each(|entry| quorate_node::shell::check_release(&entry.path()));
    checked.map_err(|why| {
        Failure::usage(why).hint("to start a new cluster, choose another directory with --data")
    })
}

fn run(args: &Start) -> Result<Code, Failure> {
    logging::parse_filter(&args.launch.log)?;
    check_no_ledger(&args.launch.data).map_err(|failure| {
        failure.hint("to start a cluster, choose another directory with --data")
    })?;
    if !args.temporary {
        check_release(&args.launch.data)?;
    }
    let lock = Lock::take(&args.launch.data)?;
    if args.alphanumeric && !args.temporary {
        daemon::warn_existing_cluster(&args.launch.data.join("node-1/server"));
    }
    let mut shards = Shards::plan(args)?;
    let (mut cluster, nodes) = plan(args)?;
    let dir = cluster.dir.clone();
    let scratch = cluster.runtime.scratch.clone();
    let tracing = Tracing { trace: cluster.runtime.trace.clone(), trace_name: None };
    let _trace = logging::trace_only("up", &tracing);
    let outcome = block_on(async {
        let mut signals = Signals::listen(&[Signal::TERM, Signal::INT, Signal::HUP])?;
        let started = tokio::select! {
            started = start(&mut cluster, &mut shards, nodes, args) => started,
            signal = signals.next() => {
                let why = format!("{} before the cluster became available", signals::name(signal));
                Err(Failure::unavailable(why))
            }
        };
        let client = match started {
            Ok(client) => client,
            Err(failure) => {
                // Dropping the clusters closes the pipes to their machines, which then stop immediately.
                drop((cluster, shards));
                if let Err(failure) = control::stop(&dir).await {
                    print_message(&failure.to_string());
                }
                control::sweep(&dir, scratch.as_deref());
                return Err(failure);
            }
        };
        lock.close_on_exec();
        print_addresses(&cluster, &Operator::new(&client).status(cluster::ASK_TIMEOUT).await);
        shards.print(&cluster, &client).await;
        print_next_step(args.launch.detach, &args.launch.data);
        if args.launch.detach {
            return Ok(Code::Done);
        }
        let Launch { request, consistency, .. } = args.launch;
        let target = ClusterTarget::plain(
            cluster.runtime.addresses(),
            "check the logs in the cluster's directory",
        );
        let session = ShellSession { client, target, request, consistency, up: Some(dir.clone()) };
        let reap = || {
            cluster.reap();
            shards.reap();
        };
        let code = serve(reap, &session, &mut signals).await;
        control::stop(&dir).await?;
        // Also stop the processes directly. If the directory was deleted, `stop` could not find them in the runtime
        // file.
        let processes = cluster.runtime.processes().chain(shards.processes());
        control::stop_processes(&processes.copied().collect::<Vec<_>>()).await;
        control::sweep(&dir, scratch.as_deref());
        Ok(code)
    });
    drop(lock);
    outcome
}

/// Decides what to run, from the arguments and from the directories that exist. Also returns the number of nodes.
fn plan(args: &Start) -> Result<(Cluster, u32), Failure> {
    let cannot =
        |error| Failure::usage(format!("cannot use {}: {error}", args.launch.data.display()));
    let dir = std::path::absolute(&args.launch.data).map_err(cannot)?;
    let runtime = RuntimeFile::new(&args.launch.log, args.launch.trace.as_deref())?;
    let nodes = match args.temporary {
        true => args.nodes.unwrap_or(NODES_DEFAULT),
        false => choose_nodes(args.nodes, existing_nodes(&dir), ask_at_terminal)?,
    };
    let scratch = match args.temporary {
        true => {
            let scratch = tempfile::Builder::new().prefix(cluster::SCRATCH_PREFIX).tempdir();
            let scratch = scratch.map_err(|error| {
                Failure::usage(format!(
                    "cannot create a temporary directory: {error}; set TMPDIR to a writable directory"
                ))
            })?;
            // Do not delete the directory on drop. The process that stops the cluster removes it, and that may be a
            // different process.
            Some(scratch.keep())
        }
        false => None,
    };
    Ok((Cluster::new(dir, RuntimeFile { scratch, ..runtime }, args.launch.detach), nodes))
}

/// Returns the number of nodes to start, which can be more than exist. If `wanted` is less than `existing`, asks the
/// user whether to start all nodes instead, because the cluster might otherwise lack a majority.
fn choose_nodes(
    wanted: Option<u32>,
    existing: u32,
    ask: impl FnOnce(&str) -> Result<bool, Failure>,
) -> Result<u32, Failure> {
    let Some(wanted) = wanted else {
        return Ok(if existing == 0 { NODES_DEFAULT } else { existing });
    };
    if wanted >= existing {
        return Ok(wanted);
    }
    let why = format!(
        "this cluster has {existing} nodes, and all of them count towards its quorum, so it cannot be \
         started with only {wanted}. Start all of them with --nodes {existing}, or choose another \
         directory with --data"
    );
    print_message(&why);
    match ask("Start all nodes?")? {
        true => Ok(existing),
        false => Err(Failure::usage("nothing was started")),
    }
}

/// Asks a yes/no question if standard input is a terminal. Otherwise the answer is no.
fn ask_at_terminal(question: &str) -> Result<bool, Failure> {
    if shell::is_interactive() { ask(question) } else { Ok(false) }
}

/// Starts all processes, and waits until the cluster is available.
async fn start(
    cluster: &mut Cluster,
    shards: &mut Shards,
    nodes: u32,
    args: &Start,
) -> Result<Router, Failure> {
    let _lock = control::lock(&cluster.dir).await?;
    let port_lock = ports::lock().await;
    let client = cluster.start(nodes, args.alphanumeric).await?;
    drop(port_lock);
    cluster.wait_serving(&client).await?;
    shards.start(cluster, &client, nodes, args).await?;
    let existing = if args.temporary { 0 } else { existing_observers(&cluster.dir) };
    cluster.start_observers(&client, 1..=args.observers.unwrap_or(existing)).await?;
    if args.launch.detach {
        cluster.runtime.supervisor = None;
        cluster.runtime.write(&cluster.dir)?;
    }
    Ok(client)
}

/// Prints the machines, and how to connect from other terminals.
fn print_addresses(cluster: &Cluster, status: &ClusterStatus) {
    let runtime = &cluster.runtime;
    for node in &runtime.nodes {
        let name = node.id.map_or_else(|| "node".to_owned(), |id| id.to_string());
        print_message(&format!("{name:7} {}  process {}", node.server, node.process.pid));
    }
    for ObserverEntry { slot, address, process } in &runtime.observers {
        print_message(&format!("observer {slot} {address}  process {}", process.pid));
    }
    let addresses = runtime.addresses();
    print_message(&format!("in other terminals: export QUORATE_SERVER={}", addresses.join(",")));
    let server = std::env::var("QUORATE_SERVER").unwrap_or_default();
    let is_own =
        |at: &str| quorate_client::parse_address(at.trim()).is_ok_and(|at| addresses.contains(&at));
    if !server.is_empty() && !server.split(',').any(is_own) {
        print_message(
            "warning: QUORATE_SERVER points to a different cluster, so commands in this terminal will \
             not use the local one; unset it",
        );
    }
    let ports = status.nodes.iter().filter_map(|node| node.status.as_ref().ok()?.etcd_port);
    let endpoints: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
    print_message(&match endpoints.is_empty() {
        true => format!(
            "the etcd API is not available: port {} may be in use by another cluster",
            ETCD_PORT
        ),
        false => format!("for etcd clients: export ETCDCTL_ENDPOINTS={}", endpoints.join(",")),
    });
    let ports = status.nodes.iter().filter_map(|node| node.status.as_ref().ok()?.mqtt_port);
    let brokers: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
    print_message(&match brokers.is_empty() {
        true => {
            format!("MQTT is not available: port {} may be in use", MQTT_PORT)
        }
        false => format!("for MQTT clients: {}", brokers.join(", ")),
    });
    let urls: Vec<_> =
        cluster.dashboards.values().map(|port| format!("http://127.0.0.1:{port}/v1/")).collect();
    if !urls.is_empty() {
        print_message(&format!("HTTP API: {}", urls.join(", ")));
    }
    print_message(&describe_dashboards(cluster, status));
}

fn print_next_step(is_detached: bool, dir: &Path) {
    if is_detached {
        let flag = data_flag(dir);
        print_message(&format!(
            "the cluster is running in the background; stop it with: quorate down{flag}"
        ));
    } else if shell::is_interactive() {
        print_message("type 'help' to list the commands, or 'quit' to stop the cluster");
    }
}

/// Lists the dashboard addresses. The coordinator's dashboard comes last, because users often kill that machine to try
/// out a failover.
fn describe_dashboards(cluster: &Cluster, status: &ClusterStatus) -> String {
    let view = status.server.as_ref().ok().and_then(|(_, server)| server.active.as_ref());
    let mut nodes: Vec<_> = cluster.runtime.nodes.iter().collect();
    nodes.sort_by_key(|node| node.id == view.map(|view| view.coordinator));
    let ports = nodes.iter().filter_map(|node| cluster.dashboards.get(&node.slot));
    let ports: Vec<_> = ports.map(u16::to_string).collect();
    match ports.as_slice() {
        [] if cluster.runtime.trace.is_some() => {
            "the dashboard is disabled with --trace, because its polling would fill the trace"
                .to_owned()
        }
        [] => format!(
            "the dashboard is not available: port {} and its alternatives are in use",
            quorate_http::PORT
        ),
        [port] => format!("dashboard: http://127.0.0.1:{port}/"),
        [port, others @ ..] => {
            format!("dashboard: http://127.0.0.1:{port}/ (other machines: {})", others.join(", "))
        }
    }
}

/// Runs the shell or the script, and reports child processes that end.
async fn serve(mut reap: impl FnMut(), session: &ShellSession, signals: &mut Signals) -> Code {
    let interactive = shell::is_interactive();
    let mut shell = pin!(shell::run_lines(session, shell::input(session), interactive));
    let mut ticks = tokio::time::interval(SUPERVISE_INTERVAL);
    loop {
        tokio::select! {
            code = &mut shell => return code,
            signal = signals.next() => {
                if interactive && signal == Signal::INT {
                    // Ctrl-C only cancels the current step of the shell.
                    continue;
                }
                print_message(&format!("{}: stopping", signals::name(signal)));
                // An interrupted script has failed.
                return if interactive { Code::Done } else { Code::Unavailable };
            }
            _ = ticks.tick() => reap(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_nodes_are_never_left_out() {
        let unasked = |_: &str| panic!("there is nothing to ask");
        for (wanted, existing, started) in
            [(None, 0, 3), (None, 5, 5), (Some(4), 0, 4), (Some(5), 3, 5)]
        {
            assert_eq!(choose_nodes(wanted, existing, unasked).unwrap(), started);
        }
        assert_eq!(choose_nodes(Some(3), 5, |_| Ok(true)).unwrap(), 5);
        assert!(choose_nodes(Some(3), 5, |_| Ok(false)).unwrap_err().is(Code::Usage));
    }

    #[test]
    fn existing_nodes_are_counted_by_their_directories() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(existing_nodes(dir.path()), 0);
        for slot in [1, 2, 4] {
            std::fs::create_dir(dir.path().join(format!("node-{slot}"))).unwrap();
        }
        assert_eq!(existing_nodes(dir.path()), 4);
    }
}

//! `quorate demo`: takes a traced four-node cluster through writes, reads and failures, and explains what happened.
//!
//! This module performs the actions and prints each one after a `>`. All other lines of a step come from the trace. If
//! the trace does not show a step, the demo reports what is missing and fails.
//!
//! * `narrator`: prints the steps, and collects them as chapters for the web page.
//! * `titles`: the title and the introduction of each step.
//! * `steps`: finds each step in the events, and puts it into words.
//! * `events`: reads the events from the trace.
//! * `falsify`: changes a value in the checkpoint of a stopped node.

mod narrator;
mod titles;
mod steps;
mod events;
mod falsify;

use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_client::router::command::Txn;
use quorate_client::router::{ChangeOptions, ReadOptions, Router};
use quorate_protocol::ids::NodeId;
use quorate_trace_viewer::read::Chapter;
use quorate_trace_viewer::{Trace, print, view};
use rustix::process::Signal;

use self::narrator::{Narrator, POLL_INTERVAL, load, say};
use quorate_cli_io::args::Tracing;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::process::wait_gone;
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::logging;
use quorate_cli_io::process::block_on;
use quorate_cli_io::signals::{self, Signals};
use quorate_local_cluster::cluster::{ASK_TIMEOUT, Cluster};
use quorate_local_cluster::{control, ports};

const NODES: u32 = 4;

const KEY: &str = "colour";
const VALUE: &str = "blue";
const FALSE_VALUE: &str = "red";
const NO_VALUE: &str = "(no such key)";

/// The timeout for a request, a process or the trace. It is generous, to allow for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The outcome of a tour that did not fail.
enum Outcome {
    Finished(Vec<Chapter>),
    Interrupted(Signal),
}

/// Runs the demo in a new temporary directory. Only the trace and the timelines stay there.
pub(crate) fn demo() -> Result<Code, Failure> {
    if cfg!(not(feature = "trace")) {
        return Err(Failure::usage(
            "the demo needs traces, but this program was built without the `trace` feature",
        ));
    }
    let dir = tempfile::Builder::new().prefix("quorate-demo-").tempdir().map_err(|error| {
        Failure::usage(format!("cannot create a temporary directory: {error}; set TMPDIR"))
    })?;
    let trace = dir.path().join("trace");
    let tracing = Tracing { trace: Some(trace.clone()), trace_name: Some("client".to_owned()) };
    let recording = logging::trace_only("client", &tracing);
    let outcome = block_on(run(dir.path(), &trace));
    drop(recording);
    match outcome {
        Ok(Outcome::Finished(chapters)) => {
            let dir = dir.keep();
            write_timelines(&dir, &load(&trace)?.with_chapters(chapters))
        }
        Ok(Outcome::Interrupted(signal)) => Err(Failure::unavailable(format!(
            "the demo was interrupted by {}",
            signals::name(signal)
        ))),
        Err(Failure::StdoutClosed) => Err(Failure::StdoutClosed),
        Err(failure) => {
            let trace = dir.keep().join("trace");
            Err(failure
                .hint(format!("to see what happened: quorate trace view {}", trace.display())))
        }
    }
}

/// Runs the tour, then stops the machines and removes their data, whatever the outcome.
async fn run(dir: &Path, trace: &Path) -> Result<Outcome, Failure> {
    let mut signals = Signals::listen(&[Signal::TERM, Signal::INT, Signal::HUP])?;
    let data = tempfile::tempdir_in(dir).map_err(Failure::cannot("create a data directory"))?;
    let runtime = RuntimeFile::new("info", Some(trace))?;
    let mut cluster = Cluster::new(data.path().to_owned(), runtime, false);
    let outcome = tokio::select! {
        toured = tour(&mut cluster, trace) => toured.map(Outcome::Finished),
        signal = signals.next() => Ok(Outcome::Interrupted(signal)),
    };
    control::stop_processes(&cluster.runtime.processes().copied().collect::<Vec<_>>()).await;
    outcome
}

async fn tour(cluster: &mut Cluster, trace: &Path) -> Result<Vec<Chapter>, Failure> {
    say("This demo runs a cluster of four processes. Lines that start with > are its actions.")?;
    say("All other lines describe events in the cluster's trace.")?;
    let mut narrator = Narrator::new(trace);
    let options = || ChangeOptions::default().timeout(TIMEOUT);

    narrator.start(titles::APPOINTMENT)?;
    narrator.act("start four machines")?;
    let port_lock = ports::lock().await;
    let client = cluster.start(NODES, false).await?;
    drop(port_lock);
    cluster.wait_serving(&client).await?;
    narrator.describe(steps::appointment).await?;

    narrator.start(titles::WRITE)?;
    client.txn_with(Txn::put(KEY, VALUE), options()).await?;
    let write = format!("write {KEY} {VALUE}");
    narrator.act(&write)?;
    narrator.describe(|events| steps::change(events, &write, NODES as usize)).await?;

    narrator.start(titles::READ)?;
    let coordinator = read(&mut narrator, &client, VALUE).await?;
    narrator.describe(steps::read).await?;

    narrator.start(titles::REPAIR)?;
    let liar = other_than(coordinator, NodeId(4));
    end_process(cluster, liar, Signal::TERM).await?;
    let files = cluster.dir.join(format!("node-{}/node", cluster.entry(liar)?.slot));
    falsify::falsify(&files, KEY, FALSE_VALUE)
        .map_err(Failure::cannot(format!("forge the checkpoint of {liar}")))?;
    narrator
        .act(&format!("stop {liar}, change {KEY} to {FALSE_VALUE} on its disk, start {liar}"))?;
    restart(cluster, &client, liar).await?;
    let coordinator = read(&mut narrator, &client, VALUE).await?;
    narrator.describe(|events| steps::repair(events, &liar.to_string())).await?;

    narrator.start(titles::ELECTION)?;
    end_process(cluster, coordinator, Signal::KILL).await?;
    narrator.act(&format!("kill -9 {coordinator}, the coordinator"))?;
    // Wait for a coordinator before polling the trace, because reading the trace is slow.
    client.connection().committed(TIMEOUT).await?;
    narrator.describe(|events| steps::election(events, &coordinator.to_string())).await?;
    let successor = read(&mut narrator, &client, VALUE).await?;
    narrator.act(&format!("start {coordinator} again"))?;
    restart(cluster, &client, coordinator).await?;

    narrator.start(titles::REMOVAL)?;
    let failed = other_than(successor, NodeId(3));
    end_process(cluster, failed, Signal::KILL).await?;
    narrator.act(&format!("kill -9 {failed}"))?;
    wait_removed(&client, failed).await;
    narrator.describe(|events| steps::removal(events, &failed.to_string())).await?;
    read(&mut narrator, &client, VALUE).await?;

    narrator.start(titles::DELETE)?;
    client.txn_with(Txn::delete(KEY), options()).await?;
    let delete = format!("delete {KEY}");
    narrator.act(&delete)?;
    narrator.describe(|events| steps::change(events, &delete, NODES as usize - 1)).await?;
    read(&mut narrator, &client, NO_VALUE).await?;
    Ok(narrator.chapters)
}

/// Returns `wanted`, or the previous node if `wanted` is the coordinator.
fn other_than(coordinator: NodeId, wanted: NodeId) -> NodeId {
    if wanted == coordinator { NodeId(wanted.0 - 1) } else { wanted }
}

/// Reads the key, and checks its value. Returns the node that answered: the coordinator.
async fn read(
    narrator: &mut Narrator<'_>,
    client: &Router,
    expected: &str,
) -> Result<NodeId, Failure> {
    let reading = client.query(Txn::get(KEY), ReadOptions::default().timeout(TIMEOUT)).await?;
    let value = reading.value().map_or_else(|| NO_VALUE.to_owned(), |it| it.escaped().to_string());
    narrator.act(&format!("read {KEY}: {value}"))?;
    match value == expected {
        true => Ok(reading.by),
        false => {
            Err(Failure::unavailable(format!("the read returned {value} instead of {expected}")))
        }
    }
}

async fn end_process(cluster: &Cluster, node: NodeId, signal: Signal) -> Result<(), Failure> {
    let process = cluster.entry(node)?.process;
    process.signal(signal);
    match wait_gone(&[process], TIMEOUT).await {
        true => Ok(()),
        false => Err(Failure::unavailable(format!("process {} did not exit", process.pid))),
    }
}

/// Starts a machine again, and waits until its node is a member.
async fn restart(cluster: &mut Cluster, client: &Router, node: NodeId) -> Result<(), Failure> {
    let entry = cluster.entry(node)?.clone();
    cluster.start_machine(entry.slot, &entry.server, Some(node), false)?;
    cluster.wait_registered(client, entry.slot).await?;
    cluster.wait_serving(client).await
}

/// Waits until the registry has removed a node, or the time is up.
async fn wait_removed(client: &Router, node: NodeId) {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
        let view = Operator::new(client)
            .status(ASK_TIMEOUT)
            .await
            .server
            .ok()
            .and_then(|(_, it)| it.active);
        if view.is_some_and(|view| !view.members.contains(node)) {
            return;
        }
    }
}

/// Writes the trace as a web page and as a timeline for Chrome, and says how to open them.
fn write_timelines(dir: &Path, trace: &Trace) -> Result<Code, Failure> {
    const TITLE: &str = "quorate demo";
    let page = dir.join("timeline.html");
    let timeline = dir.join("timeline.json");
    let write = || -> io::Result<()> {
        let mut document = Vec::new();
        print::page(trace, TITLE, &mut document)?;
        let html = view::page(&String::from_utf8_lossy(&document), TITLE);
        quorate_disk::create(&page)?.write_all(html.as_bytes())?;
        let mut to = BufWriter::new(quorate_disk::create(&timeline)?);
        print::merge(trace, &mut to)?;
        to.flush()
    };
    write().map_err(Failure::cannot(format!("write the timelines in {}", dir.display())))?;
    say("\nThe cluster has been stopped. To see each step as a diagram:")?;
    say(&format!("   open {} in a browser", page.display()))?;
    say("To see the whole run on a timeline:")?;
    say(&format!("   load {} in chrome://tracing or ui.perfetto.dev", timeline.display()))?;
    Ok(Code::Done)
}

//! `quorate demo`: takes a traced four-node cluster through writes, reads and failures, and explains what happened.
//!
//! This module performs the actions and prints each one after a `>`. All other lines of a step come from the trace. If
//! the trace does not show a step, the demo reports what is missing and fails.
//!
//! * `steps`: finds each step in the events, and puts it into words.
//! * `events`: reads the events from the trace.
//! * `falsify`: changes a value in the checkpoint of a stopped node.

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
use quorate_trace_viewer::{Limits, Trace, print, view};
use rustix::process::Signal;

use self::events::Events;
use self::steps::Narration;
use quorate_cli_common::args::Tracing;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::local::process::wait_gone;
use quorate_cli_common::local::runtime::RuntimeFile;
use quorate_cli_common::logging;
use quorate_cli_common::output::print_data;
use quorate_cli_common::process::block_on;
use quorate_cli_common::signals::{self, Signals};
use quorate_local::cluster::{ASK_TIMEOUT, Cluster};
use quorate_local::{control, ports};

const NODES: u32 = 4;

const KEY: &str = "colour";
const VALUE: &str = "blue";
const FALSE_VALUE: &str = "red";

/// The timeout for a request, a process or the trace. It is generous, to allow for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The pause before the trace is read again. Nodes flush their traces with each heartbeat.
const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// The outcome of a tour that did not fail.
enum Outcome {
    Finished,
    Interrupted(Signal),
}

/// Runs the demo in a new temporary directory. Only the trace and the timelines stay there.
pub(crate) fn demo() -> Result<Code, Failure> {
    if cfg!(not(feature = "trace")) {
        return Err(Failure::usage("the demo needs traces, and this quorate was built without"));
    }
    let dir = tempfile::Builder::new().prefix("quorate-demo-").tempdir().map_err(|error| {
        Failure::usage(format!("cannot make a temporary directory: {error}; set TMPDIR"))
    })?;
    let trace = dir.path().join("trace");
    let tracing = Tracing { trace: Some(trace.clone()), trace_name: Some("client".to_owned()) };
    let recording = logging::trace_only("client", &tracing);
    let outcome = block_on(run(dir.path(), &trace));
    drop(recording);
    match outcome {
        Ok(Outcome::Finished) => write_timelines(&dir.keep(), &trace),
        Ok(Outcome::Interrupted(signal)) => {
            Err(Failure::unavailable(format!("{}: the demo is stopped", signals::name(signal))))
        }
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
    let data = tempfile::tempdir_in(dir).map_err(Failure::cannot("make a directory for data"))?;
    let runtime = RuntimeFile::new("info", Some(trace))?;
    let mut cluster = Cluster::new(data.path().to_owned(), runtime, false);
    let outcome = tokio::select! {
        toured = tour(&mut cluster, trace) => toured.map(|()| Outcome::Finished),
        signal = signals.next() => Ok(Outcome::Interrupted(signal)),
    };
    control::stop_processes(&cluster.runtime.processes().copied().collect::<Vec<_>>()).await;
    outcome
}

async fn tour(cluster: &mut Cluster, trace: &Path) -> Result<(), Failure> {
    say(
        "Four real processes. Lines with > are what the demo does; the others are from the trace.",
    )?;

    begin("1. The registry appoints a coordinator")?;
    act("start four machines")?;
    let port_lock = ports::lock().await;
    let client = cluster.start(NODES, false).await?;
    drop(port_lock);
    cluster.wait_serving(&client).await?;
    tell(trace, steps::appointment).await?;

    begin("2. A write goes to every node")?;
    client.txn_with(Txn::put(KEY, VALUE), ChangeOptions::default().timeout(TIMEOUT)).await?;
    act(&format!("write {KEY} {VALUE}"))?;
    tell(trace, steps::write).await?;

    begin("3. A read returns the majority's value")?;
    let coordinator = read(&client).await?;
    tell(trace, steps::read).await?;

    begin("4. A node with false data is outvoted and repaired")?;
    let liar = other_than(coordinator, NodeId(4));
    end_process(cluster, liar, Signal::TERM).await?;
    let files = cluster.dir.join(format!("node-{}/node", cluster.entry(liar)?.slot));
    falsify::falsify(&files, KEY, FALSE_VALUE)
        .map_err(Failure::cannot(format!("falsify the checkpoint of {liar}")))?;
    act(&format!("stop {liar}, forge a checkpoint in which {KEY} is {FALSE_VALUE}, start {liar}"))?;
    restart(cluster, &client, liar).await?;
    let coordinator = read(&client).await?;
    tell(trace, |events| steps::repair(events, &liar.to_string())).await?;

    begin("5. Heartbeats stop, and the nodes vote")?;
    end_process(cluster, coordinator, Signal::KILL).await?;
    act(&format!("kill -9 {coordinator}, the coordinator"))?;
    // Reading the trace takes time, so first wait for the cluster itself.
    client.connection().committed(TIMEOUT).await?;
    tell(trace, |events| steps::election(events, &coordinator.to_string())).await?;
    let successor = read(&client).await?;
    act(&format!("start {coordinator} again"))?;
    restart(cluster, &client, coordinator).await?;

    begin("6. A failed node is reported and removed")?;
    let failed = other_than(successor, NodeId(3));
    end_process(cluster, failed, Signal::KILL).await?;
    act(&format!("kill -9 {failed}"))?;
    wait_removed(&client, failed).await;
    tell(trace, |events| steps::removal(events, &failed.to_string())).await?;
    read(&client).await.map(drop)
}

/// Returns `wanted`, or the previous node if `wanted` is the coordinator.
fn other_than(coordinator: NodeId, wanted: NodeId) -> NodeId {
    if wanted == coordinator { NodeId(wanted.0 - 1) } else { wanted }
}

/// Reads the key, and checks its value. Returns the node that answered: the coordinator.
async fn read(client: &Router) -> Result<NodeId, Failure> {
    let reading = client.query(Txn::get(KEY), ReadOptions::default().timeout(TIMEOUT)).await?;
    let value =
        reading.value().map_or_else(|| "(no such key)".to_owned(), |it| it.escaped().to_string());
    act(&format!("read {KEY}: {value}"))?;
    match value == VALUE {
        true => Ok(reading.by),
        false => Err(Failure::unavailable(format!("the read did not return {VALUE}"))),
    }
}

async fn end_process(cluster: &Cluster, node: NodeId, signal: Signal) -> Result<(), Failure> {
    let process = cluster.entry(node)?.process;
    process.signal(signal);
    match wait_gone(&[process], TIMEOUT).await {
        true => Ok(()),
        false => Err(Failure::unavailable(format!("process {} does not end", process.pid))),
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

/// Begins a step, on the screen and in the trace.
fn begin(title: &str) -> Result<(), Failure> {
    say(&format!("\n{title}"))?;
    events::mark(title);
    Ok(())
}

fn act(action: &str) -> Result<(), Failure> {
    say(&format!("   > {action}"))
}

fn say(line: &str) -> Result<(), Failure> {
    print_data(format!("{line}\n"))
}

/// Waits until the trace shows the current step, and prints it.
async fn tell(trace: &Path, step: impl Fn(&Events) -> Narration) -> Result<(), Failure> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let is_late = Instant::now() >= deadline;
        match step(&Events::of(&load(trace)?)) {
            Ok(lines) => return lines.iter().try_for_each(|line| say(&format!("   {line}"))),
            Err(missing) if is_late => {
                let seconds = TIMEOUT.as_secs();
                let why = format!("after {seconds} s, the trace does not show {missing}");
                return Err(Failure::unavailable(why));
            }
            Err(_) => {}
        }
    }
}

fn load(trace: &Path) -> Result<Trace, Failure> {
    Trace::load(&[trace.to_owned()], &Limits::default()).map_err(Failure::unavailable)
}

/// Writes the trace as a web page and as a timeline for Chrome, and says how to open them.
fn write_timelines(dir: &Path, logs: &Path) -> Result<Code, Failure> {
    const TITLE: &str = "quorate demo";
    let trace = load(logs)?;
    let page = dir.join("timeline.html");
    let timeline = dir.join("timeline.json");
    let write = || -> io::Result<()> {
        let mut document = Vec::new();
        print::page(&trace, TITLE, &mut document)?;
        let html = view::page(&String::from_utf8_lossy(&document), TITLE);
        quorate_disk::create(&page)?.write_all(html.as_bytes())?;
        let mut to = BufWriter::new(quorate_disk::create(&timeline)?);
        print::merge(&trace, &mut to)?;
        to.flush()
    };
    write().map_err(Failure::cannot(format!("write the timelines in {}", dir.display())))?;
    say("\nThe cluster is stopped. To see every message of this run:")?;
    say(&format!("   open {} in a browser, or", page.display()))?;
    say(&format!("   load {} in chrome://tracing or ui.perfetto.dev", timeline.display()))?;
    Ok(Code::Done)
}

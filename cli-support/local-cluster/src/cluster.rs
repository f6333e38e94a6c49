//! Starts, supervises and stops the processes of a cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_admin::health::Health;
use quorate_client::Error;
use quorate_client::router::{Credentials, Refused, Router};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::kv::Role;
use quorate_transport::boxed;
use quorate_transport::dial::keeper::identify_all;
use rustix::process::Signal;

use super::child::{self, ChildProcess};
use super::gateways;
use super::ports;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::local::process::{POLL_INTERVAL, Process};
use quorate_cli_io::local::runtime::{MachineEntry, RuntimeFile};
use quorate_cli_io::output::print_message;

/// The maximum time for a node to register.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum time for a cluster to become available.
const SERVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum time to wait for the remaining nodes to become members, once the cluster is available.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a cluster status request.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// The prefix of the names of temporary directories.
pub const SCRATCH_PREFIX: &str = "quorate-";

const ADDRESSES_FILE: &str = "addresses.json";

/// This file exists once the cluster has been founded. Empty machines have then lost their data.
const FOUNDED_FILE: &str = "founded";

/// A cluster that runs, or is being started or stopped.
#[derive(Debug)]
pub struct Cluster {
    pub dir: PathBuf,
    pub runtime: RuntimeFile,
    /// The port of the dashboard of each machine that we started, by slot.
    pub dashboards: BTreeMap<u32, u16>,
    /// The machines that we started.
    started: Vec<ChildProcess>,
    /// The observers that we started.
    pub(crate) observers: Vec<ChildProcess>,
    /// Whether the started processes outlive this process.
    pub(crate) detached: bool,
}

impl Cluster {
    pub fn new(dir: PathBuf, runtime: RuntimeFile, detached: bool) -> Self {
        Self {
            dir,
            runtime,
            dashboards: BTreeMap::new(),
            started: Vec::new(),
            observers: Vec::new(),
            detached,
        }
    }

    /// Starts the machines. If a killed cluster left its runtime file behind, reuses its ports.
    ///
    /// If an existing machine fails to start, for example because of corrupt files, the failure is only reported, since
    /// the other machines may be enough. If a new machine fails, the whole start fails.
    #[boxed(?Send)]
    pub async fn start(&mut self, nodes: u32, alphanumeric: bool) -> Result<Router, Failure> {
        let before = RuntimeFile::read(&self.dir).ok().flatten();
        if let Some(scratch) = before.as_ref().and_then(|before| before.scratch.as_deref()) {
            // A killed `quorate up` left this directory behind.
            remove_scratch(scratch);
        }
        let before = before.filter(|_| self.runtime.scratch.is_none()).map(|before| before.nodes);
        let mut known = self.saved_addresses();
        known.extend(before.into_iter().flatten().map(|node| (node.slot, node.server)));
        let addresses = ports::choose(nodes, &known)?;
        // A dashboard polls the cluster, which would fill a trace.
        let has_http = self.runtime.trace.is_none();
        gateways::choose(self.files(), nodes, self.runtime.shard, has_http)?;
        // Use an odd number of registry members. Four tolerate one failure, the same as three.
        let registry_members = match nodes {
            ..3 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        // Further machines join a founded cluster only as nodes.
        let founded = std::fs::read_to_string(self.files().join(FOUNDED_FILE));
        let registry_members =
            founded.ok().and_then(|it| it.parse().ok()).unwrap_or(registry_members);
        self.runtime.servers = addresses.values().take(registry_members).cloned().collect();
        self.runtime.write(&self.dir)?;
        if self.runtime.trace.is_some() && !self.files().join(FOUNDED_FILE).exists() {
            // The founding restarts the machines, which would give each one a second lane in the timeline.
            let trace = self.runtime.trace.take();
            let founded = async {
                self.start_machines(&addresses, alphanumeric)?;
                self.found().await
            };
            let founded = founded.await;
            self.runtime.trace = trace;
            founded?;
            self.kill_started();
        }
        let mut failed = self.start_machines(&addresses, alphanumeric)?;
        self.found().await?;
        let client = Router::open(self.runtime.addresses(), Credentials::default())?;
        for slot in self.runtime.nodes.iter().map(|node| node.slot).collect::<Vec<_>>() {
            if let Err(failure) = self.wait_registered(&client, slot).await {
                failed.push(failure);
            }
        }
        self.report_failed(failed)?;
        Ok(client)
    }

    /// Starts a machine at each address. Returns the failures of those that have run before.
    fn start_machines(
        &mut self,
        addresses: &BTreeMap<u32, String>,
        alphanumeric: bool,
    ) -> Result<Vec<Failure>, Failure> {
        let mut failed = Vec::new();
        for (slot, server) in addresses {
            let was_here = self.files().join(format!("node-{slot}")).is_dir();
            match self.start_machine(*slot, server, None, alphanumeric) {
                Ok(()) => {}
                Err(failure) if was_here => failed.push(failure),
                Err(failure) => return Err(failure),
            }
        }
        // If any machine has started, report the failures later. Calling `report_failed` now would discard the machines
        // that have exited, before their errors are read.
        if self.started.is_empty() {
            self.report_failed(std::mem::take(&mut failed))?;
        }
        Ok(failed)
    }

    fn kill_started(&mut self) {
        for mut started in self.started.drain(..) {
            // The machine may have exited already.
            drop(started.child.kill());
            drop(started.child.wait());
        }
        self.dashboards.clear();
    }

    /// Runs `quorate init`, unless the directory records that the cluster has been founded.
    async fn found(&mut self) -> Result<(), Failure> {
        let founded = self.files().join(FOUNDED_FILE);
        if founded.exists() {
            return Ok(());
        }
        let program = std::env::current_exe().map_err(Failure::cannot("find this program"))?;
        let mut init = Command::new(&program);
        // If we are killed, `init` must stop too. It would keep our directory locked, and could found another cluster that
        // starts on these ports.
        if let Some(program) = program.to_str() {
            init.args(["run-held", &std::process::id().to_string(), "--", program]);
        }
        init.args(["init", "--server", &self.runtime.servers.join(",")]);
        child::clear_options(&mut init);
        init.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let init = init.spawn().map_err(Failure::cannot("run `quorate init`"))?;
        let _kill = KillOnDrop(Process::of(init.id()));
        let output = tokio::task::spawn_blocking(move || init.wait_with_output()).await;
        let output = output.expect("running a program does not panic");
        let output = output.map_err(Failure::cannot("run `quorate init`"))?;
        // An earlier run may have succeeded without recording it.
        let found = identify_all(self.runtime.servers.clone(), &Credentials::default()).await;
        let has_cluster = found.iter().any(|(_, it)| it.disk.cluster != ClusterId::default());
        let was_founded = has_cluster && output.status.code() == Some(Code::Refused as i32);
        if !output.status.success() && !was_founded {
            self.started.iter_mut().try_for_each(ChildProcess::check)?;
            let why = String::from_utf8_lossy(&output.stderr);
            return Err(Failure::unavailable(format!("cannot found the cluster: {}", why.trim())));
        }
        std::fs::write(&founded, self.runtime.servers.len().to_string())
            .map_err(Failure::cannot(format!("write {}", founded.display())))
    }

    /// The address of each machine, by slot.
    pub fn addresses(&self) -> BTreeMap<u32, String> {
        self.runtime.nodes.iter().map(|node| (node.slot, node.server.clone())).collect()
    }

    /// Saves the addresses for the next start, because the shard map refers to them.
    pub fn save_addresses(&self) -> Result<(), Failure> {
        let mut addresses = self.saved_addresses();
        addresses.extend(self.addresses());
        let path = self.files().join(ADDRESSES_FILE);
        let text = serde_json::to_string_pretty(&addresses).expect("plain data");
        std::fs::write(&path, text).map_err(Failure::cannot(format!("write {}", path.display())))
    }

    /// Returns the saved addresses. The result is empty unless the cluster has been a shard.
    pub fn saved_addresses(&self) -> BTreeMap<u32, String> {
        let text = std::fs::read_to_string(self.files().join(ADDRESSES_FILE));
        text.ok().and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default()
    }

    /// Reports the nodes that failed to start. Returns an error if no node is running.
    fn report_failed(&mut self, mut failed: Vec<Failure>) -> Result<(), Failure> {
        self.started.retain_mut(|started| started.check().is_ok());
        let last = if self.started.is_empty() { failed.pop() } else { None };
        for mut failure in failed {
            if last.is_none() {
                failure = failure.hint(
                    "the cluster is starting without this machine; fix the cause, then run `quorate \
                     down` and `quorate up`",
                );
            }
            print_message(&failure.to_string());
        }
        last.map_or(Ok(()), Err)
    }

    /// Waits until the cluster is available and every node is a member.
    #[boxed(?Send)]
    pub async fn wait_serving(&mut self, client: &Router) -> Result<(), Failure> {
        let deadline = Instant::now() + SERVE_TIMEOUT;
        let mut members_deadline = None;
        loop {
            let ended = self.started.iter_mut().filter_map(|started| started.check().err());
            let ended: Vec<_> = ended.collect();
            if !ended.is_empty() {
                self.report_failed(ended)?;
            }
            let committed = client.connection().committed(ASK_TIMEOUT).await;
            let status = Operator::new(client).status(ASK_TIMEOUT).await;
            let serves = match committed {
                // Access control is on and we have no login. Use the status instead, which needs no login.
                Err(Error::Refused(Refused::Denied(_))) => {
                    Health::of(status.clone()).outage().is_none()
                }
                other => other.is_ok(),
            };
            let server = status.server.map(|(_, server)| server);
            if serves {
                let active = server.as_ref().ok().and_then(|server| server.active.as_ref());
                let running = self.runtime.nodes.iter().filter(|node| node.process.is_alive());
                let missing = running.filter_map(|node| node.id);
                let missing: Vec<_> = missing
                    .filter(|id| !active.is_some_and(|view| view.members.contains(*id)))
                    .map(|id| id.to_string())
                    .collect();
                if missing.is_empty() {
                    return Ok(());
                }
                let until = *members_deadline.get_or_insert(Instant::now() + MEMBERS_TIMEOUT);
                if Instant::now() >= until {
                    print_message(&format!(
                        "these nodes are still catching up, and no action is needed: {}",
                        missing.join(" ")
                    ));
                    return Ok(());
                }
            }
            if Instant::now() >= deadline {
                let why = match server {
                    Ok(server) => {
                        server.waiting_for.unwrap_or_else(|| "see `quorate status`".to_owned())
                    }
                    Err(why) => why.to_string(),
                };
                let after = SERVE_TIMEOUT.as_secs();
                let failure = Failure::unavailable(format!(
                    "the cluster did not become available within {after} s: {why}"
                ));
                return Err(self.with_logs(failure));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The directory with the data and logs of the processes.
    pub(crate) fn files(&self) -> &Path {
        self.runtime.scratch.as_ref().unwrap_or(&self.dir)
    }

    /// Reaps and reports child processes that have ended.
    pub fn reap(&mut self) {
        let nodes = &self.runtime.nodes;
        let of_shard = self.runtime.shard.map(|it| format!(" of shard {it}")).unwrap_or_default();
        self.started.retain_mut(|started| match started.child.try_wait() {
            Ok(Some(status)) => {
                let pid = started.child.id();
                let id = nodes.iter().find(|node| node.process.pid == pid).and_then(|node| node.id);
                let name = id.map_or_else(|| format!("node {}", started.slot), |id| id.to_string());
                print_message(&format!("{name}{of_shard} (process {pid}) exited: {status}"));
                false
            }
            _ => true,
        });
        self.observers.retain_mut(|started| {
            let Ok(Some(status)) = started.child.try_wait() else { return true };
            let slot = started.slot;
            let pid = started.child.id();
            print_message(&format!("observer {slot} (process {pid}) exited: {status}"));
            false
        });
    }

    /// Starts a machine. `slot` is the number of its directory.
    pub fn start_machine(
        &mut self,
        slot: u32,
        server: &str,
        id: Option<NodeId>,
        alphanumeric: bool,
    ) -> Result<(), Failure> {
        let program = std::env::current_exe().map_err(Failure::cannot("find this program"))?;
        let files = self.files().to_owned();
        let name = format!("node-{slot}");
        let mut command = Command::new(program);
        command.args(["serve", "--listen", server, "--cluster", &self.runtime.servers.join(",")]);
        command.arg("--data").arg(files.join(&name)).args(["--log", &self.runtime.log]);
        if let Some(dir) = &self.runtime.trace {
            let shard = self.runtime.shard.map(|it| format!("shard-{it}-")).unwrap_or_default();
            command.arg("--trace").arg(dir).args(["--trace-name", &format!("{shard}n{slot}")]);
        }
        let mut dashboard = None;
        for (option, chosen) in gateways::load(&files) {
            let Some(&port) = chosen.get(slot as usize - 1) else { continue };
            if !ports::is_port_free(port) {
                let advice = self.advice_for_taken_port();
                print_message(&format!(
                    "warning: node {slot} runs without {option}, because another program has taken \
                     127.0.0.1:{port}; {advice}"
                ));
                continue;
            }
            command.args([&option, &format!("127.0.0.1:{port}")]);
            if option == "--http" {
                dashboard = Some(port);
            }
        }
        if alphanumeric {
            command.arg("--alphanumeric");
        }
        let log = files.join(format!("{name}.log"));
        let (node, address) = child::start("node", slot, command, log, self.detached)?;
        let process = Process::of(node.child.id());
        self.dashboards.extend(dashboard.map(|port| (slot, port)));
        self.adopt(node, MachineEntry { slot, id, address, server: server.to_owned(), process })
    }

    /// What to do if a machine cannot have its former port. Stopping a temporary cluster would delete its data.
    pub(crate) fn advice_for_taken_port(&self) -> &'static str {
        match self.runtime.scratch {
            Some(_) => "stop that program, and restart the machine by its number",
            None => {
                "stop that program and restart the machine by its number, or move to free ports with \
                 `quorate down` and `quorate up`"
            }
        }
    }

    /// Starts a machine with a custom `command`, which must accept the flags of
    /// [`Child`](quorate_cli_io::args::Child). The machine has a single address, and its id equals `slot`.
    pub fn start_other_machine(&mut self, slot: u32, command: Command) -> Result<Process, Failure> {
        let log = self.files().join(format!("machine-{slot}.log"));
        let (started, address) = child::start("machine", slot, command, log, self.detached)?;
        let process = Process::of(started.child.id());
        let id = Some(NodeId(slot));
        self.adopt(started, MachineEntry { slot, id, server: address.clone(), address, process })?;
        Ok(process)
    }

    /// Records a started machine in the runtime file.
    fn adopt(&mut self, started: ChildProcess, entry: MachineEntry) -> Result<(), Failure> {
        // Any earlier process for this slot has exited, because a running process locks its directory.
        self.started.retain(|earlier| earlier.slot != entry.slot);
        self.started.push(started);
        self.runtime.nodes.retain(|node| node.slot != entry.slot);
        self.runtime.nodes.push(entry);
        self.runtime.nodes.sort_by_key(|node| node.slot);
        self.runtime.write(&self.dir)
    }

    /// Waits until the node has registered, and returns its id.
    #[boxed(?Send)]
    pub async fn wait_registered(&mut self, client: &Router, slot: u32) -> Result<NodeId, Failure> {
        let deadline = Instant::now() + REGISTER_TIMEOUT;
        loop {
            if let Some(node) = self.started.iter_mut().find(|s| s.slot == slot) {
                node.check()?;
            }
            let entry = self.runtime.nodes.iter_mut().find(|node| node.slot == slot);
            let entry = entry.expect("a machine is entered when it is started");
            let pid = entry.process.pid;
            // Ask the node itself: the registry may still have an earlier node at this address.
            let status = Operator::new(client).status_of(&entry.address, ASK_TIMEOUT).await.ok();
            if let Some(id) = status.as_ref().and_then(|status| status.node) {
                if entry.id != Some(id) {
                    entry.id = Some(id);
                    self.runtime.write(&self.dir)?;
                }
                if status.as_ref().is_some_and(|status| status.role != Role::Joining) {
                    return Ok(id);
                }
            }
            if status.is_some() && !self.has_majority() {
                return Err(Failure::unavailable(format!(
                    "node {slot} was restarted (process {pid}), but cannot register yet, because fewer \
                     than a majority of the registry members are running. Start more machines with \
                     `quorate up restart`; the node then registers automatically"
                )));
            }
            if Instant::now() >= deadline {
                let after = REGISTER_TIMEOUT.as_secs();
                let failure = Failure::unavailable(format!(
                    "node {slot} is running (process {pid}), but could not register within {after} s; \
                     it will keep trying"
                ));
                return Err(self.with_logs(failure));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether enough servers run to elect a leader of the registry.
    fn has_majority(&self) -> bool {
        let servers = &self.runtime.servers;
        let runs = |at: &&String| {
            self.runtime.nodes.iter().any(|node| node.server == **at && node.process.is_alive())
        };
        servers.iter().filter(runs).count() > servers.len() / 2
    }

    pub fn entry(&self, id: NodeId) -> Result<&MachineEntry, Failure> {
        self.runtime.nodes.iter().find(|node| node.id == Some(id)).ok_or_else(|| {
            let known = self.runtime.nodes.iter().filter_map(|node| node.id);
            let known: Vec<_> = known.map(|id| id.0.to_string()).collect();
            Failure::usage(format!(
                "the local cluster has no node {}; its nodes are {}",
                id.0,
                known.join(", ")
            ))
        })
    }

    /// Adds the last lines of all logs to an error.
    fn with_logs(&self, failure: Failure) -> Failure {
        let logs = self.started.iter().map(|started| {
            format!("last lines of {}:\n{}", started.log.display(), child::tail(&started.log))
        });
        failure.hint(logs.collect::<Vec<_>>().join("\n"))
    }
}

/// Kills a process if the start is interrupted while it runs.
struct KillOnDrop(Process);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.signal(Signal::KILL);
    }
}

/// Removes a temporary directory. Checks the name, because it comes from a file that may have been edited.
pub fn remove_scratch(scratch: &Path) {
    let name = scratch.file_name().map(|name| name.to_string_lossy());
    if name.is_some_and(|name| name.starts_with(SCRATCH_PREFIX)) {
        let _ = std::fs::remove_dir_all(scratch);
    }
}

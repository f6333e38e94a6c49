//! A cluster of real processes on the hosts of a [`Network`].

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use quorate_client::Client;
use quorate_harness::{Process, ask, quorate_command, read_log, tail, within};
use quorate_protocol::ids::NodeId;
use quorate_protocol::record::Value;
use quorate_protocol::rpc::kv::Role;
use quorate_protocol::rpc::registry::ServerStatus;
use quorate_protocol::view::View;
use rustix::process::Signal;

use super::address::{Host, LAPTOP, PORT};
use super::hosts::Network;

/// The timeout for a cluster to recover after all faults are repaired. Generous, for busy machines.
pub(crate) const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The host of the server, if it has its own.
pub(crate) const SERVER: Host = Host(1);

/// The host of the first node. The others follow.
const FIRST_NODE: u8 = 11;

/// The number of hosts for nodes, including those that join during a scenario.
const NODES_MAX: u8 = 6;

/// The number of registry members.
const SERVERS: u8 = 3;

/// The size of the files of a node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Segments {
    Normal,
    Small,
}

const SMALL_SEGMENTS: [&str; 2] = ["--log-segment-bytes", "262144"];

/// One node, running or not.
#[derive(Debug)]
struct Node {
    id: NodeId,
    dir: PathBuf,
    process: Option<Process>,
}

/// A cluster in a network and a directory of its own. All processes are killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// If set, one host runs `quorate server` and the others `quorate node`. Otherwise, all run `quorate serve`.
    has_own_server: bool,
    server: Option<Process>,
    /// The host for the next node.
    next: Host,
    /// The hosts that are registry members.
    registry_members: Vec<Host>,
    nodes: BTreeMap<Host, Node>,
    // Declared after the processes, so that the network is dropped after them.
    pub(crate) network: Network,
    segments: Segments,
    dir: tempfile::TempDir,
}

/// The hosts that a cluster may use.
pub(crate) fn hosts() -> Vec<Host> {
    let nodes = (FIRST_NODE..FIRST_NODE + NODES_MAX).map(Host);
    [SERVER, LAPTOP].into_iter().chain(nodes).collect()
}

// Processes.
impl Cluster {
    /// Starts a cluster, and waits until all nodes are members.
    pub(crate) async fn start(
        network: Network,
        segments: Segments,
        has_own_server: bool,
        nodes: usize,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let no_nodes = BTreeMap::new();
        let next = Host(FIRST_NODE);
        let registry_members = (FIRST_NODE..FIRST_NODE + SERVERS).map(Host).collect();
        let server = None;
        let mut cluster = Self {
            has_own_server,
            server,
            next,
            registry_members,
            nodes: no_nodes,
            network,
            segments,
            dir,
        };
        if has_own_server {
            cluster.start_server().await;
        }
        // Start all before waiting: the machines of a new cluster need one another.
        let mut started = Vec::new();
        for _ in 0..nodes {
            started.push(cluster.start_next(None).await);
        }
        cluster.init(started.iter().map(|(host, ..)| *host));
        for (host, dir, process) in started {
            cluster.registered(host, dir, process).await;
        }
        cluster.healed().await;
        cluster
    }

    /// Runs `quorate init`. Separate nodes must be named.
    fn init(&self, nodes: impl Iterator<Item = Host>) {
        let first = if self.has_own_server { SERVER } else { self.registry_members[0] };
        let mut args = vec!["init".to_owned(), first.address()];
        args.extend(nodes.filter(|_| self.has_own_server).map(|host| self.address(host)));
        let mut command = command_on(first, args.into_iter().map(OsString::from));
        quorate_harness::succeeds(&mut command);
    }

    /// Starts a node on the next host, and waits until it has registered.
    pub(crate) async fn join(&mut self) -> Host {
        let (host, dir, process) = self.start_next(None).await;
        self.registered(host, dir, process).await
    }

    /// Like `join`, but keeps the node's data in `dir`.
    pub(crate) async fn join_with(&mut self, dir: PathBuf) -> Host {
        let (host, dir, process) = self.start_next(Some(dir)).await;
        self.registered(host, dir, process).await
    }

    async fn start_next(&mut self, dir: Option<PathBuf>) -> (Host, PathBuf, Process) {
        let host = self.next;
        self.next = Host(host.0 + 1);
        let dir = dir.unwrap_or_else(|| self.dir.path().join(format!("node-{}", host.0)));
        let process = self.run_node(host, &dir).await;
        (host, dir, process)
    }

    async fn registered(&mut self, host: Host, dir: PathBuf, process: Process) -> Host {
        let address = self.address(host);
        let id = within(HEAL_TIMEOUT, &format!("{host:?} registers"), async || {
            let status = ask::status(&address).await?;
            status.node.filter(|_| status.role != Role::Joining).ok_or_else(|| "it has not".into())
        })
        .await;
        self.nodes.insert(host, Node { id, dir, process: Some(process) });
        host
    }

    /// Starts the stopped process of a host again.
    pub(crate) async fn restart(&mut self, host: Host) {
        if host == SERVER {
            return self.start_server().await;
        }
        assert!(self.nodes[&host].process.is_none(), "{host:?} runs");
        let dir = self.nodes[&host].dir.clone();
        let process = self.run_node(host, &dir).await;
        self.nodes.get_mut(&host).unwrap().process = Some(process);
    }

    async fn start_server(&mut self) {
        assert!(self.server.is_none(), "the server runs");
        let data = self.dir.path().join("server");
        let listen = self.network.listen_address(SERVER);
        let advertise = SERVER.address();
        let args = ["server", "--listen", &listen, "--advertise", &advertise, "--data"];
        let args = args.map(OsString::from);
        let command = command_on(SERVER, args.into_iter().chain([data.into()]));
        self.server = Some(Process::start_command(command, &self.log_path(SERVER)).await);
    }

    async fn run_node(&self, host: Host, dir: &std::path::Path) -> Process {
        let small = self.segments == Segments::Small;
        let small = SMALL_SEGMENTS.iter().filter(|_| small).map(OsString::from);
        if !self.has_own_server {
            let cluster: Vec<_> = self.registry_members.iter().map(|host| host.address()).collect();
            let cluster = cluster.join(",");
            let mqtt = host.mqtt_address();
            let args = ["serve", "--cluster", &cluster, "--mqtt", &mqtt, "--data"];
            let args = args.map(OsString::from);
            let args = args.into_iter().chain([dir.into()]).chain(small);
            return Process::start_command(command_on(host, args), &self.log_path(host)).await;
        }
        let listen = self.network.listen_address(host);
        let advertise = host.address();
        let addresses = ["node", "--listen", &listen, "--advertise", &advertise];
        let server = ["--server", &SERVER.address(), "--data"].map(OsString::from);
        let args = addresses.map(OsString::from).into_iter().chain(server).chain([dir.into()]);
        Process::start_command(command_on(host, args.chain(small)), &self.log_path(host)).await
    }

    /// Starts an observer on a host that has no node.
    pub(crate) async fn observe(&self, host: Host) -> Process {
        let listen = self.network.listen_address(host);
        let servers = self.servers().join(",");
        let data = self.dir.path().join(format!("observer-{}", host.0));
        let args = ["observe", &servers, "--listen", &listen, "--data"].map(OsString::from);
        let command = command_on(host, args.into_iter().chain([data.into()]));
        Process::start_command(command, &self.log_path(host)).await
    }

    pub(crate) fn is_up(&mut self, host: Host) -> bool {
        self.slot(host).is_some()
    }

    pub(crate) fn kill(&mut self, host: Host) {
        assert!(self.slot(host).take().is_some(), "{host:?} runs");
    }

    /// Kills all processes at nearly the same time: signals all of them before waiting for any to exit.
    pub(crate) fn kill_everything(&mut self) {
        for host in self.all() {
            self.process(host).signal(Signal::KILL);
        }
        for host in self.all() {
            self.kill(host);
        }
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) async fn stop(&mut self, host: Host) {
        self.process(host).signal(Signal::TERM);
        let status = self.wait_for_exit(host).await;
        assert!(status.success(), "{host:?} exited with {status}");
    }

    pub(crate) async fn wait_for_exit(&mut self, host: Host) -> ExitStatus {
        let slot = self.slot(host);
        let status = within(HEAL_TIMEOUT, &format!("{host:?} exits"), async || {
            let process = slot.as_mut().expect("it runs");
            process.exit().ok_or_else(|| "it runs".to_owned())
        })
        .await;
        *slot = None;
        status
    }

    fn slot(&mut self, host: Host) -> &mut Option<Process> {
        match host == SERVER {
            true => &mut self.server,
            false => &mut self.nodes.get_mut(&host).expect("there is one").process,
        }
    }

    pub(crate) fn process(&self, host: Host) -> &Process {
        let process = match host == SERVER {
            true => &self.server,
            false => &self.nodes[&host].process,
        };
        process.as_ref().expect("it runs")
    }

    /// The data directory of a node.
    pub(crate) fn data(&self, host: Host) -> PathBuf {
        let dir = &self.nodes[&host].dir;
        if self.has_own_server { dir.clone() } else { dir.join("node") }
    }

    /// Cuts off the node of a machine, but not its server.
    pub(crate) fn block_node(&self, host: Host) {
        self.network.block_port(host, PORT + 1);
    }

    /// The address of a node.
    fn address(&self, host: Host) -> String {
        match self.has_own_server {
            true => host.address(),
            false => format!("{}:{}", host.ip(), PORT + 1),
        }
    }

    /// The addresses of the current servers.
    pub(crate) fn servers(&self) -> Vec<String> {
        match self.has_own_server {
            true => vec![SERVER.address()],
            false => self.nodes.keys().map(|host| host.address()).collect(),
        }
    }

    /// The address and the status of the leading server.
    async fn server_status(&self) -> Result<(String, ServerStatus), String> {
        let mut why = "none leads".to_owned();
        for address in self.servers() {
            match ask::server(&address).await {
                Ok(status) if status.leads => return Ok((address, status)),
                Ok(_) => {}
                Err(silent) => why = silent,
            }
        }
        Err(why)
    }

    /// Returns the host of the leading server. If that host is `except`, returns the host of another server instead.
    pub(crate) async fn registry(&self, except: Option<Host>) -> Host {
        let what = "a server leads";
        let (leader, _) = within(HEAL_TIMEOUT, what, async || self.server_status().await).await;
        let hosts = self.all().into_iter();
        let leader = hosts.clone().find(|host| host.address() == leader).expect("a host of ours");
        if Some(leader) != except { leader } else { hosts.last().expect("there are three") }
    }

    /// Replaces a lost machine by a new one with `quorate machine replace`.
    pub(crate) async fn replace(&mut self, old: Host) -> Host {
        self.nodes.remove(&old);
        self.registry_members.retain(|host| *host != old);
        self.registry_members.push(self.next);
        let new = self.join().await;
        let servers = self.servers().join(",");
        let args = ["machine", "replace", &old.address(), &new.address(), "--server", &servers];
        within(HEAL_TIMEOUT, "the new machine takes the place of the old one", async || {
            let mut command = quorate_command(args.map(OsString::from));
            let output = command.output().unwrap();
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            if output.status.success() { Ok(()) } else { Err(said) }
        })
        .await;
        new
    }

    /// The hosts of all nodes.
    pub(crate) fn nodes(&self) -> Vec<Host> {
        self.nodes.keys().copied().collect()
    }

    /// The host of the node with the highest id.
    pub(crate) fn newest_node(&self) -> Host {
        *self.nodes.iter().max_by_key(|(_, node)| node.id).expect("there are nodes").0
    }

    /// Returns all hosts with a process, starting with the separate server's host if there is one.
    pub(crate) fn all(&self) -> Vec<Host> {
        let server = self.has_own_server.then_some(SERVER);
        server.into_iter().chain(self.nodes()).collect()
    }

    /// A client that is only given the addresses of the servers.
    pub(crate) async fn client(&self) -> Client {
        Client::connect(self.servers()).await.unwrap()
    }

    /// The directory with all data and logs.
    pub(crate) fn dir(&self) -> &std::path::Path {
        self.dir.path()
    }

    fn log_path(&self, host: Host) -> PathBuf {
        self.dir.path().join(format!("log-{}", host.0))
    }

    /// The last line in the log of a process.
    pub(crate) fn last_log_line(&self, host: Host) -> String {
        read_log(&self.log_path(host)).lines().last().unwrap_or_default().to_owned()
    }
}

/// A command that runs `quorate` on a host.
fn command_on(host: Host, args: impl IntoIterator<Item = OsString>) -> Command {
    let local = quorate_command(args);
    let mut command = host.command(quorate_harness::program());
    command.args(local.get_args());
    for (name, _) in local.get_envs() {
        command.env_remove(name);
    }
    command.env("QUORATE_INSECURE", "1");
    command
}

// The state of the cluster.
impl Cluster {
    /// The host of the coordinator, according to the server.
    pub(crate) async fn coordinator(&self) -> Host {
        let id = within(HEAL_TIMEOUT, "there is a coordinator", async || {
            let (_, status) = self.server_status().await?;
            status.active.map(|view| view.coordinator).ok_or_else(|| "there is none".to_owned())
        })
        .await;
        *self.nodes.iter().find(|(_, node)| node.id == id).expect("a node of this cluster").0
    }

    /// The hosts of the other nodes.
    pub(crate) async fn followers(&self) -> Vec<Host> {
        let coordinator = self.coordinator().await;
        self.nodes().into_iter().filter(|host| *host != coordinator).collect()
    }

    /// Repairs all links. Then waits until every node is a member, all agree on the view, and none is suspected. All
    /// processes must run.
    pub(crate) async fn healed(&self) -> View {
        self.network.heal();
        let what = "every node is a member, and none is suspected";
        within(HEAL_TIMEOUT, what, async || self.check_healed().await).await
    }

    async fn check_healed(&self) -> Result<View, String> {
        let (_, server) = self.server_status().await?;
        let registry_members = if self.has_own_server { 1 } else { usize::from(SERVERS) };
        if server.servers.len() != registry_members
            || server.servers.iter().any(|member| !member.votes)
        {
            return Err(format!("the servers are {:?}", server.servers));
        }
        let view = server.active.ok_or("there is no view")?;
        let members = self.nodes.values().map(|node| node.id).collect();
        if view.members != members || server.proposed.is_some() {
            return Err(format!("view {view}, proposed {:?}", server.proposed));
        }
        for (host, node) in &self.nodes {
            let status = ask::status(&self.address(*host)).await?;
            let is_coordinator = status.role == Role::Coordinator;
            if status.view.as_ref() != Some(&view)
                || status.node != Some(node.id)
                || is_coordinator != (node.id == view.coordinator)
                || status.lost_data
                || !status.suspects.is_empty()
            {
                return Err(format!("{view} is active, and {} is {status:?}", node.id));
            }
        }
        Ok(view)
    }

    /// Checks that this is still the view of every node.
    pub(crate) async fn assert_view(&self, view: &View) {
        for host in self.nodes() {
            let status = ask::status(&self.address(host)).await.unwrap();
            assert_eq!(status.view.as_ref(), Some(view), "{host:?}");
        }
    }

    /// Waits until every node has these contents, according to stale reads.
    pub(crate) async fn all_have(&self, contents: &BTreeMap<String, Option<Value>>) {
        for host in self.nodes() {
            for (key, value) in contents {
                within(HEAL_TIMEOUT, &format!("{host:?} has the value of {key}"), async || {
                    let held = ask::stale(&self.address(host), key).await?;
                    if held == *value { Ok(()) } else { Err("it does not".to_owned()) }
                })
                .await;
            }
        }
    }

    /// Checks that no process panicked or exited by itself.
    pub(crate) fn end(mut self) {
        for host in self.all() {
            let runs = self.slot(host).as_mut().is_some_and(Process::is_alive);
            assert!(runs, "{host:?} exited by itself: {}", self.last_log_line(host));
            assert!(!read_log(&self.log_path(host)).contains("panicked"), "{host:?} panicked");
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for host in self.all() {
                eprintln!("--- {host:?}\n{}", tail(&self.log_path(host)));
            }
            self.dir.disable_cleanup(true);
            eprintln!("--- logs, data and history are kept in {}", self.dir.path().display());
        }
    }
}

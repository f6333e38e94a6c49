//! A server and its nodes, each a real process.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use quorate_client::Client;
use quorate_harness::{Process, ask, free_address, read_log, tail, until};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::Role;
use quorate_protocol::view::View;
use rustix::process::Signal;

/// One node, running or not.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) dir: PathBuf,
    pub(crate) process: Option<Process>,
    pub(crate) address: String,
    log: PathBuf,
}

/// A cluster in a directory of its own. All processes are killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    server: Option<Process>,
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    pub(crate) server_address: String,
    started: usize,
    /// The last field, so that it is dropped after the processes.
    dir: tempfile::TempDir,
}

// Processes.
impl Cluster {
    /// A server and `nodes` nodes, all of them members.
    pub(crate) async fn start(nodes: usize) -> Self {
        let mut cluster = Self::with_server().await;
        for _ in 0..nodes {
            cluster.join().await;
        }
        let all: Vec<_> = cluster.nodes.keys().copied().collect();
        cluster.settled(&all).await;
        cluster
    }

    /// A server without nodes.
    pub(crate) async fn with_server() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("logs")).unwrap();
        let server_address = free_address();
        let nodes = BTreeMap::new();
        let mut cluster = Self { server: None, nodes, server_address, started: 0, dir };
        cluster.start_server().await;
        cluster
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.path("logs").join(name)
    }

    pub(crate) async fn start_server(&mut self) {
        let args = self.server_args();
        self.server = Some(Process::start(args, &self.log_path("server")).await);
    }

    /// The command line of the server.
    pub(crate) fn server_args(&self) -> Vec<OsString> {
        let data = self.path("server");
        let args = ["server", "--listen", &self.server_address, "--data"];
        args.map(OsString::from).into_iter().chain([data.into_os_string()]).collect()
    }

    pub(crate) fn kill_server(&mut self) {
        self.server = None;
    }

    /// Starts a new node, and waits until it has registered.
    pub(crate) async fn join(&mut self) -> NodeId {
        self.started += 1;
        let dir = self.path(&format!("node-{}", self.started));
        self.run_node(dir, &free_address()).await
    }

    /// Starts a stopped node again.
    pub(crate) async fn restart(&mut self, node: NodeId) {
        let known = &self.nodes[&node];
        assert!(known.process.is_none(), "{node} runs");
        let dir = known.dir.clone();
        let address = known.address.clone();
        assert_eq!(self.run_node(dir, &address).await, node, "a node keeps its id");
    }

    /// The command line of a node.
    pub(crate) fn node_args(&self, dir: &Path, listen: &str) -> Vec<OsString> {
        let args = ["node", "--listen", listen, "--server", &self.server_address, "--data"];
        args.map(OsString::from).into_iter().chain([dir.into()]).collect()
    }

    /// Starts a node on `dir`, and waits until it has registered.
    pub(crate) async fn run_node(&mut self, dir: PathBuf, listen: &str) -> NodeId {
        let name = dir.file_name().unwrap().to_string_lossy().into_owned();
        let log = self.log_path(&name);
        let args = self.node_args(&dir, listen);
        let process = Process::start(args, &log).await;
        let address = process.address.clone();
        let id = until(&format!("{name} registers"), async || {
            let status = ask::status(&address).await?;
            status.node.filter(|_| status.role != Role::Joining).ok_or_else(|| "it has not".into())
        })
        .await;
        let node = Node { dir, process: Some(process), address, log };
        self.nodes.insert(id, node);
        id
    }

    /// Starts all stopped nodes at once, and waits until each has registered again.
    pub(crate) async fn restart_all_nodes(&mut self) {
        let down: Vec<_> = self.nodes.keys().copied().filter(|id| !self.is_up(*id)).collect();
        for id in &down {
            let node = &self.nodes[id];
            let args = self.node_args(&node.dir, &node.address);
            let process = Process::start(args, &node.log).await;
            self.nodes.get_mut(id).unwrap().process = Some(process);
        }
        for id in down {
            let address = self.nodes[&id].address.clone();
            until(&format!("{id} is back"), async || {
                let status = ask::status(&address).await?;
                if status.node == Some(id) && status.role != Role::Joining {
                    return Ok(());
                }
                Err(format!("{status:?}"))
            })
            .await;
        }
    }

    pub(crate) fn kill(&mut self, node: NodeId) {
        assert!(self.is_up(node), "{node} runs");
        self.nodes.get_mut(&node).unwrap().process = None;
    }

    /// Kills all processes at nearly the same time: signals all of them before waiting for any to exit.
    pub(crate) fn kill_everything(&mut self) {
        let nodes = self.nodes.values().filter_map(|node| node.process.as_ref());
        for process in nodes.chain(&self.server) {
            process.signal(Signal::KILL);
        }
        self.server = None;
        for node in self.nodes.values_mut() {
            node.process = None;
        }
    }

    pub(crate) fn signal(&self, node: NodeId, signal: Signal) {
        self.process(node).signal(signal);
    }

    pub(crate) fn server(&self) -> &Process {
        self.server.as_ref().expect("it runs")
    }

    pub(crate) fn process(&self, node: NodeId) -> &Process {
        self.nodes[&node].process.as_ref().expect("it runs")
    }

    /// Sends SIGTERM, and waits for a successful exit.
    pub(crate) async fn stop(&mut self, node: NodeId) {
        self.signal(node, Signal::TERM);
        let mut process = self.nodes.get_mut(&node).unwrap().process.take().unwrap();
        let status = process.wait().await;
        assert!(status.success(), "{node} exited with {status}");
    }

    /// The nodes that exited with an error by themselves since the last call.
    pub(crate) fn failed(&mut self) -> Vec<NodeId> {
        let mut failed = Vec::new();
        for (id, node) in &mut self.nodes {
            if let Some(status) = node.process.as_mut().and_then(Process::exit) {
                assert!(status.code().is_some_and(|code| code > 0), "{id} exited with {status}");
                node.process = None;
                failed.push(*id);
            }
        }
        failed
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.process.is_some())
    }

    pub(crate) fn address(&self, node: NodeId) -> &str {
        &self.nodes[&node].address
    }

    /// The running nodes.
    pub(crate) fn up(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().filter(|node| self.is_up(*node)).collect()
    }

    /// The pids of all running processes, by name.
    pub(crate) fn pids(&self) -> BTreeMap<String, u32> {
        let nodes = self.nodes.iter();
        let nodes =
            nodes.filter_map(|(id, node)| Some((id.to_string(), node.process.as_ref()?.pid())));
        let server = self.server.iter().map(|server| ("server".to_owned(), server.pid()));
        nodes.chain(server).collect()
    }

    pub(crate) fn log(&self, node: NodeId) -> String {
        read_log(&self.nodes[&node].log)
    }

    /// Connects a client that knows only the address of the server.
    pub(crate) async fn client(&self) -> Client {
        Client::connect([&self.server_address]).await.unwrap()
    }

    /// Checks that no process panicked or exited by itself.
    pub(crate) fn end(mut self) {
        for (id, node) in &mut self.nodes {
            let alive = node.process.as_mut().is_none_or(Process::is_alive);
            assert!(alive, "{id} exited by itself");
            let log = read_log(&node.log);
            assert!(!log.contains("panicked"), "{id} panicked");
        }
        assert!(self.server.as_mut().is_none_or(Process::is_alive), "the server exited by itself");
        assert!(!read_log(&self.log_path("server")).contains("panicked"), "the server panicked");
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        let logs = std::fs::read_dir(self.path("logs")).into_iter().flatten().flatten();
        for log in logs {
            eprintln!("--- {}\n{}", log.file_name().display(), tail(&log.path()));
        }
    }
}

// The state of the cluster.
impl Cluster {
    /// The coordinator, according to the server.
    pub(crate) async fn coordinator(&self) -> NodeId {
        until("there is a coordinator", async || {
            let status = ask::server(&self.server_address).await?;
            status.active.map(|view| view.coordinator).ok_or_else(|| "there is none".to_owned())
        })
        .await
    }

    /// A running member that does not coordinate.
    pub(crate) async fn follower(&self) -> NodeId {
        let coordinator = self.coordinator().await;
        self.up().into_iter().find(|node| *node != coordinator).unwrap()
    }

    /// Keeps a busy computer from causing elections and evictions.
    pub(crate) async fn tolerate_stalls(&self) {
        let client = self.client().await;
        for (name, value) in quorate_harness::PATIENT_SETTINGS {
            let operator = quorate_admin::Operator::new(client.router());
            operator.set_setting(name, value, quorate_harness::TIMEOUT).await.unwrap();
        }
    }

    /// Waits until the view has settled, and returns it. These nodes must be members, and the view can have further
    /// members only if the cluster's size requires them. No other view must be proposed. All running nodes must agree
    /// on the view, and none must suspect another running node.
    pub(crate) async fn settled(&self, members: &[NodeId]) -> View {
        let what = format!("{members:?} are the members, and all nodes agree");
        until(&what, async || self.check_settled(members).await).await
    }

    async fn check_settled(&self, members: &[NodeId]) -> Result<View, String> {
        let server = ask::server(&self.server_address).await?;
        let view = server.active.ok_or("there is no view")?;
        let smallest = members.len().max(2 * server.copies as usize - 2);
        let has_all = members.iter().all(|node| view.members.contains(*node));
        if !has_all || view.members.len() != smallest || server.proposed.is_some() {
            return Err(format!("view {view}, proposed {:?}", server.proposed));
        }
        for id in self.up() {
            let node = ask::status(self.address(id)).await?;
            if node.view.as_ref() != Some(&view) {
                return Err(format!("{id} has {:?}, active is {view}", node.view));
            }
            if (node.role == Role::Coordinator) != (id == view.coordinator) || node.lost_data {
                return Err(format!(
                    "{id} is {:?} in {view}, marked {}",
                    node.role, node.lost_data
                ));
            }
            if let Some(other) = node.suspects.iter().find(|other| self.is_up(**other)) {
                return Err(format!("{id} suspects {other}, which runs"));
            }
            let knows = ask::coordinator_info(self.address(id)).await?;
            let named = knows.coordinator.map(|(node, _)| node);
            if named != Some(view.coordinator) {
                return Err(format!("{id} names {named:?}, {view} is active"));
            }
            let known: BTreeSet<_> = knows.nodes.into_iter().collect();
            for other in self.up() {
                if !known.contains(&(other, self.address(other).to_owned())) {
                    return Err(format!("{id} does not know {other}: {known:?}"));
                }
            }
        }
        Ok(view)
    }

    /// Waits until the cluster has recovered from the loss of the nodes in `lost`: they are evicted, the cluster is
    /// available, and a new node can join.
    pub(crate) async fn recovered(&mut self, lost: &[NodeId]) {
        let left = self.up();
        assert!(lost.iter().all(|node| !left.contains(node)));
        self.settled(&left).await;
        self.serves().await;
        self.join().await;
        self.settled(&self.up()).await;
        self.serves().await;
    }

    /// Checks that a new client can read, write and delete.
    pub(crate) async fn serves(&self) {
        let client = self.client().await;
        let first = client.write("serves", "once").await.unwrap();
        let reading = client.read_record("serves").await.unwrap().unwrap();
        assert_eq!((reading.value().as_str(), reading.revision()), (Ok("once"), first));
        assert!(client.delete("serves").await.unwrap());
        assert_eq!(client.read("serves").await.unwrap(), None);
        assert!(!client.delete("serves").await.unwrap());
    }
}

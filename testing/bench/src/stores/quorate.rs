//! Quorate: three `quorate serve` processes, or more if a benchmark needs them. Each is a node, and the first three are
//! also registry members.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use etcd_client::KvClient;
use quorate_admin::{ClusterStatus, Operator};
use quorate_client::Client;
use quorate_client::router::{Credentials, Router, Tls};

use super::{first_line, strings, wait_until};
use crate::processes::Processes;
use crate::store::{Connection, Facts, Store};
use crate::testbed::{Testbed, free_pairs, free_ports};

/// The number of processes that are registry members.
const SERVERS: usize = 3;

const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct Quorate {
    processes: Processes,
    /// The addresses of the registry, on the first three processes.
    servers: Vec<String>,
    /// The addresses of the nodes, one per process.
    nodes: Vec<String>,
    /// The data directories, one per process.
    dirs: Vec<PathBuf>,
    credentials: Credentials,
}

/// The options for starting a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup<'a> {
    /// Directories are named `NAME-0` and so on. Clusters that run at once need different names.
    pub(crate) name: &'a str,
    pub(crate) nodes: usize,
    /// The addresses for etcd's clients, if any.
    pub(crate) etcd: &'a [String],
    /// The addresses for MQTT clients, if any.
    pub(crate) mqtt: &'a [String],
    pub(crate) tls: bool,
}

impl Default for Setup<'_> {
    fn default() -> Self {
        Self { name: Quorate::NAME, nodes: 3, etcd: &[], mqtt: &[], tls: false }
    }
}

/// Quorate, driven by etcd's client.
pub(crate) struct QuorateByEtcd {
    store: Quorate,
    endpoints: Vec<String>,
}

/// The membership and log position of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeStatus {
    pub(crate) is_member: bool,
    /// The last durable index of the node's log, or zero if the node does not respond.
    pub(crate) position: u64,
    /// The last durable index of the coordinator's log.
    pub(crate) coordinator_position: u64,
}

impl Quorate {
    pub(crate) async fn start_with(testbed: &Testbed, setup: Setup<'_>) -> Result<Self> {
        let Setup { name, nodes, etcd, mqtt, tls } = setup;
        let certificates = tls.then(|| issue_certificates(testbed)).transpose()?;
        let ports = free_pairs(nodes)?;
        let address = |port: u16| format!("127.0.0.1:{port}");
        let servers: Vec<_> = ports.iter().take(SERVERS).map(|port| address(*port)).collect();
        let cluster = servers.join(",");
        let mut processes = Processes::new(testbed);
        let mut dirs = Vec::new();
        for (at, port) in ports.iter().enumerate() {
            let dir = testbed.empty_dir(&format!("{name}-{at}"))?;
            let listen = address(*port);
            let data = dir.join("data").display().to_string();
            let args = ["serve", "--cluster", &cluster, "--listen", &listen, "--data", &data];
            let mut args = strings(args);
            args.extend(etcd.get(at).map(|at| format!("--etcd={at}")));
            args.extend(mqtt.get(at).map(|at| format!("--mqtt={at}")));
            args.extend(certificates.iter().map(|dir| format!("--tls={}/machine", dir.display())));
            processes.start(testbed.quorate(), &args, &dir)?;
            dirs.push(data.into());
        }
        // A release without this command founds the cluster by itself. Any other failure shows below.
        let mut init = std::process::Command::new(testbed.quorate());
        init.args(["init", &servers[0]]);
        init.args(certificates.iter().map(|dir| format!("--tls={}/root", dir.display())));
        init.output()?;
        let nodes_at = ports.iter().map(|port| address(port + 1)).collect();
        let tls = certificates.map(|dir| Tls::open(&dir.join("root"))).transpose()?;
        let credentials = Credentials { tls, ..Credentials::default() };
        let mut store = Self { processes, servers, nodes: nodes_at, dirs, credentials };
        let client = store.observer()?;
        // Check health through the etcd API if it is enabled, because the builds being compared can use different
        // versions of Quorate's own protocol.
        let serves = async || match etcd {
            [] => Ok(is_healthy(&client, nodes).await),
            endpoints => Ok(super::etcd::is_healthy(endpoints).await),
        };
        wait_until(&mut store.processes, serves).await?;
        Ok(store)
    }

    /// A client for [`Quorate::node_status`], without a connection to the coordinator.
    pub(crate) fn observer(&self) -> Result<Router> {
        Ok(Router::open(&self.servers, self.credentials.clone())?)
    }

    pub(crate) fn into_processes(self) -> Processes {
        self.processes
    }

    pub(crate) fn is_writing_checkpoint(&self) -> bool {
        self.dirs.iter().any(|dir| dir.join("node/checkpoint.next").exists())
    }

    pub(crate) async fn node_status(
        &self,
        observer: &Router,
        process: usize,
    ) -> Result<NodeStatus> {
        let status = Operator::new(observer).status(STATUS_TIMEOUT).await;
        let (_, server) = status.server.as_ref().map_err(Clone::clone)?;
        let view = server.active.as_ref().context("no view is active")?;
        let known = |node| server.nodes.get(&node).map(|known| known.address.clone());
        let address = &self.nodes[process];
        let coordinator = known(view.coordinator).context("the coordinator has no address")?;
        Ok(NodeStatus {
            is_member: view.members.iter().any(|node| known(node).as_ref() == Some(address)),
            position: position(&status, address),
            coordinator_position: position(&status, &coordinator),
        })
    }
}

/// Makes certificates for the machines and for a client. Returns the directory that has both.
fn issue_certificates(testbed: &Testbed) -> Result<PathBuf> {
    let dir = testbed.empty_dir("certificates")?;
    for args in ["certs init", "certs issue machine", "certs issue --client root"] {
        let ran =
            Command::new(testbed.quorate()).args(args.split(' ')).current_dir(&dir).output()?;
        ensure!(ran.status.success(), "{args}: {}", String::from_utf8_lossy(&ran.stderr));
    }
    Ok(dir.join("quorate-certs"))
}

/// The last durable index in the log of a node.
fn position(status: &ClusterStatus, address: &str) -> u64 {
    let report = status.nodes.iter().find(|report| report.address == address);
    let status = report.and_then(|report| report.status.as_ref().ok());
    status.map_or(0, |status| status.position.index.0)
}

impl Store for Quorate {
    type Connection = Client;

    const NAME: &'static str = "quorate";

    // Quorate's client retries by itself.
    const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    fn facts(testbed: &Testbed) -> Result<Facts> {
        let line = first_line(testbed.quorate(), &["--version"])?;
        Ok(Facts {
            name: Self::NAME.to_owned(),
            store: "Quorate".to_owned(),
            version: line.trim_start_matches("quorate ").to_owned(),
            flags: "three `quorate serve`, all settings default".to_owned(),
            durability: "fsync on a majority before the answer".to_owned(),
            reads: "majority: linearizable".to_owned(),
        })
    }

    async fn start(testbed: &Testbed) -> Result<Self> {
        Self::start_with(testbed, Setup::default()).await
    }

    fn processes(&mut self) -> &mut Processes {
        &mut self.processes
    }

    async fn connect(&self) -> Result<Client> {
        let client = Router::open(&self.servers, self.credentials.clone())?;
        // The first request finds the coordinator.
        client.connection().committed(STATUS_TIMEOUT).await?;
        Ok(client.into())
    }

    async fn leader(&self) -> Result<usize> {
        let status = Operator::new(&self.observer()?).status(STATUS_TIMEOUT).await;
        let (_, server) = status.server?;
        let view = server.active.context("no view is active")?;
        let known =
            server.nodes.get(&view.coordinator).context("the coordinator has no address")?;
        let at = self.nodes.iter().position(|node| *node == known.address);
        at.context("the coordinator is not one of these processes")
    }

    async fn is_healthy(&self) -> bool {
        match self.observer() {
            Ok(observer) => is_healthy(&observer, self.nodes.len()).await,
            Err(_) => false,
        }
    }
}

impl QuorateByEtcd {
    /// Starts a cluster in directories named `NAME-0` and so on.
    pub(crate) async fn start_as(testbed: &Testbed, name: &str) -> Result<Self> {
        let ports = free_ports(3)?;
        let endpoints: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let setup = Setup { name, etcd: &endpoints, ..Setup::default() };
        let store = Quorate::start_with(testbed, setup).await?;
        Ok(Self { store, endpoints })
    }

    /// Returns the processes, and the addresses for clients.
    pub(crate) fn into_parts(self) -> (Processes, Vec<String>) {
        (self.store.processes, self.endpoints)
    }
}

impl Store for QuorateByEtcd {
    type Connection = KvClient;

    const NAME: &'static str = "quorate-etcd";

    fn facts(testbed: &Testbed) -> Result<Facts> {
        let facts = Quorate::facts(testbed)?;
        let flags = "the same with `--etcd`, used through etcd's client".to_owned();
        let name = Self::NAME.to_owned();
        let store = "Quorate as etcd".to_owned();
        Ok(Facts { name, store, flags, ..facts })
    }

    async fn start(testbed: &Testbed) -> Result<Self> {
        Self::start_as(testbed, Self::NAME).await
    }

    fn processes(&mut self) -> &mut Processes {
        self.store.processes()
    }

    async fn connect(&self) -> Result<KvClient> {
        let leader = &self.endpoints[self.leader().await?];
        Ok(etcd_client::Client::connect([leader], None).await?.kv_client())
    }

    async fn connect_with_failover(&self) -> Result<KvClient> {
        Ok(etcd_client::Client::connect(&self.endpoints, None).await?.kv_client())
    }

    async fn leader(&self) -> Result<usize> {
        super::etcd::leader(&self.endpoints).await
    }

    async fn is_healthy(&self) -> bool {
        super::etcd::is_healthy(&self.endpoints).await
    }
}

/// Returns whether all nodes respond and are members of the active view.
async fn is_healthy(client: &Router, nodes: usize) -> bool {
    let status = Operator::new(client).status(STATUS_TIMEOUT).await;
    let view = status.server.ok().and_then(|(_, server)| server.active);
    view.is_some_and(|view| view.members.len() == nodes)
        && status.nodes.iter().filter(|node| node.status.is_ok()).count() == nodes
}

impl Connection for Client {
    async fn write(&mut self, key: &str, value: Bytes) -> Result<()> {
        Client::write(self, key, value).await?;
        Ok(())
    }

    async fn read(&mut self, key: &str) -> Result<usize> {
        Ok(Client::read(self, key).await?.map_or(0, |value| value.len()))
    }
}

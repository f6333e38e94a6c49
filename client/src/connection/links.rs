//! The links to the processes of one cluster.
//!
//! On the client's network, an advertised address may belong to something else, such as a local `quorate up`. A process
//! therefore receives a login or a request only if its hello contains our cluster id. The one exception is a process
//! whose address the user gave, which may have no cluster yet. It can receive status requests and operator commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_protocol::access::{Denial, Name};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::lineage::Lineage;
use quorate_protocol::rpc::kv::{KvClient, KvRequest, KvResponse, Refused};
use quorate_protocol::rpc::registry::RegistryClient;
use quorate_transport::dial::keeper::identify_all;
use quorate_transport::dial::leader::RegistryLink;
use quorate_transport::dial::link::AbandonedConnections;
use quorate_transport::dial::stub::{
    Context, RpcError, Stub, time_left, until, unwrap_error, wrap_error,
};
use quorate_transport::sync::Mutex;
use quorate_transport::{
    CallError, ConnectError, Credentials, KnownCluster, Link, Message, Service,
};
use tokio::time::Instant;

use super::core::{Address, Failure, FindAnswer};
use super::own_node::OwnNode;
use super::routes::{Destination, Routes};

/// The maximum number of processes whose links are cached. Beyond it, all links are dropped and recreated on demand,
/// although calls in flight keep theirs. A cluster has only a handful of nodes.
const PROCESSES_MAX: usize = 256;

/// The timeout of a probe. It is much longer than the delay that a stalled disk can cause.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two probes of one node.
const PROBE_INTERVAL: Duration = Duration::from_millis(150);

type KvLink = Link<KvRequest, KvResponse>;

/// The links to each process. Links are created on demand, and connect on their first call.
#[derive(Debug)]
pub struct Links {
    given: Vec<Address>,
    credentials: Credentials,
    /// The cluster of the node in this process, if these are the links of a gateway.
    home: Option<KnownCluster>,
    own_node: Option<Arc<dyn OwnNode>>,
    /// False for the addresses in a shard map, and in a gateway, which restarts with its machine.
    follows_successors: bool,
    /// An address of each cluster that has answered before the client chose one.
    candidates: Mutex<BTreeMap<ClusterId, String>>,
    routes: Arc<Routes>,
    /// See [`Links::wait_for_transfers`].
    waits_for_transfers: Arc<AtomicBool>,
    processes: Mutex<BTreeMap<Address, Arc<Process>>>,
}

/// The links to one server or node.
#[derive(Debug)]
struct Process {
    node: KvLink,
    /// A link that does not log in. A node can check passwords only after it has caught up, but its status must be
    /// readable earlier.
    status: KvLink,
    registry: RegistryLink,
    discovery: Option<Discovery>,
    /// When the next probe may begin; `None` while one is in flight.
    next_probe: Mutex<Option<Instant>>,
}

/// The links used to ask a given address for the coordinator. Each carries one call at a time, so a response always
/// comes from the most recently dialed connection.
#[derive(Debug)]
struct Discovery {
    server: RegistryLink,
    node: KvLink,
    server_cluster: PeerCluster,
    node_cluster: PeerCluster,
}

/// The cluster in the hello of a link's last connection.
type PeerCluster = Arc<Mutex<ClusterId>>;

/// A link to a node, over a socket or within this process.
#[derive(Clone, Debug)]
pub enum NodeLink {
    Socket(KvLink),
    InProcess(Arc<dyn OwnNode>),
}

impl Links {
    pub(super) fn new(
        given: Vec<Address>,
        credentials: Credentials,
        home: Option<KnownCluster>,
        own_node: Option<Arc<dyn OwnNode>>,
    ) -> Self {
        let routes = Arc::new(Routes::new(given.clone(), &credentials));
        let follows_successors = home.is_none();
        Self {
            given,
            credentials,
            home,
            own_node,
            follows_successors,
            candidates: Mutex::default(),
            routes,
            waits_for_transfers: Arc::default(),
            processes: Mutex::default(),
        }
    }

    pub(super) fn anew(&self) -> Self {
        let new = Self::new(
            self.given.clone(),
            self.credentials.clone(),
            self.home.clone(),
            self.own_node.clone(),
        );
        Self { waits_for_transfers: Arc::clone(&self.waits_for_transfers), ..new }
    }

    pub(super) fn for_shard(&self, given: Vec<Address>, cluster: ClusterId) -> Self {
        Self {
            given,
            credentials: self.credentials.clone(),
            home: None,
            own_node: None,
            follows_successors: false,
            candidates: Mutex::default(),
            routes: Arc::new(self.routes.for_shard(cluster)),
            waits_for_transfers: Arc::clone(&self.waits_for_transfers),
            processes: Mutex::default(),
        }
    }

    /// Counts the timeouts of requests from their last progress, for a program that must get through however slow its link is.
    pub fn wait_for_transfers(&self) {
        self.waits_for_transfers.store(true, Ordering::Relaxed);
    }

    /// Returns whether a long request or response has made progress since the previous call.
    #[must_use]
    pub fn take_progress(&self) -> bool {
        self.processes.lock().values().filter(|it| it.node.take_progress()).count() > 0
    }

    /// Makes one attempt of a request.
    pub(super) async fn call(
        &self,
        link: &NodeLink,
        request: KvRequest,
        timeout: Duration,
    ) -> Result<KvResponse, Failure> {
        let answer = match link {
            NodeLink::Socket(link) if self.waits_for_transfers.load(Ordering::Relaxed) => {
                Box::pin(link.transfer(request, timeout)).await
            }
            link => link.call(request, timeout).await,
        };
        answer.map_err(|error| self.failure_of(&error))
    }

    /// The addresses that the connection starts from.
    #[must_use]
    pub fn given(&self) -> &[Address] {
        &self.given
    }

    /// Returns the cluster id, or zero until a process has reported it.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.routes.cluster()
    }

    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        self.routes.set_cluster(cluster);
        // Earlier connections may lead to another cluster. The discovery links can stay, because discovery ignores
        // other clusters itself.
        for process in self.processes.lock().values() {
            process.reconnect();
        }
    }

    /// Returns the time that the first call to a process may spend connecting on this network. Add it to any short
    /// timeout that is meant for the process itself.
    #[must_use]
    pub fn setup_time(&self) -> Duration {
        self.routes.setup_time()
    }

    /// Returns the credentials of all links.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    /// Whether this client is a process of the cluster.
    #[must_use]
    pub fn is_machine(&self) -> bool {
        self.credentials.is_machine
    }

    pub(crate) fn own_node(&self) -> Option<&dyn OwnNode> {
        self.own_node.as_deref()
    }

    /// Records the advertised addresses of nodes. The node ids are needed because a relay finds a node by its id.
    pub fn learn<'a>(&self, nodes: impl IntoIterator<Item = (NodeId, &'a str)>) {
        self.routes.learn(nodes);
    }

    /// The node at `address`.
    #[must_use]
    pub fn node(&self, address: &str) -> NodeLink {
        self.in_process(address).unwrap_or_else(|| NodeLink::Socket(self.get(address).node.clone()))
    }

    /// The node at `address`, for calls that need no login.
    #[must_use]
    pub fn status(&self, address: &str) -> NodeLink {
        let socket = || NodeLink::Socket(self.get(address).status.clone());
        self.in_process(address).unwrap_or_else(socket)
    }

    /// The server at `address`.
    #[must_use]
    pub fn registry(&self, address: &str) -> RegistryLink {
        self.get(address).registry.clone()
    }

    fn in_process(&self, address: &str) -> Option<NodeLink> {
        self.own_node_at(address).cloned().map(NodeLink::InProcess)
    }

    /// Returns the node in this process, if it has this address and takes calls.
    pub(super) fn own_node_at(&self, address: &str) -> Option<&Arc<dyn OwnNode>> {
        self.own_node.as_ref().filter(|it| it.address() == address && it.takes_calls())
    }

    /// Asks a process for the coordinator. Unless `is_node`, it may be a server.
    pub(super) async fn find(
        &self,
        address: &str,
        is_node: bool,
        deadline: Instant,
    ) -> Result<FindAnswer, Failure> {
        let process = self.get(address);
        let own = self.own_node().filter(|own| own.address() == address);
        let mut found = match process.discovery.as_ref().filter(|_| own.is_none()) {
            Some(discovery) => discovery.find(is_node, deadline).await,
            None => {
                // This node may be the next coordinator, and a gateway's requests have a connection of their own.
                if self.home.is_some() && own.is_none() {
                    process.node.open();
                }
                // A node outside this process must prove that it belongs to our cluster before it receives the query.
                let cluster =
                    own.and(self.home.as_ref()).map_or_else(|| self.cluster(), KnownCluster::id);
                let info = KvClient::from(self.status(address)).coordinator(until(deadline)).await;
                info.map(|info| FindAnswer { cluster, is_node: true, info, lineages: Vec::new() })
                    .map_err(unwrap_error)
            }
        };
        if matches!(found, Err(CallError::Rejected(ConnectError::Rejected(_))))
            && let Some(successor) = self.successor_at(address).await
        {
            return Err(successor);
        }
        if let Ok(found) = &mut found {
            found.lineages = self.lineages_beside(address, found.cluster).await;
        }
        // A gateway serves only the cluster of its own node, even if an outdated address answers for another one first.
        if let (Ok(found), Some(home)) = (&mut found, &self.home)
            && found.cluster != home.id()
        {
            found.cluster = ClusterId::default();
        }
        found.map_err(|error| match failure_of(&error) {
            Failure::NotSent(why) | Failure::Busy(why) if Instant::now() >= deadline => {
                Failure::Silent(why)
            }
            failure => failure,
        })
    }

    fn failure_of(&self, error: &CallError) -> Failure {
        if let CallError::Rejected(ConnectError::Revoked) = error
            && let Some(tls) = &self.credentials.tls
            && let Some(user) = tls.owner().name().cloned()
        {
            return Failure::Refused(Denial::LoginEnded { user }.into());
        }
        failure_of(error)
    }

    /// Notes that a cluster has answered. Returns [`FindAnswer::lineages`].
    async fn lineages_beside(
        &self,
        address: &str,
        cluster: ClusterId,
    ) -> Vec<(ClusterId, Lineage)> {
        let none = ClusterId::default();
        if !self.follows_successors || self.cluster() != none || cluster == none {
            return Vec::new();
        }
        let addresses = {
            let mut candidates = self.candidates.lock();
            candidates.insert(cluster, address.to_owned());
            Vec::from_iter(candidates.values().filter(|_| candidates.len() > 1).cloned())
        };
        let found = identify_all(addresses, &self.credentials).await;
        found.into_iter().map(|(_, it)| (it.disk.cluster, it.lineage)).collect()
    }

    /// Returns [`Failure::Succeeded`] if the cluster at a given address is a successor of ours.
    async fn successor_at(&self, address: &str) -> Option<Failure> {
        let ours = self.cluster();
        let is_given = self.given.iter().any(|given| **given == *address);
        if !self.follows_successors || !is_given || ours == ClusterId::default() {
            return None;
        }
        let (theirs, named) = match identify_all([address], &self.credentials).await.pop() {
            Some((_, theirs)) => (theirs.clone(), theirs.lineage.machines),
            // An observer is believed only while no machine of our cluster answers.
            None => {
                let credentials = Credentials { reads_observer: true, ..self.credentials.clone() };
                (identify_all([address], &credentials).await.pop()?.1, Vec::new())
            }
        };
        theirs.lineage.succeeds(ours).then_some(Failure::Succeeded(theirs.disk.cluster, named))
    }

    /// Starts a probe of a node, unless one is running or has just finished. If the probe gets no response at all, the
    /// link drops its connection. The future returns whether a connection could be made.
    pub(super) fn probe(&self, address: &str) -> Option<impl Future<Output = bool> + use<>> {
        let process = self.get(address);
        process.next_probe.lock().take_if(|at| *at <= Instant::now())?;
        let others = match self.routes.is_relayed(address) {
            true => self.processes.lock().values().cloned().collect(),
            false => Vec::new(),
        };
        // The link may still be connecting. A probe that left no time for the answer would drop each new connection.
        let timeout = PROBE_TIMEOUT.max(self.setup_time());
        Some(async move {
            let answer = process.node.transfer(KvRequest::Coordinator {}, timeout).await;
            *process.next_probe.lock() = Some(Instant::now() + PROBE_INTERVAL);
            // The relay might be at fault. Reconnect to the other nodes too, because otherwise the next call to each of
            // them would also time out.
            if matches!(answer, Err(CallError::TimedOut { .. })) {
                for other in &others {
                    other.reconnect();
                }
            }
            !answer.is_err_and(|error| error.is_undelivered())
        })
    }

    /// Replaces the relayed connections to all processes except `suspect`. Behind a load balancer, any of them may lead
    /// through that machine, and a probe would take a second to detect it.
    pub(super) fn suspect_relay(&self, suspect: &str) {
        let processes = self.processes.lock().clone();
        for (address, process) in processes {
            if *address != *suspect && self.routes.is_relayed(&address) {
                process.reconnect();
            }
        }
    }

    fn get(&self, address: &str) -> Arc<Process> {
        let mut processes = self.processes.lock();
        let Some(process) = processes.get(address).cloned() else {
            if processes.len() >= PROCESSES_MAX {
                processes.clear();
            }
            let process = Arc::new(self.make_links(address));
            processes.insert(address.into(), Arc::clone(&process));
            return process;
        };
        drop(processes);
        if let Some(retry) = self.routes.retry_directly(address, &self.credentials) {
            let process = Arc::clone(&process);
            tokio::spawn(async move {
                if retry.await {
                    process.reconnect();
                }
            });
        }
        process
    }

    fn make_links(&self, address: &str) -> Process {
        let address = Address::from(address);
        let is_own = self.own_node().is_some_and(|own| own.address() == &*address);
        let strict = Destination {
            address: address.clone(),
            credentials: self.credentials.clone(),
            requires_cluster: !is_own,
            may_be_relayed: true,
        };
        let is_typed = self.routes.is_typed(&address);
        let anonymous = Destination {
            credentials: Credentials { login: None, ..self.credentials.clone() },
            // A machine skips the cluster id check, because it is on its own cluster's network and must report on
            // processes that have not joined yet.
            requires_cluster: !is_typed && !self.is_machine(),
            ..strict.clone()
        };
        let is_same = self.credentials.login.is_none()
            && anonymous.requires_cluster == strict.requires_cluster;
        let node = self.link(Service::Kv, strict).0;
        let status =
            if is_same { node.clone() } else { self.link(Service::Kv, anonymous.clone()).0 };
        let discovery = self.given.contains(&address).then(|| {
            // Discovery does not use a relay for an address that the user gave. If that address fails, discovery
            // queries the nodes anyway.
            let to = Destination { may_be_relayed: !is_typed, ..anonymous.clone() };
            let (server, server_cluster) = self.link(Service::Registry, to.clone());
            let (node, node_cluster) = self.link(Service::Kv, to);
            Discovery { server, node, server_cluster, node_cluster }
        });
        let registry = self.link(Service::Registry, anonymous).0;
        Process { node, status, registry, discovery, next_probe: Mutex::new(Some(Instant::now())) }
    }

    fn link<Req: Message, Resp: Message>(
        &self,
        service: Service,
        to: Destination,
    ) -> (Link<Req, Resp>, PeerCluster) {
        let routes = Arc::clone(&self.routes);
        let peer_cluster = PeerCluster::default();
        let address = to.address.to_string();
        let noted = Arc::clone(&peer_cluster);
        let dialer = move || -> BoxFuture<'static, _> {
            let routes = Arc::clone(&routes);
            let to = to.clone();
            let noted = Arc::clone(&noted);
            Box::pin(async move {
                let connection = routes.dial(&to, service).await?.log_in().await?;
                *noted.lock() = connection.peer().cluster;
                Ok(connection)
            })
        };
        (Link::with_dialer(address, service, Box::new(dialer)), peer_cluster)
    }
}

impl Process {
    fn reconnect(&self) {
        self.node.reconnect();
        self.status.reconnect();
        self.registry.reconnect();
    }
}

impl Discovery {
    async fn find(&self, is_node: bool, deadline: Instant) -> Result<FindAnswer, CallError> {
        if !is_node {
            let server = RegistryClient::from(self.server.clone());
            match server.coordinator(until(deadline)).await.map_err(unwrap_error) {
                Err(CallError::Rejected(ConnectError::NotServed { .. })) => {}
                info => {
                    let info = info?;
                    let cluster = peer_cluster(&self.server, &self.server_cluster);
                    return Ok(FindAnswer { cluster, is_node: false, info, lineages: Vec::new() });
                }
            }
        }
        let node = KvClient::from(self.node.clone());
        let info = node.coordinator(until(deadline)).await.map_err(unwrap_error::<CallError>)?;
        Ok(FindAnswer {
            lineages: Vec::new(),
            cluster: peer_cluster(&self.node, &self.node_cluster),
            is_node: true,
            info,
        })
    }
}

/// Returns the peer's cluster id, and reconnects if it has none. A process can join a cluster at any time, and reports
/// that only in a new hello.
fn peer_cluster<Req: Message, Resp: Message>(
    link: &Link<Req, Resp>,
    noted: &PeerCluster,
) -> ClusterId {
    let cluster = *noted.lock();
    if cluster == ClusterId::default() {
        link.reconnect();
    }
    cluster
}

impl NodeLink {
    pub(super) async fn call(
        &self,
        request: KvRequest,
        timeout: Duration,
    ) -> Result<KvResponse, CallError> {
        match self {
            Self::Socket(link) => link.call(request, timeout).await,
            Self::InProcess(node) => node.call(request, timeout).await,
        }
    }

    pub(super) fn address(&self) -> &str {
        match self {
            Self::Socket(link) => link.address(),
            Self::InProcess(node) => node.address(),
        }
    }

    pub(super) fn abandoned_connections(&self) -> AbandonedConnections {
        match self {
            Self::Socket(link) => link.abandoned_connections(),
            Self::InProcess(_) => AbandonedConnections::default(),
        }
    }
}

impl Stub for NodeLink {
    type Req = KvRequest;
    type Resp = KvResponse;

    async fn call(&self, context: Context, request: KvRequest) -> Result<KvResponse, RpcError> {
        Self::call(self, request, time_left(&context)).await.map_err(wrap_error)
    }
}

/// Classifies the error of a link. The messages do not mention whether the request was applied: that is irrelevant for
/// reads, and [`Error`](crate::Error) reports it for changes.
#[must_use]
pub fn failure_of(error: &CallError) -> Failure {
    match error {
        CallError::Rejected(ConnectError::WrongPassword) => {
            Failure::Refused(Denial::WrongPassword.into())
        }
        // The servers mostly revoke certificates with root's permissions. `Links::failure_of` knows the user.
        CallError::Rejected(ConnectError::Revoked) => {
            Failure::Refused(Denial::LoginEnded { user: Name::root() }.into())
        }
        CallError::Rejected(ConnectError::NotServed { .. }) => Failure::NotNode(error.to_string()),
        CallError::Rejected(_) | CallError::NotSent(ConnectError::BadAddress { .. }) => {
            Failure::Rejected(error.to_string())
        }
        CallError::NotSent(ConnectError::Busy(why)) => Failure::Busy(why.clone()),
        CallError::NotSent(_) => Failure::NotSent(error.to_string()),
        CallError::Unsendable(why) => Failure::Refused(Refused::Invalid { why: why.to_string() }),
        CallError::TimedOut { address, after_ms } => {
            Failure::TimedOut(format!("no response from {address} within {after_ms} ms"))
        }
        CallError::Lost { address, why } => {
            Failure::Lost(format!("{address} did not respond ({why})"))
        }
    }
}

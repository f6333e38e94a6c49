//! Administrative RPCs: cluster status, settings and operator commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, join_all, select_ok};
use quorate_client::connection::core::explain_silence;
use quorate_client::connection::{Links, NodeLink, failure_of};
use quorate_client::router::Router;
use quorate_protocol::command::Range;
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::metrics::{Metrics, QuotaUsage, now_ms};
use quorate_protocol::rpc::kv::{KvClient, NodeStatus, Role};
use quorate_protocol::rpc::registry::{
    AdminCommand, RegistryClient, RegistryMemberStatus, RegistryRequest, RegistryResponse,
    ServerStatus, SettingChange,
};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::Registration;
use quorate_transport::dial::leader::ask_leader;
use quorate_transport::dial::link::REDIAL_MS_MIN;
use quorate_transport::dial::stub::{
    Context, RpcError, Stub, deadline_after, time_left, until, unwrap_error, within, wrap_error,
};
use quorate_transport::{CallError, ConnectError};
use tokio::time::Instant;

use crate::error::{NoServer, NoStatus, OperatorError};
use crate::probe::{Patience, Probed, is_advertised};

/// The maximum number of discovery rounds. A node reports its servers, which in turn report the newest nodes.
const STATUS_ROUNDS: usize = 3;

/// The factor by which the timeout is multiplied for the first contact, when the network latency is still unknown.
const FIRST_CONTACT_TIMEOUTS: u32 = 3;

/// The factor for a process that closes connections. A crowd from the client's own address can push out every new
/// handshake for several seconds.
const CROWDED_TIMEOUTS: u32 = 10;

/// The longest wait for a process that closes connections, unless the user's own timeout is longer.
const CROWDED_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The status of a cluster, collected from the processes that responded.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster id, if any responding process belongs to a cluster.
    pub cluster: Option<ClusterId>,
    /// The address and status of a server, preferably the leader, or the reason why there is none. The status's
    /// `listed`, `zones` and `findings` are merged from all responding servers.
    pub server: Result<(String, ServerStatus), NoServer>,
    /// The responding servers that found a cluster by themselves if their disk is empty.
    pub trials: Vec<String>,
    /// The servers that answered and have no registry on their disk.
    pub without_registry: Vec<String>,
    /// The addresses at which a process is running but the connection was rejected, for example because a certificate
    /// has expired.
    pub rejected: Vec<String>,
    /// Every known node, whether given by the user or reported by another process.
    pub nodes: Vec<NodeReport>,
    /// The given addresses that did not answer, and why. Each may belong to a server or a node.
    pub silent: BTreeMap<String, NoStatus>,
    /// True if the cluster advertises none of the given addresses, for example because the client connects through a
    /// tunnel or a load balancer. The client may then have no route to the advertised addresses. False if no process
    /// responded.
    pub is_outside: bool,
    /// For the address of each responding node, the least that its clock is ahead of this client's, or behind it.
    pub clock_offsets_ms: BTreeMap<String, i64>,
}

impl Default for ClusterStatus {
    fn default() -> Self {
        Self {
            cluster: None,
            server: Err(NoServer::OnlyNodes),
            trials: Vec::new(),
            without_registry: Vec::new(),
            rejected: Vec::new(),
            nodes: Vec::new(),
            silent: BTreeMap::new(),
            is_outside: false,
            clock_offsets_ms: BTreeMap::new(),
        }
    }
}

/// One node of a cluster.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// The node's id, if any process knows it.
    pub node: Option<NodeId>,
    /// The address at which the node was contacted.
    pub address: String,
    /// The node's status, or the reason why it did not respond.
    pub status: Result<NodeStatus, NoStatus>,
}

impl NodeReport {
    /// Returns the node's id, or its address if the id is unknown.
    #[must_use]
    pub fn name(&self) -> String {
        self.node.map_or_else(|| self.address.clone(), |id| id.to_string())
    }
}

/// Sends administrative RPCs to the processes of one cluster: the shard that the router's addresses belong to.
#[derive(Clone, Copy, Debug)]
pub struct Operator<'a>(&'a Router);

impl<'a> Operator<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self(router)
    }

    /// Requests the status of all servers and nodes concurrently. A process that does not respond in time is reported
    /// as silent. The time limit is `timeout` plus the connection setup time on this network.
    pub fn status(self, timeout: Duration) -> BoxFuture<'a, ClusterStatus> {
        Box::pin(async move {
            let mut patience = Patience::default();
            let status = self.ask_all(timeout, &mut patience).await;
            // Commands such as `machine drain` decide by this status, so it must be recent.
            if patience.has_waited && status.cluster.is_some() && !self.links().is_machine() {
                return self.ask_all(timeout, &mut patience).await;
            }
            status
        })
    }

    async fn ask_all(self, timeout: Duration, patience: &mut Patience) -> ClusterStatus {
        let first_contact = self.identify(timeout.saturating_mul(FIRST_CONTACT_TIMEOUTS)).await;
        let timeout = self.with_setup(timeout);
        let given: Vec<_> = self.links().given().iter().map(ToString::to_string).collect();
        let mut named = BTreeMap::new();
        add_named(&mut named, self.known_nodes());
        let mut asked: BTreeSet<_> = given.iter().chain(named.keys()).cloned().collect();
        let mut servers = Vec::new();
        let mut statuses = BTreeMap::new();
        let mut silent = BTreeMap::new();
        let mut servers_of_nodes = BTreeSet::new();
        let mut other_servers = BTreeSet::new();
        let mut clock_offsets_ms = BTreeMap::new();
        // Each later round queries the processes discovered in the previous round.
        for _ in 0..STATUS_ROUNDS {
            let asks =
                asked.iter().map(|at| self.probe(at, named.contains_key(at), timeout, patience));
            let began_ms = now_ms();
            let began = Instant::now();
            let answers = join_all(asks.map(async |ask| (ask.await, now_ms()))).await;
            patience.has_waited |= began.elapsed() > timeout.saturating_mul(2);
            let clusters = BTreeSet::from_iter(answers.iter().filter_map(|(it, _)| it.cluster()));
            if first_contact.is_err() && clusters.len() == 1 {
                // A crowded process has answered late. Only the given addresses are dialed until the cluster is known.
                let _ = self.identify(self.if_crowded(timeout)).await;
            }
            for (address, (answer, ended_ms)) in asked.into_iter().zip(answers) {
                if matches!(answer, Probed::Silent(_) | Probed::Node(Err(_), _)) {
                    patience.failed.insert(address.clone());
                }
                match answer.of_cluster(&address, self.links().cluster(), clusters.len() > 1) {
                    Probed::Server(status) => {
                        add_named(&mut named, self.addresses(&status));
                        servers.push((address, *status));
                    }
                    Probed::Node(status, nodes) => {
                        servers_of_nodes.extend(status.iter().flat_map(|it| it.servers.0.clone()));
                        let offset = status.iter().map(|it| clock_offset(it, began_ms, ended_ms));
                        clock_offsets_ms.extend(offset.map(|ms| (address.clone(), ms)));
                        statuses.insert(address, status.map(|status| *status));
                        add_named(&mut named, nodes);
                    }
                    Probed::Silent(_) if other_servers.contains(&address) => {}
                    Probed::Silent(why) => drop(silent.insert(address, why)),
                }
            }
            self.links().learn(named.iter().map(|(address, node)| (*node, address.as_str())));
            let more_servers = servers_of_nodes.iter().filter(|_| servers.is_empty());
            let is_new = |at: &&String| !statuses.contains_key(*at) && !silent.contains_key(*at);
            asked = named.keys().chain(more_servers).filter(is_new).cloned().collect();
            if other_servers.is_empty() {
                other_servers = servers_to_ask(&servers, &given);
                asked.extend(other_servers.iter().cloned());
            }
            if asked.is_empty() {
                break;
            }
        }
        let rejected = silent.iter().filter(|(_, why)| is_rejection(why));
        let rejected = rejected.map(|(address, _)| address.clone()).collect();
        let empty = servers.iter().filter(|(_, status)| status.nodes.is_empty());
        let without_registry = empty.map(|(_, status)| status.address.clone()).collect();
        // An unresponsive address belongs to a node if another process reports it as one.
        let (nodes, silent): (BTreeMap<_, _>, BTreeMap<_, _>) =
            silent.into_iter().partition(|(address, _)| named.contains_key(address));
        statuses
            .extend(nodes.into_iter().map(|(address, why)| (address, Err(NoStatus::Call(why)))));

        let is_outside = !self.links().is_machine() && is_outside(&given, &servers, &named);
        let trials = servers.iter().filter(|(_, status)| status.is_trial);
        let trials = trials.map(|(_, status)| status.address.clone()).collect();
        let is_observer = |it: &NodeStatus| it.role == Role::Observer;
        let only_observers = statuses.values().all(|it| it.as_ref().is_ok_and(is_observer));
        let server = merge(servers, &silent).ok_or_else(|| match silent.is_empty() {
            true if only_observers => NoServer::OnlyObservers,
            true => NoServer::OnlyNodes,
            false => explain_all(&silent),
        });
        let silent =
            silent.into_iter().map(|(address, why)| (address, NoStatus::Call(why))).collect();
        let cluster = match &server {
            Ok((_, status)) => Some(status.cluster).filter(|it| *it != ClusterId::default()),
            Err(_) => statuses.values().flatten().find_map(|status| status.cluster),
        };
        ClusterStatus {
            cluster,
            server,
            trials,
            without_registry,
            rejected,
            nodes: report(statuses, &named),
            silent,
            is_outside,
            clock_offsets_ms,
        }
    }

    /// Returns the addresses at which this client reaches the nodes.
    fn addresses(self, status: &ServerStatus) -> BTreeMap<NodeId, String> {
        let is_machine = self.links().is_machine();
        let address = |known: &Registration| match is_machine {
            true => known.address.clone(),
            false => known.for_clients().to_owned(),
        };
        status.nodes.iter().map(|(node, known)| (*node, address(known))).collect()
    }

    /// Requests the status of a process. A crowd can fill its room for handshakes, so a closed connection is tried again.
    async fn probe(
        self,
        address: &str,
        is_node: bool,
        timeout: Duration,
        patience: &Patience,
    ) -> Probed {
        let usual_deadline = deadline_after(timeout);
        let mut deadline = usual_deadline;
        let deadline_if_crowded = deadline_after(self.if_crowded(timeout));
        let mut busy = None;
        loop {
            let probed = self.probe_once(address, is_node, deadline).await;
            if let Probed::Server(status) = &probed {
                patience.server.get_or_init(|| (**status).clone());
            }
            let (Probed::Silent(error) | Probed::Node(Err(NoStatus::Call(error)), _)) = &probed
            else {
                return probed;
            };
            let is_crowded = error.is_busy() || matches!(error, CallError::Lost { .. });
            if is_crowded {
                let waits = patience.waits_for(address, is_node);
                deadline = if waits { deadline_if_crowded } else { usual_deadline };
            }
            // The last attempt has had little time, so its error says less.
            if Instant::now() >= deadline {
                return busy.unwrap_or(probed);
            }
            if !is_crowded {
                return probed;
            }
            busy = Some(probed);
            tokio::time::sleep(Duration::from_millis(REDIAL_MS_MIN)).await;
        }
    }

    /// Tries the process as a server first, unless it is known to be a node.
    async fn probe_once(self, address: &str, is_node: bool, deadline: Instant) -> Probed {
        let links = self.links();
        if !is_node {
            let server = RegistryClient::from(links.registry(address));
            match server.status(until(deadline)).await.map_err(unwrap_error) {
                Ok(status) => return Probed::Server(Box::new(status)),
                Err(CallError::Rejected(ConnectError::NotServed { .. })) => {}
                Err(error) => return Probed::Silent(error),
            }
        }
        let node = KvClient::from(links.status(address));
        let found = node.coordinator(until(deadline));
        let (status, found) = futures::join!(node.status(until(deadline)), found);
        let status = match status.map_err(unwrap_error) {
            Err(error) if is_rejection(&error) => return Probed::Silent(error),
            status => status.map_err(NoStatus::Call),
        };
        let nodes = found.map(|found| found.nodes).unwrap_or_default();
        Probed::Node(status, nodes.into_iter().collect())
    }

    /// Returns the status of the node at this address.
    pub async fn status_of(
        self,
        address: &str,
        timeout: Duration,
    ) -> Result<NodeStatus, OperatorError> {
        self.prepare_call(address, timeout).await;
        let status = self.node_status(address, deadline_after(self.with_setup(timeout))).await;
        status.map_err(|why| OperatorError::Unavailable { why })
    }

    /// Returns the metrics of the node at this address.
    pub async fn metrics_of(
        self,
        address: &str,
        timeout: Duration,
    ) -> Result<Metrics, OperatorError> {
        let node = self.node_at(address, timeout).await;
        let context = within(self.with_setup(timeout));
        match node.metrics(context, self.0.acts_for()).await.map_err(unwrap_error) {
            Ok(metrics) => Ok(*metrics),
            Err(error) => Err(OperatorError::Unavailable { why: explain(&error) }),
        }
    }

    /// Returns the first page of the quotas that overlap `keys`, from the node at this address. The node must support
    /// quotas.
    pub(crate) async fn quotas_of(
        self,
        address: &str,
        keys: Range,
        timeout: Duration,
    ) -> Result<Vec<QuotaUsage>, OperatorError> {
        let node = self.node_at(address, timeout).await;
        let context = within(self.with_setup(timeout));
        match node.quotas(context, keys, self.0.acts_for()).await.map_err(unwrap_error) {
            Ok(Ok(page)) => Ok(page.0),
            Ok(Err(refused)) => Err(OperatorError::Unavailable { why: refused.to_string() }),
            Err(error) => Err(OperatorError::Unavailable { why: explain(&error) }),
        }
    }

    async fn node_status(self, address: &str, deadline: Instant) -> Result<NodeStatus, String> {
        let status = KvClient::from(self.links().status(address)).status(until(deadline)).await;
        status.map(|status| *status).map_err(|error| explain(&unwrap_error(error)))
    }

    async fn node_at(self, address: &str, timeout: Duration) -> KvClient<NodeLink> {
        let _ = self.identify(timeout).await;
        self.links().node(address).into()
    }

    /// Learns the cluster id before contacting an address that the user did not give. The id is needed to check that
    /// the process at that address belongs to this cluster.
    async fn prepare_call(self, address: &str, timeout: Duration) {
        if !self.links().is_machine() && !self.links().given().iter().any(|it| **it == *address) {
            let _ = self.identify(timeout).await;
        }
    }

    /// Waits until one of the given addresses reports the cluster id, or all have failed.
    async fn identify(self, timeout: Duration) -> Result<(), quorate_client::ConnectError> {
        match self.links().cluster() == ClusterId::default() {
            true => self.0.connection().discover(timeout, Duration::ZERO).await,
            false => Ok(()),
        }
    }

    fn with_setup(self, timeout: Duration) -> Duration {
        timeout.saturating_add(self.links().setup_time())
    }

    /// A machine keeps its connections, and must answer a scrape of its metrics in time, so it waits less.
    fn if_crowded(self, timeout: Duration) -> Duration {
        if self.links().is_machine() {
            return timeout.saturating_mul(FIRST_CONTACT_TIMEOUTS);
        }
        timeout.saturating_mul(CROWDED_TIMEOUTS).min(CROWDED_TIMEOUT_MAX).max(timeout)
    }

    fn links(self) -> &'a Links {
        self.0.connection().links()
    }

    fn known_nodes(self) -> BTreeMap<NodeId, String> {
        self.0.connection().nodes().into_iter().map(|(node, at)| (node, at.to_string())).collect()
    }

    /// Returns the current settings. An observer may return slightly stale settings.
    pub async fn settings(self, timeout: Duration) -> Result<Settings, OperatorError> {
        let context = within(timeout);
        self.identify(timeout).await.map_err(unavailable)?;
        let nodes = self.known_nodes();
        if nodes.keys().all(|node| node.is_observer())
            && let Some(address) = nodes.values().next()
        {
            let observer = KvClient::from(self.links().status(address));
            let found = observer.settings(context).await.map_err(unwrap_error);
            return found
                .map(|it| *it)
                .map_err(|error| OperatorError::Unavailable { why: explain(&error) });
        }
        Ok(self.leader().settings(context).await.map_err(unwrap_error::<OperatorError>)??)
    }

    /// Changes one setting and returns the resulting settings.
    ///
    /// # Errors
    /// Fails with `Refused` if the setting does not exist or the value is invalid.
    pub async fn set_setting(
        self,
        name: &str,
        value: &str,
        timeout: Duration,
    ) -> Result<Settings, OperatorError> {
        let change = SettingChange { name: name.to_owned(), value: value.to_owned() };
        Ok(self
            .leader()
            .set(within(timeout), change)
            .await
            .map_err(unwrap_error::<OperatorError>)??)
    }

    /// Runs an operator's command.
    ///
    /// # Errors
    /// Fails with `Refused` if the command is impossible or would lose data.
    pub async fn admin(
        self,
        command: AdminCommand,
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        Ok(self
            .leader()
            .admin(within(timeout), command)
            .await
            .map_err(unwrap_error::<OperatorError>)??)
    }

    fn leader(self) -> RegistryClient<Leader<'a>> {
        Leader(self).into()
    }

    /// Returns the server addresses to try. Normally these are the given addresses. If the only given address may be a
    /// load balancer and its server has no leader, the other registry members are added. If all given addresses are
    /// nodes, returns the servers that those nodes report.
    async fn servers(self, deadline: Instant) -> Result<Vec<String>, OperatorError> {
        let given: Vec<_> = self.links().given().iter().map(ToString::to_string).collect();
        let nodes = self.known_nodes();
        let is_observer = |given| nodes.iter().any(|(node, at)| node.is_observer() && at == given);
        if given.iter().all(is_observer) {
            return Err(OperatorError::Unavailable { why: NoServer::OnlyObservers.to_string() });
        }
        if !self.0.connection().has_only_nodes() {
            // A single address may be a load balancer that has picked a machine that is cut off from the leader.
            let [only] = &given[..] else { return Ok(given) };
            let status = RegistryClient::from(self.links().registry(only));
            let registry_members = match status.status(until(deadline)).await {
                Ok(status) if status.is_leaderless() => unnamed_servers(&status, &given),
                _ => Vec::new(),
            };
            return Ok([given, registry_members].concat());
        }
        let asks = given.iter().map(|address| Box::pin(self.node_status(address, deadline)));
        match select_ok(asks).await {
            Ok((status, _)) if !status.servers.0.is_empty() => Ok(status.servers.0),
            _ => Ok(given.clone()),
        }
    }
}

/// Returns whether a process is running, but cannot be talked to.
fn is_rejection(error: &CallError) -> bool {
    matches!(
        error,
        CallError::Rejected(ConnectError::Rejected(_) | ConnectError::OtherVersion { .. })
    )
}

fn explain(error: &CallError) -> String {
    failure_of(error).explain()
}

fn explain_all(silent: &BTreeMap<String, CallError>) -> NoServer {
    let failures = silent.iter().map(|(address, why)| (address.as_str().into(), failure_of(why)));
    NoServer::Unreachable(explain_silence(&failures.collect()))
}

fn unavailable(error: quorate_client::ConnectError) -> OperatorError {
    match error {
        quorate_client::ConnectError::Unavailable { why } => OperatorError::Unavailable { why },
        error => OperatorError::Unavailable { why: error.to_string() },
    }
}

/// Sends RPCs to the current registry leader. Errors are returned as [`OperatorError`]s.
struct Leader<'a>(Operator<'a>);

impl Stub for Leader<'_> {
    type Req = RegistryRequest;
    type Resp = RegistryResponse;

    async fn call(&self, context: Context, request: Self::Req) -> Result<Self::Resp, RpcError> {
        let Self(operator) = self;
        operator.identify(time_left(&context)).await.map_err(unavailable).map_err(wrap_error)?;
        let servers = operator.servers(context.deadline.into()).await.map_err(wrap_error)?;
        let link = |address: &str| operator.links().registry(address);
        let given = servers.iter().map(|address| link(address));
        let error = match ask_leader(given, link, request, time_left(&context)).await {
            Ok((_, response)) => return Ok(response),
            Err(Some(error)) if !error.is_undelivered() => {
                OperatorError::Unknown { why: explain(&error) }
            }
            Err(Some(error)) => OperatorError::Unavailable { why: error.to_string() },
            Err(None) if operator.links().cluster() == ClusterId::default() => {
                let why = "the given servers are empty; specify a machine of the cluster with --server, or see `quorate status`";
                OperatorError::Unavailable { why: why.to_owned() }
            }
            Err(None) => {
                let why = "the registry has no leader; see `quorate status`".to_owned();
                OperatorError::Unavailable { why }
            }
        };
        Err(wrap_error(error))
    }
}

/// Merges the statuses of all servers into one. The result is based on the leader's status or, without a leader, on
/// that of the most up-to-date server.
fn merge(
    mut servers: Vec<(String, ServerStatus)>,
    silent: &BTreeMap<String, CallError>,
) -> Option<(String, ServerStatus)> {
    // In a tie, the first address wins.
    servers.reverse();
    servers.sort_by_key(|(_, it)| {
        (it.leads, it.active.as_ref().map(|view| view.epoch), !it.nodes.is_empty())
    });
    let (address, mut best) = servers.pop()?;
    for member in &mut best.servers {
        // The leader takes a moment to notice that a server has stopped or lost its disk.
        let votes = |own: &RegistryMemberStatus| own.address == member.address && own.votes;
        let denies =
            |it: &ServerStatus| it.address == member.address && !it.servers.iter().any(votes);
        if silent.contains_key(&member.address) || servers.iter().any(|(_, it)| denies(it)) {
            member.votes = false;
        }
    }
    best.zones.extend(servers.iter().flat_map(|(_, it)| it.zones.clone()));
    best.findings.extend(servers.iter().flat_map(|(_, it)| it.findings.clone()));
    best.listed.extend(servers.into_iter().flat_map(|(_, it)| it.listed));
    best.listed.sort();
    best.listed.dedup();
    Some((address, best))
}

/// Returns the registry members that have not been asked, and know something that those which answered do not.
fn servers_to_ask(answered: &[(String, ServerStatus)], given: &[String]) -> BTreeSet<String> {
    let Some((_, first)) = answered.first() else { return BTreeSet::new() };
    // Only a server knows its own zone, and whether it has lost its disk. A load balancer may also have chosen a machine
    // that is cut off from the leader. The findings of a server with a node are in the node's status too.
    let needs_all = answered.iter().any(|(_, it)| !it.zones.is_empty())
        || answered.iter().all(|(_, it)| it.is_leaderless());
    let members = first.servers.iter().map(|member| &member.address);
    let wanted = members.filter(|at| needs_all || first.nodes.beside(at).is_empty());
    let is_new =
        |at: &&String| !given.contains(at) && answered.iter().all(|(_, it)| it.address != **at);
    wanted.filter(is_new).cloned().collect()
}

/// Returns how far a node's clock is outside the period in which it was read.
fn clock_offset(status: &NodeStatus, began_ms: u64, ended_ms: u64) -> i64 {
    status.clock_ms.wrapping_sub(status.clock_ms.max(began_ms).min(ended_ms)).cast_signed()
}

/// Returns the addresses of the other registry members that `status` lists. Returns an empty list if `given` already
/// contains the address of a member.
fn unnamed_servers(status: &ServerStatus, given: &[String]) -> Vec<String> {
    let registry_members = status.servers.iter().map(|member| &member.address);
    if status.nodes.is_empty() || registry_members.clone().any(|member| given.contains(member)) {
        return Vec::new();
    }
    registry_members.filter(|member| **member != status.address).cloned().collect()
}

/// Returns whether the cluster advertises addresses and none of them is a given address.
fn is_outside(
    given: &[String],
    servers: &[(String, ServerStatus)],
    nodes: &BTreeMap<String, NodeId>,
) -> bool {
    let servers = servers.iter().map(|(_, status)| status);
    let has_answer = servers.len() > 0 || !nodes.is_empty();
    let is_node = |address: &str| nodes.contains_key(address);
    has_answer && !given.iter().any(|address| is_advertised(address, servers.clone(), is_node))
}

/// Adds the addresses of these nodes.
fn add_named(named: &mut BTreeMap<String, NodeId>, nodes: BTreeMap<NodeId, String>) {
    named.extend(nodes.into_iter().map(|(node, address)| (address, node)));
}

/// Returns one report for each node. If a node has several addresses, the report uses the one that responds.
fn report(
    statuses: BTreeMap<String, Result<NodeStatus, NoStatus>>,
    named: &BTreeMap<String, NodeId>,
) -> Vec<NodeReport> {
    let reports = statuses.into_iter().map(|(address, status)| {
        // Prefer the id that the node itself reports, because other processes may have a stale entry for this address.
        let own = status.as_ref().ok().and_then(|status| status.node);
        NodeReport { node: own.or_else(|| named.get(&address).copied()), address, status }
    });
    let mut reports: Vec<_> = reports.collect();
    reports.sort_by_key(|report| (report.node.is_none(), report.node, report.status.is_err()));
    reports.dedup_by(|next, first| next.node.is_some() && next.node == first.node);
    reports
}

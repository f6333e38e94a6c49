//! Calls for operators: the status of a cluster, its settings, and an operator's commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::command::Txn;
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::metrics::Metrics;
use quorate_protocol::rpc::kv::{KvClient, Level, NodeStatus, Read, ReadReply, Role};
use quorate_protocol::rpc::registry::{
    AdminCommand, RegistryClient, RegistryRequest, RegistryResponse, SeatStatus, ServerStatus,
    SettingChange,
};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::{Registration, node_beside};
use quorate_transport::CallError;
use quorate_transport::boxed;
use quorate_transport::leader::ask_leader;
use quorate_transport::stub::{
    Context, RpcError, Stub, time_left, until, unwrap_error, within, wrap_error,
};
use tokio::time::Instant;

use crate::calls::{KvLink, explain, is_other_role};
use crate::client::Client;
use crate::error::{ConnectError, OperatorError};
use crate::finder::{Finder, explain_all};

/// The status of a cluster, as far as its processes answered.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The cluster, if any process that answered belongs to one.
    pub cluster: Option<ClusterId>,
    /// The address and status of a server, preferably the leader; or why there is none. Its `listed` and `zones` have
    /// those of all servers that answered.
    pub server: Result<(String, ServerStatus), ConnectError>,
    /// The servers that answered and whose list names no other.
    pub alone_in_list: Vec<String>,
    /// Every known node: given by the user, or named by another process.
    pub nodes: Vec<NodeReport>,
    /// The given addresses that did not answer, and why. Each may belong to a server or a node.
    pub silent: BTreeMap<String, String>,
    /// None of the given addresses is one that the cluster advertises, as behind a tunnel or a load balancer. Then this
    /// client may have no route to the advertised ones. False if no process answered.
    pub is_outside: bool,
}

/// One node of a cluster.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// Its id, if any process knows it.
    pub node: Option<NodeId>,
    /// Its address.
    pub address: String,
    /// Its status, or why it did not answer.
    pub status: Result<NodeStatus, String>,
}

/// What was found at an address.
enum Probed {
    Server(ServerStatus),
    Node(Result<NodeStatus, String>, BTreeMap<NodeId, String>),
    Silent(CallError),
}

impl Client {
    /// Asks all servers and nodes for their status, at the same time. A process that does not answer
    /// within `timeout` is reported as silent.
    #[boxed]
    pub async fn status(&self, timeout: Duration) -> ClusterStatus {
        let mut named = BTreeMap::new();
        add_named(&mut named, self.finder().nodes());
        let mut asked: BTreeSet<_> =
            self.finder().given.iter().chain(named.keys()).cloned().collect();
        let (mut servers, mut statuses) = (Vec::new(), BTreeMap::new());
        let mut silent = BTreeMap::new();
        // The second round asks the nodes that became known in the first.
        for _ in 0..2 {
            let asks = asked.iter().map(|at| self.probe(at, named.contains_key(at), timeout));
            let answers = join_all(asks).await;
            for (address, answer) in asked.into_iter().zip(answers) {
                match answer {
                    Probed::Server(status) => {
                        add_named(&mut named, self.addresses(&status));
                        servers.push((address, status));
                    }
                    Probed::Node(status, nodes) => {
                        statuses.insert(address, status);
                        add_named(&mut named, nodes);
                    }
                    Probed::Silent(why) => drop(silent.insert(address, why)),
                }
            }
            let is_new = |at: &&String| !statuses.contains_key(*at) && !silent.contains_key(*at);
            asked = named.keys().filter(is_new).cloned().collect();
        }
        // A silent address is a node's if another process says so.
        let (nodes, silent): (BTreeMap<_, _>, BTreeMap<_, _>) =
            silent.into_iter().partition(|(address, _)| named.contains_key(address));
        statuses.extend(nodes.into_iter().map(|(address, why)| (address, Err(explain(&why)))));

        let is_outside =
            !self.finder().links.is_machine() && is_outside(&self.finder().given, &servers, &named);
        let is_alone = |it: &&ServerStatus| it.listed.iter().all(|listed| *listed == it.address);
        let alone = servers.iter().map(|(_, status)| status).filter(is_alone);
        let alone_in_list = alone.map(|status| status.address.clone()).collect();
        let is_observer = |it: &NodeStatus| it.role == Role::Observer;
        let only_observers = statuses.values().all(|it| it.as_ref().is_ok_and(is_observer));
        let server = merge(servers, &silent).ok_or_else(|| match silent.is_empty() {
            true if only_observers => ConnectError::OnlyObservers,
            true => ConnectError::OnlyNodes,
            false => explain_all(&silent),
        });
        let silent = silent.into_iter().map(|(address, why)| (address, explain(&why))).collect();
        let cluster = match &server {
            Ok((_, status)) => Some(status.cluster),
            Err(_) => statuses.values().flatten().find_map(|status| status.cluster),
        };
        ClusterStatus {
            cluster,
            server,
            alone_in_list,
            nodes: report(statuses, &named),
            silent,
            is_outside,
        }
    }

    /// The addresses at which this client reaches the nodes.
    fn addresses(&self, status: &ServerStatus) -> BTreeMap<NodeId, String> {
        let is_machine = self.finder().links.is_machine();
        let address = |known: &Registration| match is_machine {
            true => known.address.clone(),
            false => known.for_clients().to_owned(),
        };
        status.nodes.iter().map(|(node, known)| (*node, address(known))).collect()
    }

    /// Asks a process for its status. Unless it is known to be a node, it may be a server.
    async fn probe(&self, address: &str, is_node: bool, timeout: Duration) -> Probed {
        let (links, deadline) = (&self.finder().links, Instant::now() + timeout);
        if !is_node {
            let server = RegistryClient::from(links.registry(address));
            match server.status(until(deadline)).await.map_err(unwrap_error) {
                Ok(status) => return Probed::Server(status),
                Err(error) if is_other_role(&error) => {}
                Err(error) => return Probed::Silent(error),
            }
        }
        let node = KvClient::from(links.status(address));
        let found = node.coordinator(until(deadline));
        let (status, found) = futures::join!(self.node_status(address, deadline), found);
        let nodes = found.map(|found| found.nodes).unwrap_or_default();
        Probed::Node(status, nodes.into_iter().collect())
    }

    /// The status of the node at this address.
    #[boxed]
    pub async fn status_of(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<NodeStatus, OperatorError> {
        let status = self.node_status(address, Instant::now() + timeout).await;
        status.map_err(|why| OperatorError::Unavailable { why })
    }

    /// The measurements of the node at this address.
    pub async fn metrics_of(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Metrics, OperatorError> {
        match self
            .node_at(address)
            .metrics(within(timeout), self.acts_for())
            .await
            .map_err(unwrap_error)
        {
            Ok(metrics) => Ok(*metrics),
            Err(error) => Err(OperatorError::Unavailable { why: explain(&error) }),
        }
    }

    /// Checks that the node at this address serves: a majority confirms what is committed, and the node has applied it.
    pub async fn check_serving(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        let read = Read { level: Level::Nearby, ..Read::majority(Txn::default()) };
        let why = match self.node_at(address).read(within(timeout), read, self.acts_for()).await {
            Ok(ReadReply::Served { .. }) => return Ok(()),
            Ok(ReadReply::Refused(why)) => why.to_string(),
            Err(error) => explain(&unwrap_error(error)),
        };
        Err(OperatorError::Unavailable { why })
    }

    async fn node_status(&self, address: &str, deadline: Instant) -> Result<NodeStatus, String> {
        let status =
            KvClient::from(self.finder().links.status(address)).status(until(deadline)).await;
        status.map(|status| *status).map_err(|error| explain(&unwrap_error(error)))
    }

    fn node_at(&self, address: &str) -> KvClient<KvLink> {
        self.finder().links.node(address).into()
    }

    /// The settings in force. Through an observer, they may be a moment old.
    pub async fn settings(&self, timeout: Duration) -> Result<Settings, OperatorError> {
        if self.finder().nodes().is_empty() {
            let _ = tokio::time::timeout(timeout, self.finder().next_round()).await;
        }
        let nodes = self.finder().nodes();
        if nodes.keys().all(|node| node.is_observer())
            && let Some(address) = nodes.values().next()
        {
            let observer = KvClient::from(self.finder().links.status(address));
            let found = observer.settings(within(timeout)).await.map_err(unwrap_error);
            return found
                .map(|it| *it)
                .map_err(|error| OperatorError::Unavailable { why: explain(&error) });
        }
        Ok(self
            .leader()
            .settings(within(timeout))
            .await
            .map_err(unwrap_error::<OperatorError>)??)
    }

    /// Changes one setting. Returns the settings then in force.
    ///
    /// # Errors
    /// `Refused` if there is no such setting, or the value is invalid.
    pub async fn set_setting(
        &self,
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
    /// `Refused` if it is impossible, or would lose data.
    pub async fn admin(
        &self,
        command: AdminCommand,
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        Ok(self
            .leader()
            .admin(within(timeout), command)
            .await
            .map_err(unwrap_error::<OperatorError>)??)
    }

    fn leader(&self) -> RegistryClient<Leader<'_>> {
        Leader(self.finder()).into()
    }
}

/// Sends calls to whichever server leads. Its errors are [`OperatorError`]s.
struct Leader<'a>(&'a Finder);

impl Stub for Leader<'_> {
    type Req = RegistryRequest;
    type Resp = RegistryResponse;

    async fn call(&self, context: Context, request: Self::Req) -> Result<Self::Resp, RpcError> {
        let Finder { given, links, .. } = self.0;
        let nodes = self.0.nodes();
        let is_observer = |given| nodes.iter().any(|(node, at)| node.is_observer() && at == given);
        if given.iter().all(is_observer) {
            let why = ConnectError::OnlyObservers.to_string();
            return Err(wrap_error(OperatorError::Unavailable { why }));
        }
        let link = |address: &str| links.registry(address);
        let given = given.iter().map(|address| link(address));
        let error = match ask_leader(given, link, request, time_left(&context)).await {
            Ok((_, response)) => return Ok(response),
            Err(Some(error)) if !error.is_undelivered() => {
                OperatorError::Unknown { why: explain(&error) }
            }
            Err(Some(error)) => OperatorError::Unavailable { why: error.to_string() },
            Err(None) => {
                let why = "none of the servers leads; see `quorate status`".to_owned();
                OperatorError::Unavailable { why }
            }
        };
        Err(wrap_error(error))
    }
}

/// The status of the leader, or else of the server that knows most, with what the others add to it.
fn merge(
    mut servers: Vec<(String, ServerStatus)>,
    silent: &BTreeMap<String, CallError>,
) -> Option<(String, ServerStatus)> {
    // Among equals, the first address wins.
    servers.reverse();
    servers.sort_by_key(|(_, it)| {
        (it.leads, it.active.as_ref().map(|view| view.epoch), !it.nodes.is_empty())
    });
    let (address, mut best) = servers.pop()?;
    for seat in &mut best.servers {
        // The leader notices only after a moment that a server has stopped or lost its disk.
        let votes = |own: &SeatStatus| own.address == seat.address && own.votes;
        let denies =
            |it: &ServerStatus| it.address == seat.address && !it.servers.iter().any(votes);
        if silent.contains_key(&seat.address) || servers.iter().any(|(_, it)| denies(it)) {
            seat.votes = false;
        }
    }
    best.zones.extend(servers.iter().flat_map(|(_, it)| it.zones.clone()));
    best.listed.extend(servers.into_iter().flat_map(|(_, it)| it.listed));
    best.listed.sort();
    best.listed.dedup();
    Some((address, best))
}

/// Whether the cluster advertises addresses, and none of the given ones.
fn is_outside(
    given: &[String],
    servers: &[(String, ServerStatus)],
    nodes: &BTreeMap<String, NodeId>,
) -> bool {
    let is_advertised = |address: &String| {
        let names = |(_, it): &(String, ServerStatus)| {
            it.address == *address || it.servers.iter().any(|seat| seat.address == *address)
        };
        // The registry does not know a server's address for clients, but that of the node beside it.
        let is_beside_node = node_beside(address).is_some_and(|node| nodes.contains_key(&node));
        servers.iter().any(names) || nodes.contains_key(address) || is_beside_node
    };
    let has_answer = !servers.is_empty() || !nodes.is_empty();
    has_answer && !given.iter().any(is_advertised)
}

/// Adds the addresses of these nodes.
fn add_named(named: &mut BTreeMap<String, NodeId>, nodes: BTreeMap<NodeId, String>) {
    named.extend(nodes.into_iter().map(|(node, address)| (address, node)));
}

/// One report for each node. If a node has several addresses, the one that answers is reported.
fn report(
    statuses: BTreeMap<String, Result<NodeStatus, String>>,
    named: &BTreeMap<String, NodeId>,
) -> Vec<NodeReport> {
    let reports = statuses.into_iter().map(|(address, status)| {
        // The node itself knows best: what others know of its address may be old.
        let own = status.as_ref().ok().and_then(|status| status.node);
        NodeReport { node: own.or_else(|| named.get(&address).copied()), address, status }
    });
    let mut reports: Vec<_> = reports.collect();
    reports.sort_by_key(|report| (report.node.is_none(), report.node, report.status.is_err()));
    reports.dedup_by(|next, first| next.node.is_some() && next.node == first.node);
    reports
}

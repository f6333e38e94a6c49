//! Finds the internal address of a relay's target.
//!
//! The relay queries the servers and nodes of a cluster, with the same calls that clients use. It starts from the
//! addresses in its own configuration and, for other shards, from the shard map. Every address comes from one of these
//! sources, never from a client.
//!
//! Lookups run in the background, and only while clients are arriving. Each response is used as soon as it arrives, so
//! a hung process does not delay information that another process can provide.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Epoch, NodeId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse, ServerStatus};
use quorate_protocol::shard::ShardMap;
use quorate_protocol::view::node_beside;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::Message;
use crate::admission::limits::relay::LOOKUPS_MAX;
use crate::cluster::Credentials;
use crate::dial::Dial;
use crate::dial::link::{Dialer, Link};
use crate::relay::{Member, Target};
use crate::service::Service;
use crate::sync::{Mutex, essential};
use crate::wire::hello::Hello;

/// The minimum time between a response and the next identical query to the same process.
pub const LOOKUP_PAUSE: Duration = Duration::from_millis(500);

/// The timeout for one query, and for the search for an unknown target.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of nodes per cluster that are queried.
const NODES_ASKED_MAX: usize = 8;

/// How long a response is protected from being replaced by a lower-ranked response. The protection expires because the
/// process that sent the response might no longer exist.
const PREFERRED_FOR: Duration = Duration::from_secs(3);

/// The addresses that a relay knows.
pub(super) struct Targets {
    credentials: Credentials,
    servers: Vec<String>,
    node: Option<String>,
    state: Mutex<State>,
    /// Signalled on each response.
    answered: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The known addresses of each cluster. Only the relay's own cluster and the clusters in `sites` are queried, so no
    /// other cluster has an entry.
    clusters: BTreeMap<ClusterId, Cluster>,
    /// The addresses in the shard map, ranked by the map's version.
    sites: Ranked<EntryId, BTreeMap<ClusterId, Vec<String>>>,
    /// The lookups that are in progress, or pausing before they may be repeated.
    lookups: BTreeSet<Lookup>,
}

#[derive(Default)]
struct Cluster {
    nodes: Ranked<Authority, BTreeMap<NodeId, String>>,
    registry: Ranked<Authority, Registry>,
}

/// The rank of a response: the newest epoch that the process knows, and whether it is the registry's leader.
type Authority = (Epoch, bool);

/// The names that only a server knows.
#[derive(Default)]
struct Registry {
    servers: BTreeSet<String>,
    /// The internal address for each public address of a node.
    public: BTreeMap<String, String>,
}

/// The highest-ranked recent response to a query.
#[derive(Default)]
struct Ranked<R, T> {
    value: T,
    source: Option<(R, Instant)>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Lookup {
    cluster: ClusterId,
    address: String,
    question: TargetQuery,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TargetQuery {
    /// Asks a server for the servers and the nodes.
    Registry,
    /// Asks a node for the nodes.
    Nodes,
    /// Asks a node for the shard map.
    Shards,
}

impl Targets {
    pub(super) fn new(
        credentials: Credentials,
        servers: Vec<String>,
        node: Option<String>,
    ) -> Arc<Self> {
        let state = Mutex::default();
        let answered = watch::Sender::default();
        Arc::new(Self { credentials, servers, node, state, answered })
    }

    /// The address of a target, if it is known now. `own_cluster` is the relay's own cluster.
    pub(super) fn address(&self, own_cluster: ClusterId, target: &Target) -> Option<String> {
        let state = self.state.lock();
        let is_own_cluster = target.cluster == own_cluster;
        let site = state.sites.value.get(&target.cluster);
        if !is_own_cluster && site.is_none() {
            return None;
        }
        let cluster = state.clusters.get(&target.cluster);
        match &target.member {
            Member::Beside => self.node.clone().filter(|_| is_own_cluster),
            Member::Node(node) => cluster?.nodes.value.get(node).cloned(),
            Member::Listed(name) => {
                let internal = cluster.and_then(|it| it.registry.value.public.get(name));
                let mut listed = (site.into_iter().flatten())
                    .chain(self.servers.iter().filter(|_| is_own_cluster))
                    .chain(cluster.into_iter().flat_map(Cluster::addresses));
                internal.or_else(|| listed.find(|it| *it == name)).cloned()
            }
        }
    }

    /// Returns the number of processes that clients can ask to reach. For a shard that was never queried, the number is
    /// an estimate.
    pub(super) fn count(&self) -> usize {
        let state = self.state.lock();
        let known = state.clusters.values().flat_map(Cluster::addresses);
        let known: BTreeSet<_> = known.chain(&self.servers).chain(&self.node).collect();
        let unasked = state.sites.value.iter().filter(|(id, _)| !state.clusters.contains_key(id));
        known.len() + unasked.map(|(_, site)| 2 * site.len()).sum::<usize>()
    }

    /// Repeats the lookups until the target is known, for at most [`LOOKUP_TIMEOUT`].
    pub(super) async fn look_up(
        self: &Arc<Self>,
        own_cluster: ClusterId,
        target: &Target,
    ) -> Option<String> {
        let mut answered = self.answered.subscribe();
        let search = async {
            loop {
                if let Some(address) = self.address(own_cluster, target) {
                    return address;
                }
                // A response may have listed further processes to query.
                self.refresh(own_cluster, target.cluster);
                let _ = timeout(LOOKUP_PAUSE / 4, answered.changed()).await;
            }
        };
        timeout(LOOKUP_TIMEOUT, search).await.ok()
    }

    /// Waits until the target's address differs from `old`, and returns the new address.
    pub(super) async fn moved(
        &self,
        own_cluster: ClusterId,
        target: &Target,
        old: String,
    ) -> String {
        let mut answered = self.answered.subscribe();
        loop {
            if let Some(address) = self.address(own_cluster, target).filter(|it| *it != old) {
                return address;
            }
            answered.changed().await.expect("the sender is a field of `self`");
        }
    }

    /// Starts the lookups for the targets in `cluster`, except those that are already in progress or pausing.
    pub(super) fn refresh(self: &Arc<Self>, own_cluster: ClusterId, cluster: ClusterId) {
        let mut state = self.state.lock();
        let mut wanted = state.lookups_in(own_cluster, &self.servers, self.node.as_slice());
        // Always fetch the shard map, because it also affects the shares of the processes in our own cluster.
        let of_nodes = wanted.iter().filter(|it| it.question == TargetQuery::Nodes);
        let maps = of_nodes.map(|it| Lookup { question: TargetQuery::Shards, ..it.clone() });
        wanted.extend(maps.collect::<Vec<_>>());
        if let Some(site) = state.sites.value.get(&cluster).filter(|_| cluster != own_cluster) {
            wanted.extend(state.lookups_at_site(cluster, site));
        }
        for lookup in wanted {
            let has_room = lookup.cluster == own_cluster || state.lookups.len() < LOOKUPS_MAX;
            if has_room && state.lookups.insert(lookup.clone()) {
                tokio::spawn(essential("a lookup of the relay", Arc::clone(self).run(lookup)));
            }
        }
    }

    async fn run(self: Arc<Self>, lookup: Lookup) {
        if self.ask(&lookup).await.is_some() {
            self.answered.send_replace(());
        }
        sleep(LOOKUP_PAUSE).await;
        self.state.lock().lookups.remove(&lookup);
    }

    /// Sends one query and stores the response. Returns `None` if there was no response.
    async fn ask(&self, lookup: &Lookup) -> Option<()> {
        let request = match lookup.question {
            TargetQuery::Registry => {
                let answer = self.call(lookup, Service::Registry, RegistryRequest::Status {});
                let RegistryResponse::Status(status) = answer.await? else { return None };
                self.state.lock().clusters.entry(lookup.cluster).or_default().learn(&status);
                return Some(());
            }
            TargetQuery::Nodes => KvRequest::Coordinator {},
            TargetQuery::Shards => KvRequest::Shard { user: None },
        };
        match self.call(lookup, Service::Kv, request).await? {
            KvResponse::Coordinator(info) if !info.nodes.is_empty() => {
                let mut state = self.state.lock();
                let nodes = &mut state.clusters.entry(lookup.cluster).or_default().nodes;
                nodes.offer((info.epoch, false), info.nodes.into_iter().collect());
            }
            KvResponse::Shard(Ok(Some(shard))) => self.state.lock().learn_map(shard.map),
            _ => return None,
        }
        Some(())
    }

    /// Makes one call on a new connection. The request is sent only if the process belongs to the lookup's cluster.
    async fn call<Req: Message, Resp: Message>(
        &self,
        lookup: &Lookup,
        service: Service,
        request: Req,
    ) -> Option<Resp> {
        let address = lookup.address.clone();
        let credentials = self.credentials.clone();
        let hello = Hello::new(service, lookup.cluster);
        let dialer: Dialer<Req, Resp> = Box::new(move || {
            let address = address.clone();
            let credentials = credentials.clone();
            Box::pin(async move {
                let address = &address;
                let credentials = &credentials;
                let timeout = LOOKUP_TIMEOUT;
                Dial { address, hello, credentials, requires_cluster: true, timeout }.direct().await
            })
        });
        let link = Link::with_dialer(lookup.address.clone(), service, dialer);
        link.call(request, LOOKUP_TIMEOUT).await.ok()
    }
}

impl State {
    /// Returns the queries for these processes of a cluster, and for the processes that earlier responses listed.
    fn lookups_in(&self, cluster: ClusterId, servers: &[String], nodes: &[String]) -> Vec<Lookup> {
        let known = self.clusters.get(&cluster);
        let more_servers = known.into_iter().flat_map(|it| &it.registry.value.servers);
        // Query the newest nodes, because they are the most likely to still exist.
        let more_nodes = known.into_iter().flat_map(|it| it.nodes.value.values().rev());
        let servers = servers.iter().chain(more_servers).map(|at| (at, TargetQuery::Registry));
        let nodes = nodes.iter().chain(more_nodes.take(NODES_ASKED_MAX));
        let all = servers.chain(nodes.map(|at| (at, TargetQuery::Nodes)));
        all.map(|(at, question)| Lookup { cluster, address: at.clone(), question }).collect()
    }

    /// Returns the queries for another shard. Each address in `site` is either a server's address or a node's public
    /// address.
    fn lookups_at_site(&self, cluster: ClusterId, site: &[String]) -> Vec<Lookup> {
        let mut nodes = Vec::new();
        if self.clusters.get(&cluster).is_none_or(|it| it.nodes.value.is_empty()) {
            // Query the nodes too, because the servers may be down.
            nodes.extend(site.iter().filter_map(|at| node_beside(at)).chain(site.iter().cloned()));
        }
        self.lookups_in(cluster, site, &nodes)
    }

    fn learn_map(&mut self, map: ShardMap) {
        let sites = map.shards.into_values().map(|site| (site.cluster, site.addresses));
        self.sites.offer(map.version, sites.collect());
    }
}

impl Cluster {
    fn addresses(&self) -> impl Iterator<Item = &String> {
        self.registry.value.servers.iter().chain(self.nodes.value.values())
    }

    fn learn(&mut self, status: &ServerStatus) {
        let epoch = status.active.as_ref().map(|view| view.epoch).unwrap_or_default();
        let authority = (epoch, status.leads);
        let nodes = status.nodes.iter().map(|(node, known)| (*node, known.address.clone()));
        self.nodes.offer(authority, nodes.collect());

        let members = status.servers.iter().map(|member| &member.address);
        let servers = members.chain(&status.listed).chain(&status.applicants);
        let public = (status.nodes.values())
            .filter_map(|known| Some((known.public_address.clone()?, known.address.clone())));
        let servers = servers.chain([&status.address]).cloned().collect();
        self.registry.offer(authority, Registry { servers, public: public.collect() });
    }
}

impl<R: Ord, T> Ranked<R, T> {
    fn offer(&mut self, rank: R, value: T) {
        let is_outranked = (self.source.as_ref())
            .is_some_and(|(best, at)| *best > rank && at.elapsed() < PREFERRED_FOR);
        if !is_outranked {
            *self = Self { value, source: Some((rank, Instant::now())) };
        }
    }
}

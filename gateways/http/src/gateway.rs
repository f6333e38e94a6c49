//! The state that all requests share.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_protocol::access::Name;
use quorate_transport::KnownCluster;
use quorate_transport::admission::budget::{Budget, PerKey};
use quorate_transport::progress::ThreadProgress;
use quorate_transport::sync::Mutex;
use tokio::sync::Semaphore;

use crate::extension::Extension;

/// The maximum number of concurrent metrics requests, and of concurrent status requests. Each request queries all
/// machines.
const SURVEYS_MAX: usize = 4;

/// The number of threads that convert large bodies to and from JSON.
const CONVERSIONS_MAX: usize = 2;

/// The maximum number of unauthenticated requests that are checked at once.
const ANONYMOUS_CHECKS_MAX: usize = 256;

/// The configuration of the HTTP gateway on one machine.
pub struct Config {
    /// The servers of the cluster.
    pub servers: Vec<String>,
    /// The address of this machine's node.
    pub node: String,
    /// The information that the node has about its cluster.
    pub cluster: KnownCluster,
    /// The metrics and the sections that layers add.
    pub extensions: Vec<Arc<dyn Extension>>,
    pub progress: ThreadProgress,
    /// The web origins that are allowed to call the API, as returned by [`parse_origin`](crate::parse_origin).
    pub origins: Vec<String>,
    /// The host names of this port, as [`parse_host`](crate::parse_host) returns them.
    pub hosts: Vec<String>,
    /// The cluster name that the dashboard shows instead of the cluster id.
    pub cluster_name: Option<String>,
}

pub(crate) struct Gateway {
    pub(crate) config: Config,
    /// A client with this machine's permissions.
    pub(crate) client: Router,
    /// A second client with this machine's permissions, for watches and locks. Their long polls would exhaust the
    /// in-flight call limit of `client`.
    pub(crate) waiter: Router,
    pub(crate) is_loopback: bool,
    /// The number of API responses, by HTTP status.
    pub(crate) responses: Mutex<BTreeMap<u16, u64>>,
    pub(crate) scrapes: Semaphore,
    pub(crate) surveys: Semaphore,
    pub(crate) anonymous_checks: Semaphore,
    pub(crate) budgets: PerKey<Option<Name>, Budget>,
    pub(crate) turns: PerKey<Option<Name>, Semaphore>,
    pub(crate) large_requests: PerKey<Option<Name>, Semaphore>,
    pub(crate) conversions: Arc<Semaphore>,
    pub(crate) conversions_of_user: PerKey<Option<Name>, Semaphore>,
}

impl Gateway {
    pub(crate) fn new(
        config: Config,
        in_process: &Router,
        is_loopback: bool,
    ) -> Result<Self, ConnectError> {
        // Add the local node to the addresses, because it can identify the cluster even while the servers are down.
        let servers = config.servers.iter().filter(|server| **server != config.node);
        let credentials = config.cluster.credentials().clone();
        Ok(Self {
            client: Router::open(servers.chain([&config.node]), credentials)?,
            // This router is not pinned to one shard, so that it reaches all shards.
            waiter: Router::new(in_process.connection().clone()),
            config,
            is_loopback,
            responses: Mutex::default(),
            scrapes: Semaphore::new(SURVEYS_MAX),
            surveys: Semaphore::new(SURVEYS_MAX),
            anonymous_checks: Semaphore::new(ANONYMOUS_CHECKS_MAX),
            budgets: PerKey::default(),
            turns: PerKey::default(),
            large_requests: PerKey::default(),
            conversions: Arc::new(Semaphore::new(CONVERSIONS_MAX)),
            conversions_of_user: PerKey::default(),
        })
    }

    /// Returns whether the cluster uses TLS. The HTTP port itself never uses TLS on a loopback address, even if the
    /// cluster does.
    pub(crate) fn has_tls(&self) -> bool {
        self.config.cluster.credentials().tls.is_some()
    }
}

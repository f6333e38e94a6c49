//! The state that all requests share.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_client::ConnectError;
use quorate_client::connection::Connection;
use quorate_client::router::Router;
use quorate_gateway::Logins;
use quorate_transport::admission::turns::Turns;
use quorate_transport::listen::browser::Hosts;
use quorate_transport::relay::forward::Relay;
use quorate_transport::sync::Mutex;
use quorate_transport::{KnownCluster, OwnNode};

use crate::extension::Extension;

/// The maximum number of concurrent requests for metrics or the status. Each request queries all machines.
const SURVEYS_MAX: usize = 4;

/// The number of threads that convert large bodies to and from JSON.
const CONVERSIONS_MAX: usize = 2;

/// The configuration of the HTTP gateway on one machine.
pub struct Config {
    /// The servers of the cluster.
    pub servers: Vec<String>,
    pub node: OwnNode,
    pub relay: Option<Relay>,
    /// The information that the node has about its cluster.
    pub cluster: KnownCluster,
    /// The metrics and the sections that layers add.
    pub extensions: Vec<Arc<dyn Extension>>,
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
    /// in-flight call limit of `client`. It reaches the own node without a socket, so health checks use it too.
    pub(crate) waiter: Router,
    pub(crate) logins: Logins,
    pub(crate) hosts: Hosts,
    /// The number of API responses, by HTTP status.
    pub(crate) responses: Mutex<BTreeMap<u16, u64>>,
    pub(crate) surveys: Turns,
    pub(crate) conversions: Turns,
}

impl Gateway {
    pub(crate) fn new(
        config: Config,
        in_process: &Router,
        hosts: Hosts,
    ) -> Result<Self, ConnectError> {
        // Add the local node to the addresses, because it can identify the cluster even while the servers are down.
        let node = config.node.address();
        let servers = config.servers.iter().map(String::as_str).filter(|server| *server != node);
        let client = Router::new(Connection::open_for_gateway(
            servers.chain([node]),
            &config.cluster,
            None,
        )?);
        Ok(Self {
            logins: Logins::new(client.clone(), config.node.clone()),
            client,
            // This router is not pinned to one shard, so that it reaches all shards.
            waiter: Router::new(in_process.connection().clone()),
            config,
            hosts,
            responses: Mutex::default(),
            surveys: Turns::new(SURVEYS_MAX, SURVEYS_MAX / 2),
            conversions: Turns::new(CONVERSIONS_MAX, 1),
        })
    }

    /// Returns whether the cluster uses TLS. The HTTP port itself never uses TLS on a loopback address, even if the
    /// cluster does.
    pub(crate) fn has_tls(&self) -> bool {
        self.config.cluster.credentials().tls.is_some()
    }
}

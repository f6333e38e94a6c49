//! The links to nodes and servers, and calls on them.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::access::Denial;
use quorate_protocol::access::Name;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Refused};
use quorate_transport::leader::RegistryLink;
use quorate_transport::own_node::OwnLink;
use quorate_transport::stub::{Context, RpcError, Stub, time_left, wrap_error};
use quorate_transport::sync::Mutex;
use quorate_transport::{
    CallError, ConnectError, Credentials, Hello, KnownCluster, Link, Service, boxed, connect,
    trace_context,
};

/// The most processes whose links are kept. Beyond that all are dropped and made again as needed; calls in flight keep
/// theirs. A cluster has only a handful of nodes.
const LINKS_MAX: usize = 256;

/// The timeout of asking a process for its cluster.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The way to a node.
#[derive(Clone, Debug)]
pub(crate) enum KvLink {
    Socket(Link<KvRequest, KvResponse>),
    InProcess(OwnLink),
}

impl KvLink {
    pub(crate) async fn call(
        &self,
        request: KvRequest,
        timeout: Duration,
    ) -> Result<KvResponse, CallError> {
        match self {
            Self::Socket(link) => link.call(request, timeout).await,
            Self::InProcess(node) => node.call(request, timeout).await,
        }
    }

    /// See [`Link::dead_connections`].
    pub(crate) fn dead_connections(&self) -> u64 {
        match self {
            Self::Socket(link) => link.dead_connections(),
            Self::InProcess(_) => 0,
        }
    }
}

impl Stub for KvLink {
    type Req = KvRequest;
    type Resp = KvResponse;

    async fn call(&self, context: Context, request: KvRequest) -> Result<KvResponse, RpcError> {
        Self::call(self, request, time_left(&context)).await.map_err(wrap_error)
    }
}

/// Whether a node was called as a server, or a server as a node.
pub(crate) fn is_other_role(error: &CallError) -> bool {
    matches!(error, CallError::Rejected(ConnectError::NotServed { .. }))
}

/// Whether another attempt would fail in the same way.
pub(crate) fn is_final(error: &CallError) -> bool {
    matches!(error, CallError::Rejected(_) | CallError::NotSent(ConnectError::BadAddress { .. }))
}

/// The refusal, if a node did not accept the password or the certificate.
pub(crate) fn refused_login(error: &CallError) -> Option<Refused> {
    match error {
        CallError::Rejected(ConnectError::WrongPassword) => Some(Denial::WrongPassword.into()),
        // Only certificates with root's rights are refused this early.
        CallError::Rejected(ConnectError::Revoked) => {
            Some(Denial::LoginEnded { user: Name::root() }.into())
        }
        _ => None,
    }
}

/// Why a call failed. Leaves out the remark on the outcome: reads have none, and [`Error`](crate::Error) says it for
/// changes.
pub(crate) fn explain(error: &CallError) -> String {
    error.to_string().replace("; the request may or may not have been done", "")
}

/// Whether a call began so close to the deadline that its failure says nothing. An earlier reason is the better one then.
pub(crate) fn had_no_time(error: &CallError) -> bool {
    const TIME_MS_MIN: u64 = 20;
    matches!(error, CallError::TimedOut { after_ms: ..TIME_MS_MIN, .. })
}

/// The links to each process, made when first needed and shared by all requests. They connect at their first call.
#[derive(Debug, Default)]
pub(crate) struct Links {
    cluster: KnownCluster,
    /// The same without a password: a node checks that only once it has caught up, and its status is needed before.
    without_login: KnownCluster,
    /// The node of this process, if this is a gateway's client.
    pub(crate) own: Option<OwnLink>,
    links: Mutex<BTreeMap<String, Process>>,
}

/// The links to one process. It is a node or a server.
#[derive(Clone, Debug)]
struct Process {
    node: KvLink,
    status: KvLink,
    registry: RegistryLink,
}

impl Links {
    pub(crate) fn new(credentials: Credentials, own: Option<OwnLink>) -> Self {
        let without_login =
            KnownCluster::with_credentials(Credentials { login: None, ..credentials.clone() });
        Self {
            cluster: KnownCluster::with_credentials(credentials),
            without_login,
            own,
            ..Self::default()
        }
    }

    /// From now on, processes of other clusters refuse this client.
    pub(crate) fn set_cluster(&self, cluster: ClusterId) {
        self.cluster.set_id(cluster);
        self.without_login.set_id(cluster);
    }

    /// Whether this client is a process of the cluster.
    pub(crate) fn is_machine(&self) -> bool {
        self.cluster.credentials().is_machine
    }

    /// The node at `address`.
    pub(crate) fn node(&self, address: &str) -> KvLink {
        self.links(address).node
    }

    /// The node at `address`, for calls that need no login.
    pub(crate) fn status(&self, address: &str) -> KvLink {
        self.links(address).status
    }

    /// The server at `address`.
    pub(crate) fn registry(&self, address: &str) -> RegistryLink {
        self.links(address).registry
    }

    fn links(&self, address: &str) -> Process {
        let mut links = self.links.lock();
        if let Some(known) = links.get(address) {
            return known.clone();
        }
        if links.len() >= LINKS_MAX {
            links.clear();
        }
        let socket = |cluster: &KnownCluster| {
            KvLink::Socket(Link::new(address, Service::Kv, cluster.clone()))
        };
        // A trace has only the calls that pass a socket.
        let is_traced = trace_context::recorder().is_some();
        let own = self.own.clone().filter(|own| own.node().address() == address && !is_traced);
        let node = own.map_or_else(|| socket(&self.cluster), KvLink::InProcess);
        let status = match self.cluster.credentials().login {
            Some(_) => socket(&self.without_login),
            None => node.clone(),
        };
        let new = Process {
            node,
            status,
            registry: Link::new(address, Service::Registry, self.cluster.clone()),
        };
        links.insert(address.to_owned(), new.clone());
        new
    }

    /// Learns the cluster, unless it is known, from the process at `address`, which answers for `service`. From then on
    /// processes of other clusters refuse this client, even at an address that belonged to this cluster before.
    #[boxed]
    pub(crate) async fn learn_cluster(&self, address: &str, service: Service) {
        if self.cluster.id() != ClusterId::default() {
            return;
        }
        // The handshake names the cluster. No request follows, so the message types do not matter.
        let hello = Hello::new(service, ClusterId::default());
        let connection =
            connect::<KvRequest, KvResponse>(address, hello, &self.without_login, PROBE_TIMEOUT);
        // If this fails, so will the next call, and that reports it.
        if let Ok(connection) = connection.await {
            self.set_cluster(connection.peer().cluster);
        }
    }
}

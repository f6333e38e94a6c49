//! The links to nodes and servers, and calls on them.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use quorate_protocol::access::Denial;
use quorate_protocol::access::Name;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Refused};
use quorate_transport::leader::RegistryLink;
use quorate_transport::{
    CallError, ConnectError, Credentials, Hello, KnownCluster, Link, Service, connect,
};

/// The most processes whose links are kept. Beyond that all are dropped and made again as needed; calls in flight keep
/// theirs. A cluster has only a handful of nodes.
const LINKS_MAX: usize = 256;

/// The timeout of asking a process for its cluster.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A link to a node.
pub(crate) type KvLink = Link<KvRequest, KvResponse>;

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

/// The links to each process, made when first needed and shared by all requests. They connect at their first call.
#[derive(Debug, Default)]
pub(crate) struct Links {
    cluster: KnownCluster,
    /// The same without a password: a node checks that only once it has caught up, and its status is needed before.
    without_login: KnownCluster,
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
    pub(crate) fn new(credentials: Credentials) -> Self {
        let without_login =
            KnownCluster::with_credentials(Credentials { login: None, ..credentials.clone() });
        Self {
            cluster: KnownCluster::with_credentials(credentials),
            without_login,
            ..Self::default()
        }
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
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = links.get(address) {
            return known.clone();
        }
        if links.len() >= LINKS_MAX {
            links.clear();
        }
        let node = Link::new(address, Service::Kv, self.cluster.clone());
        let status = match self.cluster.credentials().login {
            Some(_) => Link::new(address, Service::Kv, self.without_login.clone()),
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
            self.cluster.set_id(connection.peer().cluster);
            self.without_login.set_id(connection.peer().cluster);
        }
    }
}

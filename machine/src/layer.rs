//! The interface between a machine and its optional layers.

use std::pin::Pin;
use std::sync::Arc;

use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_http::Extension;
use quorate_process::{Error, Process};
use quorate_protocol::rpc::recovery::ArchiveContents;
use quorate_transport::relay::forward::Relay;
use quorate_transport::{KnownCluster, OwnNode};
use tokio::sync::watch;

/// An optional part of a machine, which runs beside its node or observer and uses the store as a client.
pub trait Layer: Send {
    /// Opens the layer's ports and starts its threads. The node starts after all layers.
    ///
    /// # Errors
    /// An error prevents the machine from starting.
    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), Error>;

    /// Returns the archive in which this layer keeps a copy of the cluster, if it does.
    fn archive(&self) -> Option<ArchiveState> {
        None
    }
}

/// An archive, as far as the founding and the recovery of a cluster depend on it.
#[derive(Clone, Debug)]
pub struct ArchiveState {
    pub address: String,
    pub contents: watch::Receiver<ArchiveContents>,
}

/// A machine that is starting.
pub struct Assembly<'a> {
    /// Opens ports, and starts supervised threads.
    pub process: &'a Process,
    /// The node or observer of this process.
    pub node: OwnNode,
    /// The seed addresses for a client in this process.
    pub servers: Vec<String>,
    /// The cluster and the credentials of this machine.
    pub cluster: KnownCluster,
    pub is_observer: bool,
    /// The host names under which a browser may reach the ports without TLS.
    pub hosts: Vec<String>,
    pub(crate) relay: Option<Relay>,
    pub(crate) added: Additions,
}

/// Everything that the layers have added to a machine.
#[derive(Default)]
pub(crate) struct Additions {
    pub(crate) extensions: Vec<Arc<dyn Extension>>,
    pub(crate) before_stop: Vec<Pin<Box<dyn Future<Output = ()> + Send>>>,
    pub(crate) may_be_shard: bool,
}

impl Assembly<'_> {
    /// Returns a function that creates a router. The router has the machine's permissions, and reaches the node without
    /// a socket. Call the function on the thread that uses the router.
    pub fn connector(&self) -> impl Fn() -> Result<Router, ConnectError> + Send + use<> {
        let servers = self.servers.clone();
        let cluster = self.cluster.clone();
        let node = self.node.clone();
        move || quorate_gateway::connect(&servers, &cluster, &node)
    }

    /// Adds metrics, a readiness check and a section of the dashboard.
    pub fn extend_http(&mut self, extension: impl Extension + 'static) {
        self.added.extensions.push(Arc::new(extension));
    }

    /// Runs `work` at the start of a planned stop, while the node still runs.
    pub fn before_stop(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.added.before_stop.push(Box::pin(work));
    }

    /// Declares that this layer runs the shard recovery task. A machine without such a layer refuses to be a shard,
    /// because the locks of an interrupted transaction would never be released.
    pub fn allow_shards(&mut self) {
        self.added.may_be_shard = true;
    }
}

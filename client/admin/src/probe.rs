//! The answer of one address to a status request, and how long to wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::ServerStatus;
use quorate_protocol::view::node_beside;
use quorate_transport::{CallError, ConnectError};

use crate::error::NoStatus;

/// The result of probing an address.
pub(crate) enum Probed {
    Server(Box<ServerStatus>),
    Node(Result<Box<NodeStatus>, NoStatus>, BTreeMap<NodeId, String>),
    Silent(CallError),
}

impl Probed {
    /// Discards a response that came from another cluster. This check is needed because the connection cannot reject
    /// other clusters until it knows its own cluster id, and an address may respond before then.
    pub(crate) fn of_cluster(self, address: &str, ours: ClusterId, has_rivals: bool) -> Self {
        let Some(theirs) = self.cluster().filter(|it| *it != ours) else { return self };
        let why = match (ours == ClusterId::default(), has_rivals) {
            (true, false) => return self,
            (true, true) => {
                "but the given addresses lead to several clusters; give only those of one"
                    .to_owned()
            }
            (false, _) => format!("not to {ours}; specify an address of your own cluster"),
        };
        Self::Silent(CallError::Rejected(ConnectError::Rejected(format!(
            "{address} belongs to cluster {theirs}, {why}"
        ))))
    }

    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let cluster = match self {
            // A server without a registry reports a provisional id.
            Self::Server(status) => (!status.nodes.is_empty()).then_some(status.cluster),
            Self::Node(Ok(status), _) => status.cluster,
            Self::Node(Err(_), _) | Self::Silent(_) => None,
        };
        cluster.filter(|it| *it != ClusterId::default())
    }
}

/// Decides which addresses get the longer timeout of a crowded process. A tunnel to a dead machine closes connections too.
#[derive(Default)]
pub(crate) struct Patience {
    /// The addresses that have already failed.
    pub(crate) failed: BTreeSet<String>,
    /// The first status of a server, which shows the addresses that the cluster needs.
    pub(crate) server: OnceLock<ServerStatus>,
    /// Whether some answers have grown old while another address was awaited.
    pub(crate) has_waited: bool,
}

impl Patience {
    pub(crate) fn waits_for(&self, address: &str, is_node: bool) -> bool {
        let is_needed = |server: &ServerStatus| {
            let has_node = |at: &str| server.nodes.values().any(|it| it.for_clients() == at);
            (is_node || is_advertised(address, [server], has_node)) && !is_given_up(address, server)
        };
        !self.failed.contains(address) && self.server.get().is_none_or(is_needed)
    }
}

/// Returns whether the cluster works without the machine at `address`: the other servers do not hear it, or its node is
/// outside the view, because it was evicted or is still joining.
fn is_given_up(address: &str, server: &ServerStatus) -> bool {
    if server.servers.iter().any(|it| it.address == address && !it.heard) {
        return true;
    }
    let Some(view) = &server.active else { return false };
    let beside = node_beside(address);
    let is_here = |at: &str| at == address || Some(at) == beside.as_deref();
    let nodes =
        server.nodes.iter().filter(|(_, it)| is_here(it.for_clients()) || is_here(&it.address));
    let mut nodes = nodes.map(|(node, _)| *node).peekable();
    nodes.peek().is_some() && nodes.all(|node| !view.members.contains(node))
}

/// Returns whether the cluster advertises `address` for a server or a node. It does not advertise a tunnel.
pub(crate) fn is_advertised<'a>(
    address: &str,
    servers: impl IntoIterator<Item = &'a ServerStatus>,
    has_node: impl Fn(&str) -> bool,
) -> bool {
    let names = |it: &ServerStatus| {
        it.address == address || it.servers.iter().any(|member| member.address == address)
    };
    // The registry records client addresses only for nodes. So recognize a server's client address by the node on the
    // next port.
    let is_beside_node = node_beside(address).is_some_and(|node| has_node(&node));
    servers.into_iter().any(names) || has_node(address) || is_beside_node
}

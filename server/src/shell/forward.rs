//! Lets a server that is not a registry member tell clients about its cluster. Such a server has no state, so it
//! forwards the call to the leader.

use std::time::Duration;

use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_transport::dial::leader::RegistryLink;
use quorate_transport::{KnownCluster, Link, Responder, Service};

/// If the leader does not respond within this time, the client gets no response either.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the link to the last leader that was asked.
pub(super) struct Forwarder {
    link: Option<RegistryLink>,
    /// This server's `--cluster` list. `status` warns about addresses in the list that are not registry members.
    listed: Vec<String>,
}

impl Forwarder {
    pub(super) fn new(listed: Vec<String>) -> Self {
        Self { link: None, listed }
    }

    /// Whether this call only serves to find the cluster, and is therefore forwarded. All other calls are refused with
    /// the address of the leader.
    pub(super) fn takes(request: &RegistryRequest) -> bool {
        matches!(request, RegistryRequest::Coordinator {} | RegistryRequest::Status {})
    }

    /// Forwards a call to the leader. `is_machine` means that the caller uses the cluster's internal addresses.
    pub(super) fn forward(
        &mut self,
        (leader, cluster): (String, &KnownCluster),
        request: RegistryRequest,
        is_machine: bool,
        responder: Responder<RegistryResponse>,
    ) {
        self.link.take_if(|link| link.address() != leader);
        let link = self
            .link
            .get_or_insert_with(|| Link::new(leader, Service::Registry, cluster.clone()))
            .clone();
        let listed = self.listed.clone();
        tokio::spawn(async move {
            let Ok(mut answer) = link.call(request, TIMEOUT).await else { return };
            if !is_machine && let RegistryResponse::Coordinator(found) = &mut answer {
                let nodes = link.call(RegistryRequest::Nodes {}, TIMEOUT).await;
                let Ok(RegistryResponse::Nodes(nodes)) = nodes else { return };
                found.use_public_addresses(&nodes);
            }
            if let RegistryResponse::Status(status) = &mut answer {
                status.listed = listed;
            }
            responder.send(answer);
        });
    }
}

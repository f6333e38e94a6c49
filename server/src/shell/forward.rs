//! Lets a server without a seat tell clients about its cluster. It has no state, so it asks the leader.

use std::time::Duration;

use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_transport::leader::RegistryLink;
use quorate_transport::{KnownCluster, Link, Responder, Service};

/// Without an answer in this time, the client gets none either.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the link to the last leader that was asked.
pub(super) struct Forwarder {
    link: Option<RegistryLink>,
    /// This server's `--cluster` list. `status` warns of its addresses that have no seat.
    listed: Vec<String>,
}

impl Forwarder {
    pub(super) fn new(listed: Vec<String>) -> Self {
        Self { link: None, listed }
    }

    /// Whether this call only finds the cluster. All others are refused with the address of the leader.
    pub(super) fn takes(request: &RegistryRequest) -> bool {
        matches!(request, RegistryRequest::Coordinator {} | RegistryRequest::Status {})
    }

    /// `is_machine`: the caller uses the addresses that the machines have among themselves.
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
            // A list with only the leader would read as if the leader knew no other machine.
            if let RegistryResponse::Status(status) = &mut answer
                && listed.iter().any(|address| *address != status.address)
            {
                status.listed = listed;
            }
            responder.send(answer);
        });
    }
}

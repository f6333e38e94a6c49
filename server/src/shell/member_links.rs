//! Calls to the other registry members.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_protocol::ids::DiskId;
use quorate_traces::Level;
use quorate_transport::dial::stub::{unwrap_error, within};
use quorate_transport::sync::essential;
use quorate_transport::{CallError, ConnectError, KnownCluster, Link, Service, Traced};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use super::node_calls::silence;
use crate::member::message::{PeerRequest, PeerResponse};
use crate::member::{AskId, Event};

/// The calls between registry members.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait RegistryMember {
    /// Sends a request to the registry member with the disk id `to`. Zero means any disk.
    async fn ask(to: DiskId, question: PeerRequest) -> PeerResponse;
}

impl Traced for RegistryMemberRequest {
    fn rpc(&self) -> &'static str {
        let Self::Ask { question, .. } = self;
        match question {
            PeerRequest::Poll(..) => "member.poll",
            PeerRequest::Promise(..) => "member.promise",
            PeerRequest::Accept(..) => "member.accept",
            PeerRequest::Join(..) => "member.join",
        }
    }

    /// Polling is too frequent for the debug level.
    fn level(&self) -> Level {
        let Self::Ask { question, .. } = self;
        match question {
            PeerRequest::Poll(..) | PeerRequest::Accept(_, None) => Level::Trace,
            _ => Level::Debug,
        }
    }
}

impl Traced for RegistryMemberResponse {}

/// The links to the other registry members, one for each address.
pub(crate) struct MemberLinks {
    pub(crate) links: BTreeMap<String, Link<RegistryMemberRequest, RegistryMemberResponse>>,
    pub(crate) cluster: KnownCluster,
    /// The queue of responses. It is bounded, because each registry member has at most one outstanding request.
    pub(crate) answers: mpsc::UnboundedSender<Event>,
    /// Receives the address of a server that runs an incompatible release, and the error.
    pub(crate) incompatible: mpsc::Sender<(String, ConnectError)>,
}

/// The maximum number of cached links. Beyond it, all links are dropped, because some must lead to the old addresses of
/// registry members that have moved.
const LINKS_MAX: usize = 16;

impl MemberLinks {
    /// Sends a request to a registry member. The response arrives as an event.
    pub(crate) fn ask(
        &mut self,
        ask: AskId,
        (to, address): (DiskId, String),
        question: PeerRequest,
        timeout: Duration,
    ) {
        if self.links.len() >= LINKS_MAX {
            self.links.clear();
        }
        let cluster = self.cluster.clone();
        let link = self.links.entry(address.clone());
        let link =
            link.or_insert_with(|| Link::new(address, Service::RegistryMember, cluster)).clone();
        let answers = self.answers.clone();
        let incompatible = self.incompatible.clone();
        tokio::spawn(essential("a call to another server", async move {
            let answer = RegistryMemberClient::from(link).ask(within(timeout), to, question).await;
            let answer = answer.map_err(unwrap_error);
            if let Err(CallError::Rejected(why @ ConnectError::OtherVersion { address, .. })) =
                &answer
            {
                // If the queue is full, the next call reports this server again.
                let _ = incompatible.try_send((address.clone(), why.clone()));
            }
            let answer = answer.map_err(|error| silence(&error));
            // Fails only when the server stops.
            let _ = answers.send(Event::PeerResponse(ask, answer));
        }));
    }
}

//! Calls to nodes: surveys, appointments, announcements.
//!
//! Each call runs in its own task with a deadline, and its result comes back as an event, so a slow node never blocks
//! the core. The calls of one election share a connection, because connecting takes up to three times as long as a
//! call. The connection checks the node's disk id from the directory. If a process with a different disk id responds,
//! the only conclusion is that the expected node is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::rpc::appoint::{
    Announcement, AppointeeClient, AppointeeRequest, AppointeeResponse, Appointment, Survey,
};
use quorate_protocol::view::Directory;
use quorate_transport::dial::link::ELECTION_IDLE_MAX;
use quorate_transport::dial::stub::{
    Context, RpcError, Stub, time_left, unwrap_error, within, wrap_error,
};
use quorate_transport::sync::{Mutex, essential};
use quorate_transport::{CallError, ConnectError, KnownCluster, Link, Service};
use tokio::sync::mpsc;

use crate::core::event::{Event, NotAppointed, Silence, SurveyId};
use crate::member;

/// The disk id that must respond, and its address.
pub(crate) type NodeAddress = (DiskId, String);

type NodeLink = Link<AppointeeRequest, AppointeeResponse>;

/// Each link with the time of its last use. A link whose dial has failed is removed, because it backs off, which would delay an
/// election after its node restarts. One that is still connecting stays, for the next survey.
type Links = Arc<Mutex<BTreeMap<NodeAddress, (NodeLink, Instant)>>>;

/// Calls nodes.
pub(crate) struct NodeCalls {
    cluster: KnownCluster,
    links: Links,
    /// The results of calls. Their number is bounded by the calls in flight: a survey or two, and an announcement to
    /// every node.
    answers: mpsc::UnboundedSender<member::Event>,
}

impl NodeCalls {
    pub(crate) fn new(
        cluster: KnownCluster,
        answers: mpsc::UnboundedSender<member::Event>,
    ) -> Self {
        Self { cluster, links: Links::default(), answers }
    }

    /// Connects to these nodes, ahead of a survey.
    pub(crate) fn open(&self, nodes: &Directory) {
        for known in nodes.values() {
            self.link(&(known.disk_id, known.address.clone())).open();
        }
    }

    /// Asks a node for its identity.
    pub(crate) fn survey(&self, id: SurveyId, node: NodeId, place: NodeAddress, timeout: Duration) {
        let node_client = self.client(place);
        self.report(async move {
            let result = match node_client.survey(within(timeout)).await.map_err(unwrap_error) {
                Ok(survey) => Ok(survey),
                Err(CallError::Rejected(ConnectError::OtherDisk { found, .. })) => {
                    Ok(unregistered_survey(found))
                }
                Err(error) => Err(silence(&error)),
            };
            Event::SurveyAnswer(id, node, result)
        });
    }

    /// Tells a node to coordinate.
    pub(crate) fn appoint(&self, place: NodeAddress, appointment: Appointment, timeout: Duration) {
        let epoch = appointment.view.epoch;
        let node = self.client(place);
        self.report(async move {
            let result = match node.appoint(within(timeout), appointment).await {
                Ok(result) => result.map_err(NotAppointed::Refused),
                Err(error) => Err(NotAppointed::Unreachable(silence(&unwrap_error(error)))),
            };
            Event::AppointAnswer(epoch, result)
        });
    }

    /// Sends a node the views and the directory. If that fails, the node learns them from heartbeats.
    pub(crate) fn announce(
        &self,
        place: NodeAddress,
        announcement: Announcement,
        timeout: Duration,
    ) {
        let node = self.client(place);
        tokio::spawn(async move { node.announce(within(timeout), announcement).await });
    }

    fn client(&self, place: NodeAddress) -> AppointeeClient<Retrying> {
        Retrying { link: self.link(&place), place, links: self.links.clone() }.into()
    }

    fn link(&self, place: &NodeAddress) -> NodeLink {
        let mut links = self.links.lock();
        let now = Instant::now();
        links.retain(|_, (_, used_at)| now < *used_at + ELECTION_IDLE_MAX);
        let new = || Link::to_disk(place.0, &place.1, Service::Appoint, self.cluster.clone());
        let link = links.remove(place).map_or_else(new, |(link, _)| link);
        links.insert(place.clone(), (link.clone(), now));
        link
    }

    /// Runs a call in its own task, and passes its result to the core.
    fn report(&self, call: impl Future<Output = Event> + Send + 'static) {
        let answers = self.answers.clone();
        tokio::spawn(essential("a call to a node", async move {
            // Fails only when the server stops.
            let _ = answers.send(member::Event::Core(call.await));
        }));
    }
}

/// A link that retries calls, which is safe for all calls in this module. There are two cases. If the connection
/// breaks, the call is tried once more on a new connection, because the node may still be running. If the node has not
/// registered yet, the call is retried until the deadline, because an appointment can arrive before the response to the
/// node's registration.
struct Retrying {
    link: NodeLink,
    place: NodeAddress,
    links: Links,
}

impl Stub for Retrying {
    type Req = AppointeeRequest;
    type Resp = AppointeeResponse;

    async fn call(&self, context: Context, request: Self::Req) -> Result<Self::Resp, RpcError> {
        let mut broke = false;
        loop {
            let left = time_left(&context);
            match Link::call(&self.link, request.clone(), left).await {
                Err(CallError::Lost { .. }) if !broke => broke = true,
                // The link waits before it reconnects.
                Err(CallError::NotSent(ConnectError::NotRegistered { .. })) if !left.is_zero() => {}
                Err(error) => {
                    if self.link.has_failed() {
                        self.links.lock().remove(&self.place);
                    }
                    return Err(wrap_error(error));
                }
                Ok(response) => return Ok(response),
            }
        }
    }
}

/// Returns the survey response for a process with another disk. Only the disk id matters, because it proves that the
/// node is gone.
fn unregistered_survey(disk_id: DiskId) -> Survey {
    Survey { disk_id, ..Survey::default() }
}

/// Classifies a failed call. A refused connection proves that no process is listening. All other errors prove nothing,
/// and count as a timeout.
pub(crate) fn silence(error: &CallError) -> Silence {
    match error {
        CallError::NotSent(ConnectError::NoListener { .. }) => Silence::NoListener,
        _ => Silence::Timeout,
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::ClusterId;
    use quorate_transport::{Listener, Responder, serve_channel};
    use tokio::net::TcpListener;

    use super::*;

    /// A generous deadline, even for a slow machine.
    const TEST_TIMEOUT: Duration = Duration::from_secs(20);

    /// A node that has not registered.
    async fn node(disk_id: u128) -> (Listener, KnownCluster, NodeAddress) {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap().to_string();
        let disk_id = DiskId(disk_id);
        let cluster = KnownCluster::default();
        let listener = Listener::from_tcp(port, Service::OF_NODE, cluster.clone(), disk_id);
        (listener, cluster, (disk_id, address))
    }

    fn nodes() -> (NodeCalls, mpsc::UnboundedReceiver<member::Event>) {
        let (answers, heard) = mpsc::unbounded_channel();
        (NodeCalls::new(KnownCluster::new(ClusterId(1)), answers), heard)
    }

    async fn answer(heard: &mut mpsc::UnboundedReceiver<member::Event>) -> Result<Survey, Silence> {
        let event = tokio::time::timeout(TEST_TIMEOUT, heard.recv()).await.unwrap().unwrap();
        match event {
            member::Event::Core(Event::SurveyAnswer(_, _, result)) => result,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_survey_learns_which_disk_answers_and_asks_it_nothing() {
        let (mut listener, joined, (_, address)) = node(2).await;
        // The result is the same if the process has joined the cluster as another node.
        for cluster in [0, 1] {
            joined.set_id(ClusterId(cluster));
            let (nodes, mut heard) = nodes();
            nodes.survey(SurveyId(1), NodeId(3), (DiskId(1), address.clone()), TEST_TIMEOUT);
            let rejection = listener.accept().await.unwrap_err();
            assert!(rejection.to_string().contains("expected the node"), "{rejection}");
            assert_eq!(answer(&mut heard).await.map(|survey| survey.disk_id), Ok(DiskId(2)));
        }
    }

    #[tokio::test]
    async fn a_node_that_is_registering_is_waited_for() {
        let (mut listener, cluster, place) = node(1).await;
        let (nodes, mut heard) = nodes();
        nodes.survey(SurveyId(1), NodeId(3), place, TEST_TIMEOUT);
        let rejection = listener.accept().await.unwrap_err();
        assert!(rejection.to_string().contains("not registered"), "{rejection}");
        cluster.set_id(ClusterId(1));
        let serving = async {
            let accepted = loop {
                // The server's retry may be rejected once more before the node has registered.
                if let Ok(accepted) = listener.accept().await {
                    break accepted;
                }
            };
            let connection = accepted.into_connection();
            let inbox = |_: AppointeeRequest, responder: Responder<_>| {
                responder.send(AppointeeResponse::Survey(unregistered_survey(DiskId(1))));
            };
            serve_channel(connection, inbox).await
        };
        // The connection ends with its last user.
        drop(nodes);
        let (answer, served) = tokio::join!(answer(&mut heard), serving);
        assert_eq!(answer.unwrap().disk_id, DiskId(1));
        served.unwrap();
    }
}

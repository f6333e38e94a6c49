//! Incoming connections.

use quorate_protocol::access::Principal;
use quorate_transport::{Accepted, Message, Responder, Service, serve_channel};
use tokio::sync::mpsc;
use tracing::debug;

/// Calls from the connections to the loop. Connections and their unanswered calls are bounded, so
/// this queue needs no bound.
type Inbox<Req, Resp> = mpsc::UnboundedSender<(Dialer, Req, Responder<Resp>)>;

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) who: Principal,
    pub(super) is_relayed: bool,
    pub(super) expects_cluster: bool,
}

/// Serves a connection, and returns the service that it was for.
pub(super) async fn serve<Req: Message, Resp: Message>(
    accepted: Accepted,
    inbox: Inbox<Req, Resp>,
) -> Service {
    let address = accepted.origin();
    let service = accepted.service();
    let caller = Dialer {
        who: accepted.peer().clone(),
        is_relayed: accepted.is_relayed(),
        expects_cluster: accepted.expects_cluster(),
    };
    let connection = accepted.into_connection::<Req, Resp>();
    let served = serve_channel(connection, |request, responder| {
        // Sending fails only when the server stops. The caller then learns that no response will come.
        let _ = inbox.send((caller.clone(), request, responder));
    });
    if let Err(why) = served.await {
        debug!(%address, %why, "connection failed");
    }
    service
}

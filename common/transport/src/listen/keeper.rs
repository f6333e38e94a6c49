//! Passes the calls of the recovery service from a process's ports to its keeper.

use quorate_protocol::access::Principal;
use quorate_protocol::rpc::recovery::{RecoveryRequest, RecoveryResponse};
use tokio::sync::mpsc;

use super::serve::{Responder, serve_channel};
use crate::wire::connection::ServerConnection;

/// A call, with its caller. Each connection limits its calls, so the queue needs no bound.
pub type KeeperCall = (Principal, RecoveryRequest, Responder<RecoveryResponse>);

/// The queue of a keeper.
#[derive(Clone, Debug)]
pub struct KeeperInbox(pub mpsc::UnboundedSender<KeeperCall>);

impl KeeperInbox {
    pub(super) async fn serve(
        self,
        who: Principal,
        connection: ServerConnection<RecoveryRequest, RecoveryResponse>,
    ) {
        // Sending fails only when the process stops.
        let take = |request, responder| drop(self.0.send((who.clone(), request, responder)));
        if let Err(error) = serve_channel(connection, take).await {
            tracing::debug!(%error, "a connection to the keeper ended");
        }
    }
}

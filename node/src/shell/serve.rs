//! Incoming connections.

use quorate_transport::{Accepted, Listener, Message, Responder, Service, serve_channel};
use tokio::task::JoinSet;

use super::PendingCall;
use super::inbox::{Inbox, Input};
use crate::driver::Request;

/// Accepts connections indefinitely. Each is served by its own task, which ends when this future is dropped.
pub(super) async fn accept<D: Send + 'static>(
    mut listener: Listener,
    inbox: Inbox<D>,
    heartbeat: impl Fn(Accepted),
) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => route(accepted, &inbox, &heartbeat, &mut connections),
                // Port scans and health checks cause such errors all the time.
                Err(error) => tracing::trace!(%error, "a connection failed"),
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

fn route<D: Send + 'static>(
    accepted: Accepted,
    inbox: &Inbox<D>,
    heartbeat: &impl Fn(Accepted),
    connections: &mut JoinSet<()>,
) {
    match accepted.service() {
        Service::Heartbeat => heartbeat(accepted),
        Service::Replica => {
            serve(accepted, inbox, connections, call(Request::Replica, PendingCall::Replica));
        }
        Service::Appoint => {
            let request = |request| Request::Appoint(Box::new(request));
            serve(accepted, inbox, connections, call(request, PendingCall::Appoint));
        }
        Service::Kv => {
            let who = accepted.peer().clone();
            let input = move |request, responder| Input::Kv(who.clone(), request, responder);
            serve(accepted, inbox, connections, input);
        }
        Service::Bulk => {
            serve(accepted, inbox, connections, call(Request::Bulk, PendingCall::Bulk));
        }
        Service::Source => serve(accepted, inbox, connections, Input::Source),
        Service::Unknown
        | Service::Registry
        | Service::RegistryMember
        | Service::Extension
        | Service::Relay
        | Service::Relayed
        | Service::Recovery => drop(accepted),
    }
}

/// Returns a function that turns a call into an input.
fn call<Req, Resp, D>(
    request: fn(Req) -> Request,
    caller: fn(Responder<Resp>) -> PendingCall,
) -> impl Fn(Req, Responder<Resp>) -> Input<D> {
    move |call, responder| {
        let deadline = responder.deadline();
        Input::Call(request(call), deadline, caller(responder))
    }
}

fn serve<Req: Message, Resp: Message, D: Send + 'static>(
    accepted: Accepted,
    inbox: &Inbox<D>,
    connections: &mut JoinSet<()>,
    input: impl Fn(Req, Responder<Resp>) -> Input<D> + Send + Sync + 'static,
) {
    let inbox = inbox.clone();
    let address = accepted.origin();
    let connection = accepted.into_connection::<Req, Resp>();
    connections.spawn(async move {
        let take = |request, responder| inbox.put(input(request, responder));
        if let Err(error) = serve_channel(connection, take).await {
            tracing::debug!(%address, %error, "a connection ended");
        }
    });
}

//! Runs the core on one thread: sockets, the lease, the feed, and calls to the store.
//!
//! * `outbox`: what is to be written to a connection.
//! * `calls`: the core's calls to the store.
//! * `hub`: the broker behind a lock, and its effects.
//! * `runs`: one broker after the other, each with its lease and its feed.
//! * `login`: who a device is.
//! * `websocket`, `wire`: the bytes of a connection.
//! * `device`: the task of a connection.

mod outbox;
mod calls;
mod hub;
mod runs;
mod login;
mod websocket;
mod wire;
mod device;

use std::convert::Infallible;
use std::io;
use std::sync::Arc;

use quorate_client::router::Router;
use quorate_protocol::access::Principal;
use quorate_transport::OwnNode;
use quorate_transport::Tls;
use quorate_transport::port::serve_devices;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::device::Port;
use self::hub::Gateway;
pub use self::hub::Monitor;

/// An open port.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    pub tls: Option<Arc<Tls>>,
    /// Without TLS, a device needs a password even while access control is off.
    pub needs_login: bool,
    /// With so many connections, a new one takes the place of another: see
    /// [`connection_limit`](quorate_transport::connection_limit).
    pub connections_max: usize,
}

/// Serves devices until the process ends.
///
/// `client` is the machine's, and calls on behalf of each device. `node` is this machine's node. Until the first device
/// of the cluster connects, a gateway writes nothing to the store.
///
/// # Errors
/// When a port cannot be used, or the task that accepts its connections panics.
pub async fn serve(
    listeners: Vec<Listener>,
    client: Router,
    node: OwnNode,
    monitor: Monitor,
) -> io::Result<Infallible> {
    let gateway = Gateway::new(client, node, monitor);
    let mut ports = JoinSet::new();
    for Listener { socket, tls, needs_login, connections_max } in listeners {
        let port = Arc::new(Port {
            gateway: gateway.clone(),
            is_loopback: socket.local_addr()?.ip().is_loopback(),
            nobody: if needs_login || tls.is_some() {
                Principal::Stranger
            } else {
                Principal::Unknown
            },
        });
        let serve = move |socket, visitor| device::serve(port.clone(), socket, visitor);
        ports.spawn(serve_devices(socket, tls, connections_max, serve));
    }
    tokio::select! {
        Some(Err(panicked)) = ports.join_next() => Err(panicked.into()),
        never = gateway.run_timers() => Ok(never),
        never = runs::run_brokers(&gateway) => Ok(never),
    }
}

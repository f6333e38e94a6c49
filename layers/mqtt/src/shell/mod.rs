//! Runs the core on one thread: sockets, the lease, the feed, and calls to the store.
//!
//! The submodules are:
//! * `outbox`: the pending output of a connection.
//! * `calls`: the core's calls to the store.
//! * `hub`: holds the broker behind a lock, and carries out its effects.
//! * `limits`: derives the broker's limits from the settings.
//! * `runs`: runs successive brokers, each with its own lease and feed.
//! * `readiness`: reports the broker's findings.
//! * `login`: authenticates devices.
//! * `device_authority`: restricts the logins with certificates of a separate authority.
//! * `websocket`, `wire`: read and write the bytes of a connection.
//! * `device`: the task for one connection.

mod outbox;
mod calls;
mod hub;
mod limits;
mod runs;
mod readiness;
mod login;
mod device_authority;
mod websocket;
mod wire;
mod device;

use std::io;
use std::sync::Arc;

use quorate_client::router::Router;
use quorate_protocol::access::Principal;
use quorate_transport::OwnNode;
use quorate_transport::listen::browser::Hosts;
use quorate_transport::listen::certificate::PortTls;
use quorate_transport::listen::devices::serve_devices;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::device::Port;
use self::hub::Gateway;
pub use self::hub::Monitor;

/// An open port.
#[derive(Debug)]
pub struct Listener {
    pub socket: TcpListener,
    pub tls: Option<PortTls>,
    /// Whether a device without TLS needs a password even while access control is off.
    pub needs_login: bool,
    /// The host names under which a web page may use WebSocket without a password.
    pub hosts: Vec<String>,
}

/// Serves devices until the process exits.
///
/// `client` is the machine's own client, which makes calls on behalf of each device. `node` is this machine's node. A
/// gateway writes nothing to the store until the cluster's first device connects.
///
/// # Errors
/// Fails if a port cannot be used, or if the task that accepts its connections panics.
pub async fn serve(
    listeners: Vec<Listener>,
    client: Router,
    node: OwnNode,
    monitor: Monitor,
) -> io::Result<!> {
    let gateway = Gateway::new(client, node, monitor);
    let mut ports = JoinSet::new();
    for Listener { socket, tls, needs_login, hosts } in listeners {
        let port = Arc::new(Port {
            gateway: gateway.clone(),
            hosts: Hosts {
                names: hosts,
                is_loopback: socket.local_addr()?.ip().is_loopback(),
                has_tls: tls.is_some(),
            },
            nobody: if needs_login || tls.is_some() {
                Principal::Unauthenticated
            } else {
                Principal::Unknown
            },
        });
        let serve = move |socket, visitor| device::serve(port.clone(), socket, visitor);
        ports.spawn(serve_devices(socket, tls, serve));
    }
    tokio::select! {
        Some(Err(panicked)) = ports.join_next() => Err(panicked.into()),
        never = gateway.run_timers() => Ok(never),
        never = gateway.readiness().beat() => Ok(never),
        never = runs::run_brokers(&gateway) => Ok(never),
    }
}

//! Starts the relay, which connects clients to the other processes of the cluster.

use std::future::pending;

use quorate_process::{Error, Process, open_files_max};
use quorate_transport::Credentials;
use quorate_transport::relaying::{Config, Relay, connections_max};

/// Starts the relay on a thread of its own, so that relayed traffic never delays the node. `servers` and `node` are the
/// processes that it asks first for the addresses of others.
pub(crate) fn start(
    process: &Process,
    servers: Vec<String>,
    node: Option<String>,
) -> Result<Relay, Error> {
    let (relay, work) = Relay::new(Config {
        credentials: Credentials::machine(process.tls()),
        servers,
        node,
        connections_max: connections_max(open_files_max()),
    });
    process.spawn("relay", move || async move {
        work.await;
        // The ports have closed, so the process is stopping. That is no fault of this thread.
        pending().await
    })?;
    Ok(relay)
}

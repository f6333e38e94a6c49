//! `quorate serve --http`: the HTTP API, health checks, metrics for Prometheus, and the dashboard.
//!
//! The gateway runs on its own thread and queries the cluster like any other client, so it puts little load on the
//! node. With access control on, every request except health checks and metrics needs a login, and runs with that
//! user's permissions. The store checks the permissions; the gateway makes no permission decisions.
//!
//! The modules are:
//! * `connections`: accepts connections.
//! * `routes`: all paths that the port serves.
//! * `guard`: rejects requests from other web origins.
//! * `caller`: logs a request in.
//! * `v1`: the API, with its parameters and bodies in `input`, and its errors in `problem`.
//! * `health`, `metrics`: the endpoints for load balancers and Prometheus.
//! * `page`: the dashboard's files.
//! * `dashboard`: the dashboard's data that the API does not provide.
//! * `extension`: the interface through which a layer adds metrics and a dashboard section. This crate depends on no
//!   particular layer.
//! * `gateway`: the state that all requests share.
//! * `plain`: metrics and health checks for a process without a dashboard.

mod connections;
mod routes;
mod guard;
mod caller;
mod v1;
mod input;
mod problem;
mod health;
mod metrics;
mod page;
mod dashboard;
mod extension;
mod gateway;
mod plain;

use std::sync::Arc;
use std::time::Duration;

use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_transport::boxed;
use quorate_transport::listen::browser::Hosts;
use tokio::net::TcpListener;

use self::dashboard::Recorder;
pub use self::extension::{ApiResponse, Extension, Section};
pub use self::gateway::Config;
use self::gateway::Gateway;
pub use self::guard::{parse_host, parse_origin};
pub use self::health::ask_ready;
pub use self::metrics::{Sources, scrape};
pub use self::plain::{Gauges, serve_gauges};

/// The default port.
pub const PORT: u16 = 4_780;

/// The timeout for cluster calls made by health checks and the dashboard.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves HTTP requests for this machine and its cluster until the process exits. `in_process` reaches this machine's
/// node without a socket.
///
/// # Errors
/// Fails if a server address is malformed.
#[boxed(?Send)]
pub async fn serve(
    listener: TcpListener,
    config: Config,
    in_process: &Router,
) -> Result<(), ConnectError> {
    // No TLS on a loopback address, so that a local browser needs no certificate.
    let is_loopback = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
    let tls = config.cluster.credentials().tls.clone().filter(|_| !is_loopback);
    let hosts = Hosts { names: config.hosts.clone(), is_loopback, has_tls: tls.is_some() };
    let gateway = Arc::new(Gateway::new(config, in_process, hosts)?);
    let recorder = Arc::new(Recorder::default());
    let routes = routes::all(&gateway, recorder.clone());
    tokio::select! {
        never = connections::serve(listener, tls, gateway.clone(), routes) => match never {},
        never = recorder.run(&gateway.client) => match never {},
    }
}

//! `quorate serve --http`: the HTTP API, health checks, metrics for Prometheus, and the dashboard.
//!
//! The gateway has its own thread and queries the cluster as any client does, so it hardly loads the node. With access
//! control, everything but health checks and metrics needs a login, and has the permissions of that user. The store
//! checks those; nothing here decides a permission.
//!
//! * `connections`: accepts connections, and closes idle ones; `routes`: all paths of the port.
//! * `guard`: keeps other web pages out; `caller`: logins, and the limits of each user.
//! * `v1`: the API; `input`: its parameters and bodies; `problem`: its errors.
//! * `health`, `metrics`: what load balancers and Prometheus ask for.
//! * `page`: the files of the dashboard; `dashboard`: the data that the API does not have.
//! * `extension`: how a layer adds metrics and a section. This crate knows no particular layer.
//! * `gateway`: the state that all of these share.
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
use tokio::net::TcpListener;

use self::dashboard::Recorder;
pub use self::extension::{ApiResponse, Extension, Section};
pub use self::gateway::Config;
use self::gateway::Gateway;
pub use self::guard::{parse_host, parse_origin};
pub use self::health::ask_ready;
pub use self::metrics::scrape;
pub use self::plain::{Gauges, serve_gauges};

/// The default port.
pub const PORT: u16 = 4_780;

/// How long the cluster may take to answer a health check or the dashboard.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves requests about this machine and its cluster until the process ends. `in_process` reaches this machine's node
/// without a socket.
///
/// # Errors
/// If the address of a server is malformed.
#[boxed(?Send)]
pub async fn serve(
    listener: TcpListener,
    config: Config,
    in_process: &Router,
) -> Result<(), ConnectError> {
    // No TLS on a loopback address, so that a local browser needs no certificate.
    let is_loopback = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
    let tls = config.cluster.credentials().tls.clone().filter(|_| !is_loopback);
    let gateway = Arc::new(Gateway::new(config, in_process, is_loopback)?);
    let recorder = Arc::new(Recorder::default());
    let routes = routes::all(&gateway, recorder.clone());
    tokio::select! {
        never = connections::serve(listener, tls, routes) => match never {},
        never = recorder.run(&gateway.client) => match never {},
    }
}

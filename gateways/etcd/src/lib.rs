//! The etcd v3 API. To use Quorate, an etcd client only needs to change the address that it connects to.
//!
//! This crate is a thin translation layer on top of the client library. The node in this process serves reads and feeds
//! the watches. Writes go to the coordinator, and are retried with the same request token. Any machine can therefore
//! handle any request, and a failover only delays a write.
//!
//! The modules are:
//! * `convert`: converts between etcd's messages and the store's commands.
//! * `errors`: the error codes and texts that etcd clients match on.
//! * `caller`: the caller of a method. The store checks its permissions.
//! * `kv`, `range`, `watch`, `lease`, `lock`, `cluster`, `users`: the methods. `docs/reference/etcd-api.md` lists the
//!   intended differences from etcd.
//! * `health`, `counts`: health checks and Prometheus metrics.
//! * `methods`: the table of all methods.
//! * `connections`, `rpc`, `streams`, `response`: gRPC over HTTP.
//! * `body`, `operations`: the resource limits of a request.
//! * `gateway`: the same calls in JSON.
//! * `frame`, `status`: gRPC's message framing and status codes.
//! * [`transfer`]: copies keys from a running etcd, or to one.

mod convert;
mod errors;
mod caller;
mod kv;
mod range;
mod watch;
mod lease;
mod lock;
mod cluster;
mod users;
mod health;
mod counts;
mod methods;
mod connections;
mod rpc;
mod streams;
mod response;
mod body;
mod operations;
mod gateway;
mod frame;
mod status;
pub mod transfer;

/// The messages, generated from `proto/` by `tests/generated.rs`. Public for tests only.
#[doc(hidden)]
pub mod pb {
    #![allow(unreachable_pub, clippy::all, reason = "generated")]
    pub use etcdserverpb::*;

    pub mod etcdserverpb {
        include!("../generated/etcdserverpb.rs");
    }

    pub mod health {
        include!("../generated/grpc.health.v1.rs");
    }

    pub mod v3lockpb {
        include!("../generated/v3lockpb.rs");
    }

    pub mod v3electionpb {
        include!("../generated/v3electionpb.rs");
    }
}

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::router::Router;
use quorate_gateway::{Caller, Feed, Logins, web};
use quorate_metrics::Scrape;
use quorate_transport::admission::limits::ETCD_PORT;
use quorate_transport::admission::turns::Turns;
use quorate_transport::listen::browser::Hosts;
use quorate_transport::listen::certificate::PortTls;
use quorate_transport::listen::port::serve_each;
use quorate_transport::sync::Mutex;
use quorate_transport::tls::Audience;
use quorate_transport::wire::wrong_port::HelloGuard;
use quorate_transport::{KnownCluster, OwnNode, boxed};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::caller::{EtcdCaller, OwnMachine};
use self::counts::Counts;
use self::methods::Port;

/// The etcd version that the gateway reports by default. kubeadm refuses old versions.
pub const VERSION: &str = "3.6.14";

/// The timeout of a request. The timeout is long enough to outlast a failover.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent requests for metrics. Each request queries all machines.
const SCRAPES_MAX: usize = 2;

/// Returns the metrics of this machine, for Prometheus.
pub type Metrics = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Scrape> + Send>> + Send + Sync>;

/// The machine that serves the port.
pub struct Config {
    pub cluster: KnownCluster,
    pub node: OwnNode,
    pub tls: Option<PortTls>,
    /// The host names that the operator has allowed.
    pub hosts: Vec<String>,
    /// The version of etcd to report.
    pub version: String,
    pub metrics: Metrics,
}

/// Serves etcd clients until the process exits. `client` is the machine's own client, which makes calls on behalf of
/// each caller.
///
/// # Errors
/// Fails if the port cannot be used.
#[boxed(?Send)]
pub async fn serve(
    listener: TcpListener,
    config: Config,
    client: Router,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let at = listener.local_addr()?;
    let Config { cluster, node, tls, hosts, version, metrics } = config;
    let feed = Feed::new(client.clone());
    let hosts = Hosts { names: hosts, is_loopback: at.ip().is_loopback(), has_tls: tls.is_some() };
    let machine = Arc::new(OwnMachine {
        conversions: Turns::new(1, 1),
        cluster,
        logins: Logins::new(client.clone(), node.clone()),
        gateway: Caller::machine(&client),
        node,
        feed: feed.clone(),
        ports: Mutex::default(),
        version,
        port: at.port(),
        has_tls: tls.is_some(),
    });
    let gateway = EtcdCaller::new(machine.gateway.clone(), machine, None);
    let scrapes = Turns::new(SCRAPES_MAX, 1);
    let counts = Counts::default();
    let port = Arc::new(Port { gateway: gateway.clone(), hosts, metrics, scrapes, counts });
    let tls = tls.map(|tls| (tls, Audience::Programs));
    let serving = serve_each(listener, tls, &ETCD_PORT, move |socket, visitor| {
        web::serve(port.clone(), HelloGuard::new(socket, *b"etcd"), visitor)
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { feed.run().await });
    tasks.spawn(async move { gateway.follow_ports().await });
    tokio::select! {
        never = serving => match never {},
        Some(Err(panicked)) = tasks.join_next() => Err(panicked.into()),
    }
}

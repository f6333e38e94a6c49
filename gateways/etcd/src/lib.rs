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
//! * `authority`: a workaround for an invalid header that old clients send.
//! * [`source`]: an etcd client that reads the keys of a running etcd, for `quorate import`.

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
mod authority;
pub mod source;

/// The messages, generated from `proto/` by `tests/generated.rs`. Public for tests only.
#[doc(hidden)]
pub mod pb {
    #![allow(unreachable_pub, clippy::all, reason = "generated")]
    pub use etcdserverpb::*;

    pub mod etcdserverpb {
        include!("../generated/etcdserverpb.rs");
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
use quorate_transport::admission::limits::limits;
use quorate_transport::admission::turns::Turns;
use quorate_transport::listen::browser::Hosts;
use quorate_transport::listen::port::serve_each;
use quorate_transport::sync::Mutex;
use quorate_transport::wire::wrong_port::HelloGuard;
use quorate_transport::{KnownCluster, OwnNode, boxed};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use self::authority::WithoutAuthority;
use self::caller::{EtcdCaller, Machine};
use self::counts::Counts;
use self::methods::Port;

/// The etcd version that the gateway reports to clients. Kubernetes disables features if the version is older.
pub const VERSION: &str = "3.5.21";

/// The timeout of a request. The timeout is long enough to outlast a failover.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of concurrent requests for metrics. Each request queries all machines.
const SCRAPES_MAX: usize = 2;

/// Returns the metrics of this machine, for Prometheus.
pub type Metrics = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Scrape> + Send>> + Send + Sync>;

/// Serves etcd clients until the process exits.
///
/// `client` is the machine's own client, which makes calls on behalf of each caller. `node` is this machine's node, and
/// `cluster` holds what that node knows about its cluster. `hosts` are the host names that the operator has allowed.
///
/// # Errors
/// Fails if the port cannot be used.
#[boxed(?Send)]
pub async fn serve(
    listener: TcpListener,
    cluster: KnownCluster,
    client: Router,
    node: OwnNode,
    hosts: Vec<String>,
    metrics: Metrics,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let at = listener.local_addr()?;
    // Local clients need no certificate.
    let tls = cluster.credentials().tls.clone().filter(|_| !at.ip().is_loopback());
    let feed = Feed::new(client.clone());
    let hosts = Hosts { names: hosts, is_loopback: at.ip().is_loopback(), has_tls: tls.is_some() };
    let machine = Arc::new(Machine {
        conversions: Turns::new(1, 1),
        cluster,
        logins: Logins::new(client.clone(), node.clone()),
        gateway: Caller::machine(&client),
        node,
        feed: feed.clone(),
        ports: Mutex::default(),
        port: at.port(),
        has_tls: tls.is_some(),
    });
    let gateway = EtcdCaller::new(machine.gateway.clone(), machine, None);
    let scrapes = Turns::new(SCRAPES_MAX, 1);
    let counts = Counts::default();
    let port = Arc::new(Port { gateway: gateway.clone(), hosts, metrics, scrapes, counts });
    let serving = serve_each(listener, tls, limits().etcd, move |socket, visitor| {
        web::serve(port.clone(), WithoutAuthority::new(HelloGuard::new(socket, *b"etcd")), visitor)
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { feed.run().await });
    tasks.spawn(async move { gateway.follow_ports().await });
    tokio::select! {
        never = serving => match never {},
        Some(Err(panicked)) = tasks.join_next() => Err(panicked.into()),
    }
}

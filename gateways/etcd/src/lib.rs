//! The etcd v3 API. To use Quorate, an etcd client only needs to change the address that it connects to.
//!
//! This crate is a thin translation layer on top of the client library. The node in this process serves reads and feeds
//! the watches. Writes go to the coordinator, and are retried with the same request token. Any machine can therefore
//! handle any request, and a failover only delays a write.
//!
//! The modules are:
//! * `convert`: converts between etcd's messages and the store's commands.
//! * `errors`: the error codes and texts that etcd clients match on.
//! * `auth`, `caller`: authentication. The store checks permissions.
//! * `kv`, `range`, `watch`, `lease`, `lock`, `cluster`, `users`: the methods. `docs/reference/etcd-api.md` lists the
//!   intended differences from etcd.
//! * `health`, `counts`: health checks and Prometheus metrics.
//! * `methods`: the table of all methods.
//! * `rpc`, `streams`, `response`: gRPC over HTTP.
//! * `body`, `operations`: the resource limits of a request.
//! * `gateway`: the same calls in JSON.
//! * `frame`, `status`: gRPC's message framing and status codes.
//! * `authority`: a workaround for an invalid header that old clients send.
//! * [`source`]: an etcd client that reads the keys of a running etcd, for `quorate import`.

mod convert;
mod errors;
mod caller;
mod auth;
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

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use quorate_client::router::Router;
use quorate_gateway::Feed;
use quorate_metrics::Scrape;
use quorate_protocol::access::Principal;
use quorate_transport::KnownCluster;
use quorate_transport::OwnNode;
use quorate_transport::admission::budget::{Budget, PerKey};
use quorate_transport::boxed;
use quorate_transport::listen::port::serve_each;
use quorate_transport::sync::Mutex;
use quorate_transport::wire::wrong_port::HelloGuard;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::auth::Auth;
use self::authority::WithoutAuthority;
use self::caller::{Caller, Machine};
use self::counts::Counts;
use self::rpc::Connection;

/// The etcd version that the gateway reports to clients. Kubernetes disables features if the version is older.
pub const VERSION: &str = "3.5.21";

/// The timeout of a request. The timeout is long enough to outlast a failover.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of connections. The limit leaves file descriptors for the node in this process.
const CONNECTIONS_MAX: usize = 2_048;

/// The limits on concurrent unauthenticated calls. Each connection has a small allowance of its own, and takes further
/// calls from a pool that all connections share.
const UNAUTHENTICATED_CALLS_OWN: usize = 2;
const UNAUTHENTICATED_CALLS_MAX: usize = 2_048;

/// The maximum size of an HTTP/1 request head, and of a single read from the body.
const HTTP1_BUFFER_BYTES: usize = 32 << 10;

/// The maximum number of requests and watches on one connection. Some clients open a stream for each watch.
const STREAMS_MAX: u32 = 10_000;

/// The maximum number of calls that a client can cancel before the gateway reads them. The gateway closes a connection
/// that exceeds the limit. The limit is high because, after a pause of this process, all calls that timed out during
/// the pause arrive at once.
const CANCELLED_MAX: usize = 1_024;

/// The interval between pings on HTTP/2 connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// The maximum number of long lists that are sorted or converted to JSON at once. Further lists wait, because each one
/// uses a lot of memory.
const LONG_LISTS_MAX: usize = 2;

/// Returns the metrics of this machine, for Prometheus.
pub type Metrics = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Scrape> + Send>> + Send + Sync>;

/// Serves etcd clients until the process exits.
///
/// `client` is the machine's own client, which makes calls on behalf of each caller. `node` is this machine's node, and
/// `cluster` holds what that node knows about its cluster.
///
/// # Errors
/// Fails if the port cannot be used.
#[boxed(?Send)]
pub async fn serve(
    listener: TcpListener,
    cluster: KnownCluster,
    client: Router,
    node: OwnNode,
    metrics: Metrics,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let at = listener.local_addr()?;
    // Local clients need no certificate.
    let tls = cluster.credentials().tls.clone().filter(|_| !at.ip().is_loopback());
    let feed = Feed::new(client.clone());
    let machine = Arc::new(Machine {
        cluster,
        node,
        feed: feed.clone(),
        ports: Mutex::default(),
        port: at.port(),
        has_tls: tls.is_some(),
        long_lists: Semaphore::new(LONG_LISTS_MAX),
        long_list_of: PerKey::default(),
        budgets: PerKey::default(),
    });
    let auth = Arc::new(Auth::new(Caller::new(Principal::Machine, &client, machine)));
    let metrics = Arc::new(metrics);
    let shared_calls = Arc::new(Budget::new(UNAUTHENTICATED_CALLS_MAX));
    let counts = Arc::new(Counts::default());
    let gateway = auth.gateway.clone();
    let mut server = auto::Builder::new(TokioExecutor::new());
    // Disable the header timeout, because it would also close the idle connections that clients keep open on purpose.
    // Idle connections are still closed when the port reaches its connection limit.
    server.http1().header_read_timeout(None);
    // Without `writev`, hyper would copy each response into a buffer that counts against no user's budget.
    server.http1().max_buf_size(HTTP1_BUFFER_BYTES).writev(true);
    server
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .max_pending_accept_reset_streams(CANCELLED_MAX)
        .max_concurrent_streams(STREAMS_MAX);
    let serving = serve_each(listener, tls, CONNECTIONS_MAX, |socket, visitor| {
        let connection = Arc::new(Connection {
            auth: auth.clone(),
            metrics: metrics.clone(),
            counts: counts.clone(),
            is_loopback: at.ip().is_loopback(),
            visitor,
            unauthenticated_calls: [
                Arc::new(Budget::new(UNAUTHENTICATED_CALLS_OWN)),
                shared_calls.clone(),
            ],
        });
        let service = service_fn(move |request| {
            let connection = connection.clone();
            async move { Ok::<_, Infallible>(methods::answer(connection, request).await) }
        });
        let server = server.clone();
        // A broken connection is normal: the client reconnects.
        async move {
            drop(
                server
                    .serve_connection(
                        TokioIo::new(WithoutAuthority::new(HelloGuard::new(socket, *b"etcd"))),
                        service,
                    )
                    .await,
            );
        }
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { feed.run().await });
    tasks.spawn(async move { gateway.follow_ports().await });
    tokio::select! {
        never = serving => match never {},
        Some(Err(panicked)) = tasks.join_next() => Err(panicked.into()),
    }
}

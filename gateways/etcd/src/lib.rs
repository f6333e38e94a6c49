//! The API of etcd, version 3: its clients run on Quorate with no change but the address.
//!
//! A thin translation on top of the client library. The node of this process answers reads and feeds the watches. Changes
//! go to the coordinator, and are retried under their tokens. So any machine answers, and a failover only delays a change.
//!
//! * `convert`: from etcd's messages to the store's commands, and back.
//! * `errors`: the codes and texts that etcd's clients match.
//! * `auth`, `caller`: who calls. The store decides the rights.
//! * `kv`, `range`, `watch`, `lease`, `lock`, `cluster`, `users`: the methods. `docs/reference/etcd-api.md` has the intended
//!   differences from etcd.
//! * `health`, `counts`: what probes and Prometheus ask.
//! * `methods`: the table of all methods.
//! * `rpc`, `streams`, `response`: gRPC over HTTP; `body`, `operations`: what a request may take; `gateway`: the same
//!   calls in JSON; `frame`, `status`: gRPC's envelopes; `authority`: a header that old clients get wrong.
//! * [`source`]: the other direction: reads the keys of a running etcd, for `quorate import`.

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
use quorate_transport::boxed;
use quorate_transport::budget::{Budget, PerKey};
use quorate_transport::port::serve_each;
use quorate_transport::sync::Mutex;
use quorate_transport::wrong_port::HelloGuard;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::auth::Auth;
use self::authority::WithoutAuthority;
use self::caller::{Caller, Machine};
use self::counts::Counts;
use self::rpc::Connection;

/// The version of etcd that clients see. Kubernetes disables features for older ones.
pub const VERSION: &str = "3.5.21";

/// The timeout of a request. Longer than a failover takes.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The most connections. That leaves file descriptors for the node of this process.
const CONNECTIONS_MAX: usize = 2_048;

/// How many calls without a known caller each connection may have, and how many more all of them together.
const UNAUTHENTICATED_CALLS_OWN: usize = 2;
const UNAUTHENTICATED_CALLS_MAX: usize = 2_048;

/// The longest head of a request in HTTP/1, and the most that is read of its body at once.
const HTTP1_BUFFER_BYTES: usize = 32 << 10;

/// The most requests and watches of one connection. Some clients have a stream for each watch.
const STREAMS_MAX: u32 = 10_000;

/// How many calls a client may have cancelled before they are read. With more, its connection ends. After a pause of this
/// process, all that have timed out arrive at once.
const CANCELLED_MAX: usize = 1_024;

/// How often HTTP/2 connections are pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// How many long lists are sorted, or turned into JSON, at once. Further ones wait, because each takes much memory.
const LONG_LISTS_MAX: usize = 2;

/// Returns the metrics of this machine, for Prometheus.
pub type Metrics = Box<dyn Fn() -> Pin<Box<dyn Future<Output = Scrape> + Send>> + Send + Sync>;

/// Serves etcd's clients until the process ends.
///
/// `client` is the machine's, and calls on behalf of each caller. `node` is this machine's
/// node, and `cluster` what that node knows of its cluster.
///
/// # Errors
/// When the port cannot be used.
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
    // That timeout would also close the idle connections that clients keep. A full port closes those anyway.
    server.http1().header_read_timeout(None);
    // Without `writev`, hyper would copy each response into a buffer that counts for nobody.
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

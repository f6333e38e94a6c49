//! Accepts HTTP/1 and HTTP/2 connections, and closes those that stay idle for too long.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::Request;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quorate_transport::Tls;
use quorate_transport::listen::port::{Visitor, serve_each};
use quorate_transport::tls::Socket;
use quorate_transport::wire::wrong_port::HelloGuard;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use tower_service::Service as _;

use crate::caller::Connection;

/// The maximum number of connections. Beyond it, the gateway closes a connection of the user with the most connections.
const CONNECTIONS_MAX: usize = 1_024;

/// The maximum size of a request head. The same limit applies to body data that is buffered before a handler reads it.
const HEAD_BYTES_MAX: u32 = 64 << 10;

/// The maximum number of requests in flight on one connection.
const STREAMS_MAX: u32 = 32;

/// A new connection must send a request within this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for idle connections. It exceeds the idle timeouts of common clients and proxies, so that they do not
/// send a write on a connection that is closing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The time that a closing connection has to finish a request that has just arrived.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    routes: axum::Router,
) -> Infallible {
    let serve = |socket, visitor| serve_one(socket, visitor, routes.clone());
    serve_each(listener, tls, CONNECTIONS_MAX, serve).await
}

async fn serve_one(socket: Socket, visitor: Arc<Visitor>, routes: axum::Router) {
    let connection = Arc::new(Connection::new(visitor));
    let (counter, in_flight) = watch::channel(0);
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let counted = InFlight::new(&counter);
        let responding = routes.clone().call(request);
        async move {
            // This closure exists only to keep `counted` alive as long as the body, so that a streaming request stays
            // in flight until its body ends.
            let count = move |error| {
                let _ = &counted;
                error
            };
            responding.await.map(|response| response.map(|body| body.map_err(count)))
        }
    });
    // TLS offers both HTTP versions, and most clients then choose HTTP/2.
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().max_buf_size(HEAD_BYTES_MAX as usize);
    server
        .http2()
        .initial_connection_window_size(HEAD_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX);
    let socket = TokioIo::new(HelloGuard::new(socket, *b"HTTP"));
    let mut serving = pin!(server.serve_connection(socket, service));
    tokio::select! {
        _ = serving.as_mut() => return,
        () = until_idle(in_flight) => {}
    }
    serving.as_mut().graceful_shutdown();
    let _ = timeout(CLOSE_TIMEOUT, serving).await;
}

async fn until_idle(mut in_flight: watch::Receiver<usize>) {
    let mut limit = FIRST_REQUEST_TIMEOUT;
    while let Ok(Ok(())) = timeout(limit, in_flight.changed()).await {
        drop(in_flight.wait_for(|count| *count == 0).await);
        limit = IDLE_TIMEOUT;
    }
}

/// A guard that counts a request as in flight until the guard is dropped.
struct InFlight(watch::Sender<usize>);

impl InFlight {
    fn new(counter: &watch::Sender<usize>) -> Self {
        counter.send_modify(|count| *count += 1);
        Self(counter.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

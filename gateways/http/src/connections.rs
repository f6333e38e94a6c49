//! The HTTP port's side of [`web`]: the limits of a connection, and the credentials and urgency of a request.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::AUTHORIZATION;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper::body::Incoming;
use hyper::{Method, Request};
use hyper_util::server::conn::auto;
use quorate_gateway::web::{self, Executor, Head, Protocol, ResponseFuture};
use quorate_gateway::{Arrival, Credentials, Logins};
use quorate_transport::Tls;
use quorate_transport::admission::account::Urgency;
use quorate_transport::admission::limits::{GATEWAY_REQUEST_BYTES, HEAD_BYTES_MAX, HTTP_PORT};
use quorate_transport::listen::certificate::PortTls;
use quorate_transport::listen::port::serve_each;
use quorate_transport::tls::Audience;
use quorate_transport::wire::wrong_port::HelloGuard;
use tokio::net::TcpListener;
use tower_service::Service as _;

use crate::gateway::Gateway;
use crate::problem::Problem;
use crate::{guard, health};

struct Http {
    gateway: Arc<Gateway>,
    routes: axum::Router,
}

pub(crate) async fn serve(
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    gateway: Arc<Gateway>,
    routes: axum::Router,
) -> ! {
    let http = Arc::new(Http { gateway, routes });
    let serve =
        move |socket, visitor| web::serve(http.clone(), HelloGuard::new(socket, *b"HTTP"), visitor);
    let tls = tls.map(|tls| (PortTls::Cluster(tls), Audience::Web));
    serve_each(listener, tls, &HTTP_PORT, serve).await
}

impl Protocol for Http {
    type Body = Body;

    /// This exceeds the idle timeouts of common clients and proxies, so that they do not send a write on a connection
    /// that is closing.
    const IDLE_TIMEOUT: Option<Duration> = Some(Duration::from_secs(120));

    fn configure(mut server: auto::Builder<Executor>) -> auto::Builder<Executor> {
        server.http1().max_buf_size(HEAD_BYTES_MAX);
        server.http1_only()
    }

    fn logins(&self) -> &Logins {
        &self.gateway.logins
    }

    fn describe(request: &Request<Incoming>) -> Head {
        let path = request.uri().path();
        let is_renewal_or_release = path.starts_with("/v1/leases/")
            && (path.ends_with("/renew") || request.method() == Method::DELETE);
        // With each renewal, the holder of a lock checks that nobody has broken it.
        let is_lock_check = request.method() == Method::GET
            && path == "/v1/kv"
            && request
                .uri()
                .query()
                .is_some_and(|it| it.starts_with("key=locks/") || it.starts_with("key=locks%2F"));
        let is_urgent = is_renewal_or_release || is_lock_check || health::is_probe(path);
        let header = request.headers().get(AUTHORIZATION);
        Head {
            credentials: header.map_or(Credentials::Certificate, |it| {
                credentials(it.to_str().unwrap_or_default())
            }),
            urgency: if is_urgent { Urgency::Urgent } else { Urgency::Ordinary },
            // A request here uses about twice the memory of a gRPC call.
            extra_bytes: GATEWAY_REQUEST_BYTES,
        }
    }

    fn refuse(&self, request: &Request<Incoming>) -> Response {
        guard::finish(&self.gateway, request, Problem::over_budget().into_response())
    }

    fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        arrival: Arrival,
    ) -> ResponseFuture<Body> {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(Arc::new(arrival));
        let responding = self.routes.clone().call(request);
        Box::pin(async move { responding.await.unwrap_or_else(|never| match never {}) })
    }
}

/// Parses an `Authorization` header. A malformed header is a wrong password.
fn credentials(header: &str) -> Credentials {
    let (scheme, rest) = header.split_once(' ').unwrap_or_default();
    if scheme.eq_ignore_ascii_case("Bearer") {
        return Credentials::token(rest.trim());
    }
    let bytes = BASE64.decode(rest.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("Basic"));
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let (name, password) = text.split_once(':').unwrap_or_default();
    Credentials::password(name, password)
}

//! Metrics and health checks over plain HTTP, for a process without a dashboard, such as a sink.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_metrics::Scrape;
use quorate_transport::admission::limits::{HEAD_BYTES_MAX, HTTP_PORT};
use quorate_transport::wire::wrong_port::HelloGuard;
use tokio::net::TcpListener;

/// The time limit for a connection, which serves a single request.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The metrics and readiness that a process reports. They contain only counts, never keys or values.
#[derive(Debug)]
pub struct Gauges {
    /// The prefix of all metric names.
    pub prefix: &'static str,
    /// The name, help text and value of each metric. Counter names end with `_total`.
    pub values: Vec<(&'static str, &'static str, u64)>,
    /// The reason why the process is not ready, or `None` if it is ready.
    pub waits: Option<&'static str>,
}

impl Gauges {
    fn render(&self) -> String {
        let mut scrape = Scrape::default();
        for (name, help, value) in &self.values {
            scrape.counter_or_gauge(&format!("{}_{name}", self.prefix), help, *value);
        }
        scrape.encode()
    }

    fn answer(&self, path: &str) -> Response<Full<Bytes>> {
        let (status, text) = match (path, self.waits) {
            ("/metrics", _) => (StatusCode::OK, self.render()),
            ("/readyz", Some(why)) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
            ("/healthz" | "/readyz", _) => (StatusCode::OK, "ok\n".to_owned()),
            _ => (
                StatusCode::NOT_FOUND,
                "not found; the paths are /healthz, /readyz and /metrics\n".to_owned(),
            ),
        };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        let kind = HeaderValue::from_static(quorate_metrics::CONTENT_TYPE);
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }
}

/// Serves `/metrics`, `/healthz` and `/readyz`.
pub async fn serve_gauges(
    listener: TcpListener,
    gauges: impl Fn() -> Gauges + Clone + Send + Sync + 'static,
) -> ! {
    quorate_transport::listen::port::serve_each(listener, None, &HTTP_PORT, move |stream, _| {
        let gauges = gauges.clone();
        let service = hyper::service::service_fn(move |request| {
            std::future::ready(Ok::<_, !>(gauges().answer(request.uri().path())))
        });
        async move {
            let mut server = http1::Builder::new();
            server.keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
            let serving =
                server.serve_connection(TokioIo::new(HelloGuard::new(stream, *b"HTTP")), service);
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
        }
    })
    .await
}

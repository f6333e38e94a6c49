//! The sink's metrics for Prometheus, and its health check. They have counts only, and no key or value.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

/// The default port.
pub const METRICS_PORT: u16 = 4_745;

/// A further connection takes the place of an old one.
const CONNECTIONS_MAX: usize = 32;

/// A connection serves one request, within this time.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);

const HEAD_BYTES_MAX: usize = 16 << 10;

/// What a sink counts. `render` says what each is.
#[derive(Debug, Default)]
pub struct Metrics {
    pub(crate) up: AtomicU64,
    pub(crate) revision: AtomicU64,
    /// The newest revision of the cluster, as of a few seconds ago.
    pub(crate) newest: AtomicU64,
    pub(crate) gaps: AtomicU64,
    pub(crate) written: AtomicU64,
    pub(crate) filled: AtomicU64,
    pub(crate) pruned: AtomicU64,
    pub(crate) errors: AtomicU64,
}

impl Metrics {
    fn render(&self) -> String {
        let revision = self.revision.load(Relaxed);
        let behind = self.newest.load(Relaxed).saturating_sub(revision);
        let all = [
            (
                "up",
                "Whether it works. If not, its log says what it waits for.",
                self.up.load(Relaxed),
            ),
            ("revision", "The database has the changes up to this revision.", revision),
            ("behind", "How many revisions the cluster is ahead, counting all keys.", behind),
            ("gaps", "How often the database has lost changes.", self.gaps.load(Relaxed)),
            ("changes_total", "Changes written from the cluster.", self.written.load(Relaxed)),
            ("filled_total", "Changes copied from siblings.", self.filled.load(Relaxed)),
            ("pruned_total", "Changes deleted because of --keep.", self.pruned.load(Relaxed)),
            ("errors_total", "Attempts that failed.", self.errors.load(Relaxed)),
        ];
        let mut text = String::new();
        for (name, help, value) in all {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            let name = format!("quorate_sink_{name}");
            let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}");
        }
        text
    }

    fn answer(&self, path: &str) -> Response<Full<Bytes>> {
        let (status, text) = match path {
            "/metrics" => (StatusCode::OK, self.render()),
            "/readyz" if self.up.load(Relaxed) == 0 => {
                (StatusCode::SERVICE_UNAVAILABLE, "the sink waits; see its log\n".to_owned())
            }
            "/healthz" | "/readyz" => (StatusCode::OK, "ok\n".to_owned()),
            _ => (StatusCode::NOT_FOUND, "there is /healthz, /readyz and /metrics\n".to_owned()),
        };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        let kind = HeaderValue::from_static("text/plain; version=0.0.4");
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }
}

/// Serves `/metrics`, `/healthz` and `/readyz` over plain HTTP.
pub async fn serve_metrics(listener: TcpListener, metrics: Arc<Metrics>) -> Infallible {
    quorate_transport::port::serve_each(listener, None, CONNECTIONS_MAX, |stream, _| {
        let metrics = metrics.clone();
        let service = hyper::service::service_fn(move |request| {
            std::future::ready(Ok::<_, Infallible>(metrics.answer(request.uri().path())))
        });
        async move {
            let mut server = http1::Builder::new();
            server.keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
            let serving = server.serve_connection(TokioIo::new(stream), service);
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, serving).await;
        }
    })
    .await
}

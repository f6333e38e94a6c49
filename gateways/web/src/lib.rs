//! `quorate serve --http`: health checks, metrics for Prometheus, and the dashboard.
//!
//! It has its own thread and queries the cluster as any client does, so it hardly loads the node. With access
//! control, everything but health checks and metrics needs a login, and shows what that user may read.
//!
//! * `metrics`: the metrics for Prometheus.
//! * `events`: recent changes of the cluster, for the dashboard.
//! * `page/`: the dashboard itself.

mod events;
mod metrics;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, ORIGIN,
    WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::uri::Authority;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quorate_client::ConnectError;
use quorate_client::Health;
use quorate_client::command::{Get, Range, Txn};
use quorate_client::{Client, Denial, Error, Key, Level, ReadOptions, Refused};
use quorate_protocol::access::Principal;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_transport::port::Visitor;
use quorate_transport::{KnownCluster, browser};
use serde_json::{Value as Json, json};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use self::events::Events;

/// The default port.
pub const PORT: u16 = 4_780;

/// How long the cluster may take to answer.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// A further connection takes the place of the one that was idle longest.
const CONNECTIONS_MAX: usize = 256;

/// The most that is buffered of a request. None has a body.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// How many requests one connection may have in flight.
const STREAMS_MAX: u32 = 16;

/// Connections are closed after this time, so that busy ones do not use up the limit.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection is closed if no request arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How many requests may read values at once. Each may hold megabytes.
const READERS_MAX: usize = 4;

/// The page loads nothing from elsewhere, runs no inline script, and cannot be framed.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// How many keys, or changes of a key, are shown.
const SHOWN_MAX: u32 = 100;

/// Longer values are cut.
const VALUE_CHARS_MAX: usize = 200;

const HTML: &str = include_str!("page/index.html");
const CSS: &str = include_str!("page/dashboard.css");
const SCRIPT: &str = include_str!("page/dashboard.js");

type HttpResponse = Response<Full<Bytes>>;

/// The machine that this port belongs to.
#[derive(Clone, Debug)]
pub struct Config {
    /// The servers of the cluster.
    pub servers: Vec<String>,
    /// The address of this machine's node.
    pub node: String,
    /// What that node knows of its cluster.
    pub cluster: KnownCluster,
}

/// Serves requests about this machine and its cluster until the process ends.
///
/// # Errors
/// If the address of a server is malformed.
pub async fn serve(listener: TcpListener, config: Config) -> Result<(), ConnectError> {
    let Config { servers, node, cluster } = config;
    // No TLS on a loopback address, so that a local browser needs no certificate.
    let is_loopback = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
    let tls = cluster.credentials().tls.clone().filter(|_| !is_loopback);
    let state = Arc::new(HttpState {
        client: Client::connect_lazily(&servers, cluster.credentials().clone())?,
        node,
        is_loopback,
        scrapers: Semaphore::new(READERS_MAX),
        events: Mutex::default(),
        readers: Semaphore::new(READERS_MAX),
    });
    tokio::spawn(events::watch(state.clone()));
    let serving =
        quorate_transport::port::serve_each(listener, tls, CONNECTIONS_MAX, |stream, visitor| {
            let connection = Arc::new(Connection { visitor, login: tokio::sync::Mutex::default() });
            let state = state.clone();
            let asked = Arc::new(Notify::new());
            let asks = asked.clone();
            let service = hyper::service::service_fn(move |request| {
                asks.notify_one();
                let (state, connection) = (state.clone(), connection.clone());
                async move { Ok::<_, Infallible>(state.answer(&request, &connection).await) }
            });
            async move {
                // TLS offers both versions of HTTP, and most clients then choose the second.
                let mut server = auto::Builder::new(TokioExecutor::new());
                server.http1().max_buf_size(HEAD_BYTES_MAX);
                server
                    .http2()
                    .initial_connection_window_size(HEAD_BYTES_MAX as u32)
                    .max_concurrent_streams(STREAMS_MAX);
                let mut serving = pin!(server.serve_connection(TokioIo::new(stream), service));
                let idle = async { while timeout(IDLE_TIMEOUT, asked.notified()).await.is_ok() {} };
                tokio::select! {
                    _ = serving.as_mut() => return,
                    _ = timeout(CONNECTION_TIMEOUT, idle) => {}
                }
                // Answer the requests in flight first.
                serving.as_mut().graceful_shutdown();
                let _ = timeout(CLUSTER_TIMEOUT * 2, serving).await;
            }
        });
    match serving.await {}
}

/// The metrics of this machine, in the text format of Prometheus. For the etcd port, give the version of etcd that it
/// reports: then some figures are there under etcd's names too.
pub async fn metrics(client: &Client, node: &str, etcd_version: Option<&str>) -> String {
    let metrics = client.metrics_of(node, CLUSTER_TIMEOUT);
    let own = client.status_of(node, CLUSTER_TIMEOUT);
    let (own, metrics, cluster) = tokio::join!(own, metrics, client.status(CLUSTER_TIMEOUT));
    let (own, metrics) = (own.as_ref().ok(), metrics.as_ref().ok());
    let mut text = metrics::render(own, metrics, &cluster);
    if let Some(version) = etcd_version {
        metrics::etcd::render(&mut text, version, own, metrics);
    }
    text
}

struct HttpState {
    /// Has the rights of this machine.
    client: Client,
    /// The node of this machine.
    node: String,
    is_loopback: bool,
    /// One permit for each request for the metrics. Each asks all machines.
    scrapers: Semaphore,
    events: Mutex<Events>,
    readers: Semaphore,
}

/// A browser's connection.
struct Connection {
    visitor: Arc<Visitor>,
    /// The `Authorization` header that was last checked here, and whom it logs in. Each connection checks it once: if all
    /// shared the result, anybody could try passwords against it without the work.
    login: tokio::sync::Mutex<Option<(HeaderValue, Principal)>>,
}

impl HttpState {
    async fn answer<B>(&self, request: &Request<B>, connection: &Connection) -> HttpResponse {
        let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
        let host = header(HOST).or(request.uri().authority().map(Authority::as_str));
        if let Err(why) = browser::check(host, header(ORIGIN), self.is_loopback) {
            return status(StatusCode::FORBIDDEN, why.to_owned());
        }
        match request.uri().path() {
            "/healthz" => verdict(self.own_status().await.map(drop)),
            "/readyz" => verdict(self.check_ready().await),
            "/metrics" => {
                let _turn = self.scrapers.acquire().await;
                page(metrics(&self.client, &self.node, None).await, "text/plain; version=0.0.4")
            }
            "/" => page(HTML, "text/html; charset=utf-8"),
            "/dashboard.css" => page(CSS, "text/css; charset=utf-8"),
            "/dashboard.js" => page(SCRIPT, "text/javascript; charset=utf-8"),
            path @ ("/api/cluster" | "/api/keys" | "/api/history") => {
                let client = match self.client_of(request, connection).await {
                    Ok(client) => client,
                    Err(error) => return failure(error),
                };
                let uri = request.uri();
                let _turn = match path {
                    "/api/cluster" => None,
                    _ => Some(self.readers.acquire().await),
                };
                let found = match path {
                    "/api/cluster" => Ok(self.cluster(&client).await),
                    "/api/keys" => keys(&client, &parameter(uri, "prefix")).await,
                    _ => history(&client, &parameter(uri, "key")).await,
                };
                found.map_or_else(failure, |found| page(found.to_string(), "application/json"))
            }
            _ => status(
                StatusCode::NOT_FOUND,
                "there is /, /healthz, /readyz and /metrics".to_owned(),
            ),
        }
    }

    /// The status of this machine's node, or why it does not answer.
    async fn own_status(&self) -> Result<NodeStatus, String> {
        self.client.status_of(&self.node, CLUSTER_TIMEOUT).await.map_err(|why| why.to_string())
    }

    /// Checks that this machine's node is a member that serves.
    async fn check_ready(&self) -> Result<(), String> {
        let role = self.own_status().await?.role;
        if !matches!(role, Role::Coordinator | Role::Member) {
            return Err(format!("the node is no member of the cluster yet: {role:?}"));
        }
        // A node that is cut off keeps its role.
        let serving = self.client.check_serving(&self.node, CLUSTER_TIMEOUT).await;
        serving.map_err(|why| format!("the node does not serve: {why}"))
    }

    /// The state of all machines, for the dashboard.
    async fn cluster(&self, client: &Client) -> Json {
        let health = Health::take(client, CLUSTER_TIMEOUT).await;
        let mut metrics = Vec::new();
        for node in &health.found.nodes {
            let found = match &node.status {
                Ok(_) => client.metrics_of(&node.address, CLUSTER_TIMEOUT).await.ok(),
                Err(_) => None,
            };
            metrics.push(json!(found.as_ref().map(metrics::as_json)));
        }
        let mut all = health.json();
        all["metrics"] = json!(metrics);
        all["events"] = self.events().json();
        all
    }

    fn events(&self) -> std::sync::MutexGuard<'_, Events> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A client with the rights of whoever asks.
    async fn client_of<B>(
        &self,
        request: &Request<B>,
        connection: &Connection,
    ) -> Result<Client, Error> {
        let options = ReadOptions::default().timeout(CLUSTER_TIMEOUT);
        let mut login = connection.login.lock().await;
        let who = match (request.headers().get(AUTHORIZATION), &*login) {
            (None, _) => connection.visitor.principal.clone(),
            (Some(given), Some((checked, who))) if given == checked => who.clone(),
            (Some(given), _) => {
                let text = basic(given).unwrap_or_default();
                let (login_of, from) =
                    (text.split_once(':').unwrap_or_default(), connection.visitor.address.ip());
                // Weak, so that the page can show an outage. The store refuses an old password all the same.
                let found = self.client.log_in(login_of, from, options.level(Level::Weak)).await?;
                let (who, _) = found.ok_or(Error::Refused(Denial::WrongPassword.into()))?;
                login.insert((given.clone(), who)).1.clone()
            }
        };
        let client = self.client.on_behalf_of(who.clone());
        // If no node can tell, go on: the status needs no login, and the store checks everything else.
        if let Err(denied @ Error::Refused(_)) =
            client.check_login(options.level(Level::Weak)).await
        {
            *login = None;
            return Err(denied);
        }
        connection.visitor.acts_as(&who);
        Ok(client)
    }
}

/// `USER:PASSWORD` from an `Authorization` header.
fn basic(header: &HeaderValue) -> Option<String> {
    let encoded = header.to_str().ok()?.strip_prefix("Basic ")?;
    String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).ok()?).ok()
}

fn failure(error: Error) -> HttpResponse {
    match error {
        Error::Refused(Refused::Denied(denial @ Denial::NoRight { .. })) => {
            status(StatusCode::FORBIDDEN, denial.brief())
        }
        Error::Refused(Refused::Denied(denial)) => {
            let why = format!(
                "{}; log in with a user and its password, or show a user's certificate",
                denial.brief()
            );
            let mut answer = status(StatusCode::UNAUTHORIZED, why);
            answer
                .headers_mut()
                .insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Quorate\""));
            answer
        }
        error => status(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

/// The first keys with a prefix.
async fn keys(client: &Client, prefix: &str) -> Result<Json, Error> {
    let range = Range::prefix(&Key::from(prefix));
    let get = Get { limit: Some(SHOWN_MAX), ..Get::of(range) };
    let options = ReadOptions::default().timeout(CLUSTER_TIMEOUT);
    let (mut listing, mut rows) = (client.list(get, options), Vec::new());
    while let Some(items) = listing.next().await? {
        rows.extend(items.iter().map(|item| {
            json!({
                "key": item.key.to_string(),
                "value": shown(&item.value.to_string()),
                "revision": item.modified.0,
                "changes": item.changes,
                "expires": item.lease != quorate_client::LeaseId::NONE,
            })
        }));
    }
    Ok(rows.into())
}

/// The last changes of a key, newest first.
async fn history(client: &Client, key: &str) -> Result<Json, Error> {
    let now = client.query(Txn::get(key), ReadOptions::default()).await?.result;
    let mut last = VecDeque::new();
    client
        .history(key, &now, |changes| {
            last.extend(changes.into_iter().map(|change| {
                let value = change.item.as_ref().map(|item| shown(&item.value.to_string()));
                json!({ "revision": change.revision.0, "value": value })
            }));
            last.drain(..last.len().saturating_sub(SHOWN_MAX as usize));
            Ok::<_, Error>(())
        })
        .await?;
    Ok(last.into_iter().rev().collect())
}

fn shown(value: &str) -> String {
    value.chars().take(VALUE_CHARS_MAX).collect()
}

/// Returns a decoded query parameter.
fn parameter(uri: &Uri, name: &str) -> String {
    let query = uri.query().unwrap_or_default();
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    pairs.find(|(key, _)| key == name).map(|(_, value)| value.into_owned()).unwrap_or_default()
}

/// The response to a health check.
fn verdict(checked: Result<(), String>) -> HttpResponse {
    match checked {
        Ok(()) => page("ok\n", "text/plain"),
        Err(why) => status(StatusCode::SERVICE_UNAVAILABLE, why),
    }
}

fn page(text: impl Into<Bytes>, kind: &'static str) -> HttpResponse {
    let mut answer = Response::new(Full::new(text.into()));
    for (name, value) in [
        (CONTENT_TYPE, kind),
        (CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        answer.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    answer
}

fn status(code: StatusCode, text: String) -> HttpResponse {
    let mut answer = page(text + "\n", "text/plain; charset=utf-8");
    *answer.status_mut() = code;
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_decoded() {
        let uri: Uri = "/api/keys?x=1&prefix=a%2Fb+c%zz&y=2".parse().unwrap();
        assert_eq!(parameter(&uri, "prefix"), "a/b c%zz");
        assert_eq!(parameter(&uri, "none"), "");
    }
}

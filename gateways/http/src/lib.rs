//! `quorate serve --http`: health checks, metrics for Prometheus, and the dashboard.
//!
//! It has its own thread and queries the cluster as any client does, so it hardly loads the node. With access
//! control, everything but health checks and metrics needs a login, and has the rights of that user.
//!
//! * `metrics`: the metrics for Prometheus.
//! * `page`: the files of the dashboard; `api`: the data of its sections.
//! * `events`, `charts`: what this machine remembers for the dashboard, also while no page is open.
//! * `extension`: how a layer adds metrics and a section. This crate knows no particular layer.
//! * `plain`: metrics and health checks for a process without a dashboard.

mod metrics;
mod page;
mod api;
mod events;
mod charts;
mod extension;
mod plain;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderValue, ORIGIN,
    WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use quorate_admin::health::{Health, ShardsHealth};
use quorate_admin::json::to_json;
use quorate_admin::{Access, Operator};
use quorate_client::router::{Cursors, Denial, Level, ReadOptions, Refused, Router};
use quorate_client::{ConnectError, Error};
use quorate_gateway::Logins;
use quorate_metrics::Scrape;
use quorate_protocol::access::Principal;
use quorate_protocol::metrics::{Metrics, now_ms};
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_transport::port::Visitor;
use quorate_transport::progress::Progress;
use quorate_transport::sync::Mutex;
use quorate_transport::wrong_port::HelloGuard;
use quorate_transport::{KnownCluster, boxed, browser};
use serde::Serialize;
use serde_json::Value as Json;
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use self::api::{EDIT_BYTES_MAX, Edit, Outcome};
use self::charts::{Charts, Sample};
use self::events::Events;
pub use self::extension::{ApiResponse, Extension, Section};
pub use self::plain::{Gauges, serve_gauges};

/// The default port.
pub const PORT: u16 = 4_780;

/// How long the cluster may take to answer.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// A further connection takes the place of the one that was idle longest.
const CONNECTIONS_MAX: usize = 256;

/// The most that is buffered of a request, besides the body of an edit.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// How many requests one connection may have in flight.
const STREAMS_MAX: u32 = 16;

/// Connections are closed after this time, so that busy ones do not use up the limit.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A connection is closed if no request arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How many requests may read values at once, and how many may edit one. Each may hold megabytes.
const READERS_MAX: usize = 4;

/// The page loads nothing from elsewhere, runs no inline script, and cannot be framed.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// How often the cluster is polled for events, and for a point of the charts. Each poll wakes every machine.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type HttpResponse = Response<Full<Bytes>>;

/// The machine that this port belongs to.
pub struct Config {
    /// The servers of the cluster.
    pub servers: Vec<String>,
    /// The address of this machine's node.
    pub node: String,
    /// What that node knows of its cluster.
    pub cluster: KnownCluster,
    /// The metrics and the sections that layers add.
    pub extensions: Vec<Arc<dyn Extension>>,
    pub progress: Progress,
}

/// Serves requests about this machine and its cluster until the process ends.
///
/// # Errors
/// If the address of a server is malformed.
#[boxed(?Send)]
pub async fn serve(listener: TcpListener, config: Config) -> Result<(), ConnectError> {
    let Config { servers, node, cluster, extensions, progress } = config;
    // No TLS on a loopback address, so that a local browser needs no certificate.
    let is_loopback = listener.local_addr().is_ok_and(|at| at.ip().is_loopback());
    let tls = cluster.credentials().tls.clone().filter(|_| !is_loopback);
    // The node can say which cluster this is even while the servers are down.
    let addresses = servers.iter().filter(|server| **server != node).chain([&node]);
    let state = Arc::new(HttpState {
        client: Router::open(addresses, cluster.credentials().clone())?,
        node,
        extensions,
        progress,
        is_loopback,
        has_tls: cluster.credentials().tls.is_some(),
        scrapers: Semaphore::new(READERS_MAX),
        events: Mutex::default(),
        charts: Mutex::default(),
        readers: Semaphore::new(READERS_MAX),
        editors: Semaphore::new(READERS_MAX),
    });
    let serving =
        quorate_transport::port::serve_each(listener, tls, CONNECTIONS_MAX, |stream, visitor| {
            let connection = Arc::new(Connection { visitor, login: tokio::sync::Mutex::default() });
            let state = state.clone();
            let asked = Arc::new(Notify::new());
            let asks = asked.clone();
            let service = hyper::service::service_fn(move |request| {
                asks.notify_one();
                let (state, connection) = (state.clone(), connection.clone());
                async move { Ok::<_, Infallible>(state.answer(request, &connection).await) }
            });
            async move {
                // TLS offers both versions of HTTP, and most clients then choose the second.
                let mut server = auto::Builder::new(TokioExecutor::new());
                server.http1().max_buf_size(HEAD_BYTES_MAX);
                server
                    .http2()
                    .initial_connection_window_size(HEAD_BYTES_MAX as u32)
                    .max_concurrent_streams(STREAMS_MAX);
                let mut serving = pin!(
                    server
                        .serve_connection(TokioIo::new(HelloGuard::new(stream, *b"HTTP")), service)
                );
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
    tokio::select! {
        never = serving => match never {},
        never = state.clone().observe() => match never {},
    }
}

/// The metrics of this machine, for Prometheus. For the etcd port, give the version of etcd that it
/// reports: then some figures are there under etcd's names too.
#[boxed]
pub async fn metrics(
    client: &Router,
    node: &str,
    extensions: &[Arc<dyn Extension>],
    etcd_version: Option<&str>,
    is_administrator: bool,
) -> Scrape {
    let metrics = Operator::new(client).metrics_of(node, CLUSTER_TIMEOUT);
    let own = Operator::new(client).status_of(node, CLUSTER_TIMEOUT);
    let (own, metrics, cluster) =
        tokio::join!(own, metrics, Operator::new(client).status(CLUSTER_TIMEOUT));
    let (own, metrics) = (own.as_ref().ok(), metrics.as_ref().ok());
    let mut scrape = metrics::render(own, metrics, &cluster, is_administrator);
    if let Some(own) = own.filter(|own| own.cursors.all > 0) {
        let cursors = Cursors::new(client).list(CLUSTER_TIMEOUT).await.unwrap_or_default();
        metrics::cursors::render(&mut scrape, own, cursors);
    }
    if own.is_some_and(|own| own.shard.is_some())
        && let Ok(at_node) = client.via(node)
        && let Ok(Some(shard)) = at_node.shard_status(CLUSTER_TIMEOUT).await
    {
        metrics::shard::render(&mut scrape, &shard);
    }
    for extension in extensions {
        extension.render_metrics(&mut scrape);
    }
    if let Some(version) = etcd_version {
        metrics::etcd::render(&mut scrape, version, own, metrics);
    }
    scrape
}

struct HttpState {
    /// Has the rights of this machine.
    client: Router,
    /// The node of this machine.
    node: String,
    extensions: Vec<Arc<dyn Extension>>,
    progress: Progress,
    is_loopback: bool,
    /// Whether the cluster uses TLS. On loopback, this port does not.
    has_tls: bool,
    /// One permit for each request for the metrics. Each asks all machines.
    scrapers: Semaphore,
    events: Mutex<Events>,
    charts: Mutex<Charts>,
    readers: Semaphore,
    editors: Semaphore,
}

/// The answer to an edit.
#[derive(Serialize)]
struct AppliedJson {
    revision: u64,
}

/// A browser's connection.
struct Connection {
    visitor: Arc<Visitor>,
    /// The `Authorization` header that was last checked here, and whom it logs in. Each connection checks it once: if all
    /// shared the result, anybody could try passwords against it without the work.
    login: tokio::sync::Mutex<Option<(HeaderValue, Principal)>>,
}

impl HttpState {
    async fn answer(&self, request: Request<Incoming>, connection: &Connection) -> HttpResponse {
        if let Err(why) = check_page(&request, self.is_loopback) {
            return status(StatusCode::FORBIDDEN, why.to_owned());
        }
        match request.uri().path() {
            "/healthz" => verdict(self.own_status().await.map(drop)),
            "/readyz" => verdict(self.check_ready().await),
            "/metrics" => {
                let is_administrator = self.is_administrator(&request, connection).await;
                let _turn = self.scrapers.acquire().await;
                let scrape =
                    metrics(&self.client, &self.node, &self.extensions, None, is_administrator)
                        .await;
                page(scrape.encode(), quorate_metrics::CONTENT_TYPE)
            }
            path if path.starts_with("/api/") => {
                self.answer_api(request, connection).await.unwrap_or_else(failure)
            }
            path => page::file(path, &self.extensions)
                .map_or_else(not_found, |(text, kind)| page(text, kind)),
        }
    }

    async fn answer_api(
        &self,
        request: Request<Incoming>,
        connection: &Connection,
    ) -> Result<HttpResponse, Error> {
        let (client, who) = self.client_of(&request, connection).await?;
        let found = match request.uri().path() {
            "/api/cluster" => Some(self.cluster(&client).await),
            "/api/key" if request.method() == Method::POST => {
                return self.edit(&client, &who, request).await;
            }
            _ => {
                if let Some(why) = api::invalid_base64(&api::parameters(request.uri())) {
                    return Ok(status(StatusCode::BAD_REQUEST, why));
                }
                let _turn = self.readers.acquire().await;
                api::read(&client, request.uri(), &self.extensions).await?
            }
        };
        Ok(found.map_or_else(not_found, |found| page(found.to_string(), "application/json")))
    }

    /// Writes or deletes a key.
    async fn edit(
        &self,
        client: &Router,
        who: &Principal,
        request: Request<Incoming>,
    ) -> Result<HttpResponse, Error> {
        let refuse = |code, why: &str| Ok(status(code, why.to_owned()));
        // Without TLS, nothing else stops a page that points its own host name at this machine.
        if !self.has_tls && check_page(&request, true).is_err() {
            let why = "without TLS, open the dashboard as localhost or by its IP address to edit";
            return refuse(StatusCode::FORBIDDEN, why);
        }
        // A form cannot send this type, and another page's script needs our consent for it.
        if request.headers().get(CONTENT_TYPE).is_none_or(|it| it != "application/json") {
            return refuse(StatusCode::UNSUPPORTED_MEDIA_TYPE, "send application/json");
        }
        // The other ports of such a cluster take no write without a certificate or a login.
        if self.has_tls && *who == Principal::Unknown {
            let why = "this cluster uses TLS, so editing needs a login; turn on access control";
            return refuse(StatusCode::FORBIDDEN, why);
        }
        let _turn = self.editors.acquire().await;
        let body = Limited::new(request.into_body(), EDIT_BYTES_MAX).collect();
        let Ok(Ok(body)) = timeout(IDLE_TIMEOUT, body).await else {
            return refuse(StatusCode::BAD_REQUEST, "the edit is too long, or did not arrive");
        };
        let fields = serde_json::from_slice(&body.to_bytes()).unwrap_or_default();
        if let Some(why) = api::invalid_base64(&fields) {
            return refuse(StatusCode::BAD_REQUEST, &why);
        }
        let Some(edit) = Edit::parse(&fields) else {
            return refuse(StatusCode::BAD_REQUEST, "an edit needs a key, a value and a revision");
        };
        match edit.apply(client).await? {
            Outcome::Applied(revision) => Ok(page(
                to_json(AppliedJson { revision: revision.0 }).to_string(),
                "application/json",
            )),
            Outcome::Conflict => refuse(StatusCode::CONFLICT, "the key has another revision now"),
        }
    }

    /// Polls the cluster forever, for the events and the charts.
    async fn observe(self: Arc<Self>) -> Infallible {
        loop {
            let health = Health::take(&self.client, CLUSTER_TIMEOUT).await;
            self.events.lock().observe(&health);
            let sample = sample(&self.client, &health).await;
            self.charts.lock().add(now_ms(), sample, health.outage().is_none());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of this machine's node, or why it does not answer.
    async fn own_status(&self) -> Result<NodeStatus, String> {
        Operator::new(&self.client)
            .status_of(&self.node, CLUSTER_TIMEOUT)
            .await
            .map_err(|why| why.to_string())
    }

    /// Checks that this machine's node is a member that serves, or an observer that does, and that no thread hangs.
    async fn check_ready(&self) -> Result<(), String> {
        self.progress.check()?;
        let status = self.own_status().await?;
        if status.certificate_valid_s == Some(0) {
            return Err(
                "its certificate has expired, so no client gets in; run `quorate certs renew`"
                    .to_owned(),
            );
        }
        let role = status.role;
        if !matches!(role, Role::Coordinator | Role::Member | Role::Observer) {
            return Err(format!("the node is not a member of the cluster yet: {role:?}"));
        }
        // A node that is cut off keeps its role.
        let serving = Operator::new(&self.client).check_serving(&self.node, CLUSTER_TIMEOUT).await;
        let who = if role == Role::Observer { "observer" } else { "node" };
        serving.map_err(|why| format!("the {who} does not serve: {why}"))
    }

    /// The state of all machines, for the dashboard.
    async fn cluster(&self, client: &Router) -> Json {
        let health = Health::take(client, CLUSTER_TIMEOUT).await;
        let sample = sample(client, &health).await;
        let nodes = health.found.nodes.iter();
        let mut all = health.json();
        all["metrics"] = nodes.map(|it| sample.get(&it.address).map(metrics::as_json)).collect();
        all["outage"] = to_json(health.outage());
        if let Some(shards) = ShardsHealth::take(client, &health, CLUSTER_TIMEOUT).await {
            shards.put(&mut all);
        }
        all["events"] = self.events.lock().json();
        // The charts are made of metrics, which not every user may see.
        all["points"] = to_json((!sample.is_empty()).then(|| self.charts.lock().json()));
        all
    }

    /// Whether the caller has logged in with full permissions.
    async fn is_administrator<B>(&self, request: &Request<B>, connection: &Connection) -> bool {
        // Asking for an anonymous scraper would count as a denied request.
        let has_login = request.headers().contains_key(AUTHORIZATION)
            || !matches!(connection.visitor.principal, Principal::Unknown | Principal::Stranger);
        if !has_login {
            return false;
        }
        let Ok((client, _)) = self.client_of(request, connection).await else { return false };
        let options = ReadOptions::default().level(Level::Weak).timeout(CLUSTER_TIMEOUT);
        Logins::new(&client).check_administrator(options).await.is_ok()
    }

    /// A client with the rights of the caller, and who that is.
    async fn client_of<B>(
        &self,
        request: &Request<B>,
        connection: &Connection,
    ) -> Result<(Router, Principal), Error> {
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
                let found = Logins::new(&self.client)
                    .log_in(login_of, from, options.level(Level::Weak))
                    .await?;
                let (who, ..) = found.ok_or(Error::Refused(Denial::WrongPassword.into()))?;
                login.insert((given.clone(), who)).1.clone()
            }
        };
        let client = self.client.on_behalf_of(who.clone());
        // If no node can tell, go on: the status needs no login, and the store checks everything else.
        if let Err(denied @ Error::Refused(_)) =
            Access::new(&client).check_login(options.level(Level::Weak)).await
        {
            *login = None;
            return Err(denied);
        }
        connection.visitor.acts_as(&who);
        Ok((client, who))
    }
}

/// The metrics of all nodes that answer, as far as this client may see them.
async fn sample(client: &Router, health: &Health) -> Sample {
    let mut sample = Sample::new();
    for node in health.found.nodes.iter().filter(|node| node.status.is_ok()) {
        let found = Operator::new(client).metrics_of(&node.address, CLUSTER_TIMEOUT).await.ok();
        // All but administrators get empty ones.
        if let Some(metrics) = found.filter(|metrics| *metrics != Metrics::default()) {
            sample.insert(node.address.clone(), metrics);
        }
    }
    sample
}

/// Refuses a request that may come from another web page: see [`browser::check`].
fn check_page<B>(request: &Request<B>, is_loopback: bool) -> Result<(), &'static str> {
    let header = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
    let host = header(HOST).or(request.uri().authority().map(Authority::as_str));
    browser::check(host, header(ORIGIN), is_loopback)
}

/// `USER:PASSWORD` from an `Authorization` header.
fn basic(header: &HeaderValue) -> Option<String> {
    let encoded = header.to_str().ok()?.strip_prefix("Basic ")?;
    String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).ok()?).ok()
}

fn failure(error: Error) -> HttpResponse {
    match error {
        Error::Refused(Refused::Denied(
            denial @ (Denial::NoRight { .. } | Denial::Observer { .. }),
        )) => status(StatusCode::FORBIDDEN, denial.brief()),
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
        Error::Refused(refused) if refused.is_permanent() => {
            status(StatusCode::BAD_REQUEST, refused.to_string())
        }
        error if error.kind() == quorate_client::ErrorKind::StoreFull => {
            status(StatusCode::INSUFFICIENT_STORAGE, error.to_string())
        }
        error => status(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
    }
}

fn not_found() -> HttpResponse {
    status(StatusCode::NOT_FOUND, "there is /, /healthz, /readyz and /metrics".to_owned())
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
        (CACHE_CONTROL, "no-store"),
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

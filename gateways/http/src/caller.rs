//! Authenticates the caller before the request body is read, and enforces the per-user limits.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::AUTHORIZATION;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use quorate_admin::Access;
use quorate_client::router::{Denial, Level, ReadOptions, Refused, Router};
use quorate_client::{Error, ErrorKind};
use quorate_gateway::Logins;
use quorate_protocol::access::Principal;
use quorate_protocol::metrics::now_ms;
use quorate_transport::admission::audit;
use quorate_transport::admission::budget::{Budget, Held};
use quorate_transport::listen::port::Visitor;
use quorate_transport::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::CLUSTER_TIMEOUT;
use crate::gateway::Gateway;
use crate::problem::{Code, Problem};

/// The maximum memory that one user's requests can hold on this machine. This covers request bodies, and responses that
/// the client has not read yet.
const USER_BYTES_MAX: usize = 64 << 20;

/// The minimum number of bytes that each request or stream counts against `USER_BYTES_MAX`. A user can therefore have
/// at most 512 open requests and streams, which occupy at most half of the gateway's connections.
const REQUEST_BYTES: usize = 128 << 10;

/// The maximum number of one user's requests that run at once. Further requests wait. The limit bounds the memory of
/// responses that are still being built, and so do not count against the user's budget yet.
const USER_TURNS_MAX: usize = 16;

/// The maximum size of data that is converted to JSON inline. Larger data is converted on another thread: see
/// [`Caller::convert`].
const INLINE_BYTES_MAX: usize = 4 << 10;

/// A client's connection.
pub(crate) struct Connection {
    pub(crate) visitor: Arc<Visitor>,
    /// The last `Authorization` header verified on this connection, and the resulting login. Each connection has its
    /// own cache, because a shared cache would let an attacker test passwords without the cost of the key derivation.
    login: tokio::sync::Mutex<Option<(HeaderValue, Login)>>,
}

#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) who: Principal,
    /// The expiry time of the login's token.
    until_ms: u64,
}

impl Connection {
    pub(crate) fn new(visitor: Arc<Visitor>) -> Self {
        Self { visitor, login: tokio::sync::Mutex::default() }
    }

    pub(crate) fn of(request: &Parts) -> Arc<Self> {
        request.extensions.get::<Arc<Self>>().expect("each request names its connection").clone()
    }

    /// Authenticates a request, and checks that the store accepts the caller. Without an `Authorization` header, the
    /// caller is the owner of the connection's certificate.
    pub(crate) async fn log_in(
        &self,
        gateway: &Gateway,
        request: &Parts,
    ) -> Result<Login, Problem> {
        let login = match request.headers.get(AUTHORIZATION) {
            None => Login { who: self.visitor.principal.clone(), until_ms: u64::MAX },
            Some(header) => {
                let mut checked = self.login.lock().await;
                match &*checked {
                    Some((known, login)) if known == header && now_ms() < login.until_ms => {
                        login.clone()
                    }
                    _ => checked
                        .insert((header.clone(), self.check(gateway, header).await?))
                        .1
                        .clone(),
                }
            }
        };
        if let Err(denied) = check_admitted(gateway, &login.who).await {
            *self.login.lock().await = None;
            return Err(denied.into());
        }
        self.visitor.acts_as(&login.who);
        Ok(login)
    }

    async fn check(&self, gateway: &Gateway, header: &HeaderValue) -> Result<Login, Problem> {
        let logins = Logins::new(&gateway.client);
        let from = self.visitor.address.ip();
        if let Some(token) = credentials(header, "Bearer") {
            let found = despite_outage(|options| logins.user_of_token(token, options)).await?;
            let (who, until_ms) = found.ok_or_else(|| {
                audit::refusal(
                    &Principal::Unauthenticated,
                    format_args!("rejected a login from {from}: invalid token"),
                );
                let why = "the token is invalid or has expired; get a new one with POST /v1/token";
                Problem::new(Code::Unauthenticated, why)
            })?;
            return Ok(Login { who, until_ms });
        }
        let (name, password) = basic(header)?;
        let found =
            despite_outage(|options| logins.log_in((&name, &password), from, options)).await?;
        let (who, ..) = found.ok_or(Error::Refused(Denial::WrongPassword.into()))?;
        Ok(Login { who, until_ms: u64::MAX })
    }
}

/// The user and the password in an `Authorization` header.
pub(crate) fn basic(header: &HeaderValue) -> Result<(String, String), Problem> {
    let bytes = credentials(header, "Basic").and_then(|encoded| BASE64.decode(encoded).ok());
    let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or_default();
    let (name, password) = text.split_once(':').ok_or_else(|| {
        let why = "send `Authorization: Basic` with a user and a password, as `curl -u` does, or \
                   `Authorization: Bearer` with a token";
        Problem::new(Code::Unauthenticated, why)
    })?;
    Ok((name.to_owned(), password.to_owned()))
}

fn credentials<'a>(header: &'a HeaderValue, scheme: &str) -> Option<&'a str> {
    let (given, credentials) = header.to_str().ok()?.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then_some(credentials.trim())
}

/// Runs `read` linearizably, so that a new password works immediately. During an outage, falls back to a weak read, so
/// that the status and weak reads still work. The store refuses an old password in either case.
pub(crate) async fn despite_outage<T, Read: Future<Output = Result<T, Error>>>(
    read: impl Fn(ReadOptions) -> Read,
) -> Result<T, Error> {
    let options = ReadOptions::default().timeout(CLUSTER_TIMEOUT);
    match read(options).await {
        Err(error) if error.kind() == ErrorKind::Unavailable => {
            read(options.level(Level::Weak)).await
        }
        outcome => outcome,
    }
}

/// Fails if the store denies this client all access. Succeeds if no node responds, which is safe because the store
/// checks each request again.
async fn check_admitted(gateway: &Gateway, who: &Principal) -> Result<(), Error> {
    let client = gateway.client.on_behalf_of(who.clone());
    let check = |options| Access::new(&client).check_login(options);
    let is_denied = |it: &Result<(), Error>| matches!(it, Err(Error::Refused(Refused::Denied(_))));
    let _turn = match who.name() {
        None => Some(gateway.anonymous_checks.acquire().await),
        Some(_) => None,
    };
    let mut checked =
        check(ReadOptions::default().timeout(CLUSTER_TIMEOUT).level(Level::Weak)).await;
    // Repeat a denied check with a linearizable read, because the node that served the weak read may not know a new
    // user yet.
    if is_denied(&checked) && who.name().is_some() {
        checked = despite_outage(check).await;
    }
    if is_denied(&checked) { checked } else { Ok(()) }
}

/// The sender of a request that [`admit`] has accepted.
#[derive(Clone)]
pub(crate) struct Caller {
    /// A client with the caller's permissions.
    pub(crate) client: Router,
    pub(crate) gateway: Arc<Gateway>,
    login: Login,
    budget: Arc<Budget>,
    held: Arc<Mutex<Held>>,
    turn: Arc<Mutex<Option<OwnedSemaphorePermit>>>,
}

/// The middleware for all paths that need a login.
pub(crate) async fn admit(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut head, body) = request.into_parts();
    let login = Connection::of(&head).log_in(&gateway, &head).await?;
    // With TLS, refuse writes from a client that has neither a certificate nor a login, as the cluster's other ports
    // do.
    if gateway.has_tls() && login.who == Principal::Unknown && !head.method.is_safe() {
        let why =
            "this cluster uses TLS, so changes require a login; enable access control, and log in";
        return Err(Problem::new(Code::Forbidden, why));
    }
    let caller = Caller::new(gateway, login).await?;
    head.extensions.insert(caller.clone());
    let (head, mut body) = next.run(Request::from_parts(head, body)).await.into_parts();
    // Count only complete responses against the budget. A streaming response counts each part when the part is
    // produced.
    if body.size_hint().exact().is_some() {
        let bytes = axum::body::to_bytes(body, usize::MAX).await.expect("it is in memory");
        body = Body::from(caller.counted(bytes));
    }
    Ok(Response::from_parts(head, body))
}

impl Caller {
    pub(crate) fn of(request: &Extensions) -> Self {
        request.get::<Self>().expect("the route has the middleware").clone()
    }

    async fn new(gateway: Arc<Gateway>, login: Login) -> Result<Self, Problem> {
        let who = &login.who;
        let is_limited = login.who.is_limited();
        let budget = match is_limited {
            true => gateway.budgets.get(who.account(), || Budget::new(USER_BYTES_MAX)),
            false => Arc::new(Budget::new(usize::MAX)),
        };
        let held = budget.try_hold(REQUEST_BYTES).ok_or_else(over_budget)?;
        let mut turn = None;
        if is_limited {
            let turns = gateway.turns.get(who.account(), || Semaphore::new(USER_TURNS_MAX));
            turn = turns.acquire_owned().await.ok();
            // Check the budget again, because earlier requests can have produced responses while this request waited.
            if budget.held() > USER_BYTES_MAX {
                return Err(over_budget());
            }
        }
        let client = gateway.client.on_behalf_of(who.clone());
        let held = Arc::new(Mutex::new(held));
        let turn = Arc::new(Mutex::new(turn));
        Ok(Self { client, gateway, login, budget, held, turn })
    }

    /// Counts the received part of the request body against the user's budget.
    pub(crate) fn hold_body(&self, bytes: usize) -> Result<(), Problem> {
        self.held.lock().grow_to(REQUEST_BYTES.max(bytes)).then_some(()).ok_or_else(over_budget)
    }

    /// Waits until no other large request of this user is running. Does not wait if the user is exempt from limits. A
    /// large request is a request that can return megabytes. The limit applies before the request runs, because a
    /// request that has changed keys can no longer be refused.
    pub(crate) async fn begin_large_request(
        &self,
    ) -> Result<Option<OwnedSemaphorePermit>, Problem> {
        if !self.login.who.is_limited() {
            return Ok(None);
        }
        let permits =
            self.gateway.large_requests.get(self.login.who.account(), || Semaphore::new(1));
        let permit = permits.acquire_owned().await.ok();
        self.check_budget().map(|()| permit)
    }

    /// Runs `work`, which converts about `bytes` bytes to or from JSON. A large conversion runs on a separate thread,
    /// because it would block the thread that serves all requests. Users take turns on the conversion threads.
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let turn = self.turn_to_convert(bytes).await;
        run_in_turn(turn, work).await
    }

    /// Like `convert`, but for the response to a read. Fails while the user has too many unread responses.
    pub(crate) async fn convert_read<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.check_budget()?;
        let waiting = self.budget.hold(bytes);
        let turn = self.turn_to_convert(bytes).await;
        drop(waiting);
        self.check_budget()?;
        Ok(run_in_turn(turn, work).await)
    }

    /// Waits for a turn on the conversion threads, or returns `None` if the work is small enough to run inline. Each
    /// user has only one place in the queue for those threads.
    async fn turn_to_convert(&self, bytes: usize) -> Option<[OwnedSemaphorePermit; 2]> {
        if bytes <= INLINE_BYTES_MAX {
            return None;
        }
        let own =
            self.gateway.conversions_of_user.get(self.login.who.account(), || Semaphore::new(1));
        let own = own.acquire_owned().await.ok()?;
        Some([own, self.gateway.conversions.clone().acquire_owned().await.ok()?])
    }

    /// Fails if the user's unread responses exceed its budget.
    fn check_budget(&self) -> Result<(), Problem> {
        let is_over = self.login.who.is_limited() && self.budget.held() > USER_BYTES_MAX;
        if is_over { Err(over_budget()) } else { Ok(()) }
    }

    /// Counts these bytes against the user until they are sent.
    pub(crate) fn counted(&self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(BudgetedBytes { _held: self.budget.hold(bytes.len()), bytes })
    }

    /// Releases this request's permit, so that the user's other requests can run during a long poll. Returns the router
    /// to use for the long poll.
    pub(crate) fn begin_waiting(&self) -> Router {
        self.turn.lock().take();
        self.gateway.waiter.on_behalf_of(self.login.who.clone())
    }

    /// Returns the time until the caller's token expires. The gateway must check only the expiry, because the store
    /// detects all other ways in which a login becomes invalid.
    pub(crate) fn login_time_left(&self) -> Duration {
        Duration::from_millis(self.login.until_ms.saturating_sub(now_ms()))
    }
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&request.extensions))
    }
}

async fn run_in_turn<T: Send + 'static>(
    turn: Option<[OwnedSemaphorePermit; 2]>,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let Some(turn) = turn else { return work() };
    // Move the permits to the thread, so that a client cannot release them early by disconnecting.
    let running = tokio::task::spawn_blocking(move || (work(), turn));
    running.await.expect("converting does not panic").0
}

fn over_budget() -> Problem {
    let why = "this user has too many open requests and watches on this machine, or reads the \
        responses too slowly; close some, and try again";
    Problem::new(Code::TooManyRequests, why)
}

struct BudgetedBytes {
    bytes: Bytes,
    _held: Held,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

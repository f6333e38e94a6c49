//! Logs a request in before its body is read, and lets its handler reserve room for the response.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{FromRequestParts, Request, State};
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use quorate_client::router::Router;
use quorate_client::{DEFAULT_TIMEOUT, Error};
use quorate_gateway::{Arrival, Caller, Ticket};
use quorate_protocol::access::Principal;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_transport::admission::audit;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::turns::Turn;
use tokio::time::timeout;

use crate::gateway::Gateway;
use crate::problem::{Code, Denied, Problem};

/// The maximum size of data that is converted to JSON inline. Larger data is converted on another thread: see
/// [`HttpCaller::convert`].
const INLINE_BYTES_MAX: usize = 4 << 10;

pub(crate) fn arrival_of(request: &Extensions) -> &Arrival {
    request.get::<Arc<Arrival>>().expect("each request has been charged")
}

/// The sender of a request that [`admit`] has accepted.
#[derive(Clone)]
pub(crate) struct HttpCaller {
    caller: Arc<Caller>,
    pub(crate) ticket: Arc<Ticket>,
    pub(crate) gateway: Arc<Gateway>,
}

impl Deref for HttpCaller {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

/// The middleware for all paths that need a login.
pub(crate) async fn admit(
    State(gateway): State<Arc<Gateway>>,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let ticket = arrival_of(&head.extensions).ticket.clone();
    let arrived = Instant::now();
    let login = HttpCaller::log_in(gateway, &head).await;
    let logging_in = arrived.elapsed();
    let (who, response) = match login {
        Ok(caller) => {
            let who = caller.who.clone();
            head.extensions.insert(caller);
            let (mut response, times) =
                quorate_client::router::timed(next.run(Request::from_parts(head, body))).await;
            if let Some(value) = times.and_then(|it| it.after(logging_in).header().try_into().ok())
            {
                response.headers_mut().insert("server-timing", value);
            }
            (who, response)
        }
        Err(problem) => (Principal::Unauthenticated, problem.into_response()),
    };
    if let Some(Denied(why)) = response.extensions().get() {
        audit::refusal(&ticket.visitor.origin, &who, format_args!("denied: {why}"));
    }
    response
}

impl HttpCaller {
    pub(crate) fn of(request: &Extensions) -> Self {
        request.get::<Self>().expect("the route has the middleware").clone()
    }

    async fn log_in(gateway: Arc<Gateway>, request: &Parts) -> Result<Self, Problem> {
        let arrival = arrival_of(&request.extensions);
        let caller = gateway.logins.log_in(arrival).await?;
        // With TLS, refuse writes from a client that has neither a certificate nor a login, as the cluster's other ports
        // do.
        if gateway.has_tls() && caller.who == Principal::Unknown && !request.method.is_safe() {
            let why = "this cluster uses TLS, so changes require a login; enable access control, and \
                       log in";
            return Err(Problem::new(Code::Forbidden, why));
        }
        let caller = Self { caller, ticket: arrival.ticket.clone(), gateway };
        let path = request.uri.path();
        if !request.method.is_safe() && path.starts_with("/v1/") && path != "/v1/token" {
            caller.check_majority()?;
        }
        Ok(caller)
    }

    /// Fails if a request that needs a majority would only time out, so that its client tries another machine.
    pub(crate) fn check_majority(&self) -> Result<(), Problem> {
        if self.gateway.config.node.with_standing(|it| it.is_cut_off) {
            let why =
                "this machine reaches no majority, and has changed nothing; try another machine";
            return Err(Problem::new(Code::Unavailable, why));
        }
        Ok(())
    }

    /// Returns the status of this machine's shard, or `None` if the cluster has no shards. The machine's own node knows it, so
    /// no other machine can delay the answer. The gateway's routers learn the map from it.
    pub(crate) async fn shard_status(&self) -> Result<Option<ShardStatus>, Error> {
        let node = &self.gateway.config.node;
        let (has_caught_up, shard) = node.with_standing(|it| (it.has_caught_up, it.shard));
        let status = match self.client.via(node.address()).ok().filter(|_| has_caught_up) {
            None => self.client.shard_status(DEFAULT_TIMEOUT).await?,
            Some(_) if shard.is_none() => None,
            Some(own) => own.shard_status(DEFAULT_TIMEOUT).await?,
        };
        if let Some(status) = &status {
            self.client.learn(status);
            self.gateway.waiter.learn(status);
        }
        Ok(status)
    }

    /// Waits until the caller's account has room for a response of up to this size. Keep the result until the handler
    /// returns.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<Held, Problem> {
        let reserving = self.account.reserve_response(bytes);
        timeout(DEFAULT_TIMEOUT, reserving).await.map_err(|_| Problem::over_budget())
    }

    /// Runs a read, and reserves room for its response. Keep that room until the handler returns.
    pub(crate) async fn read<T, E, Read: Future<Output = Result<T, E>>>(
        &self,
        bytes_max: usize,
        read: impl Fn() -> Read,
        bytes_of: impl Fn(&T) -> usize,
    ) -> Result<(T, Held), Problem>
    where
        Problem: From<E>,
    {
        self.account
            .read((bytes_max, DEFAULT_TIMEOUT), read, bytes_of)
            .await?
            .ok_or_else(Problem::over_budget)
    }

    /// Waits for a turn to query all machines.
    pub(crate) async fn turn_to_survey(&self) -> Turn {
        self.gateway.surveys.take(self.ticket.owner(&self.who)).await
    }

    /// Runs `work`, which converts about `bytes` bytes to or from JSON. A large conversion runs on a separate thread,
    /// because it would block the thread that serves all requests. Users take turns on the conversion threads.
    pub(crate) async fn convert<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if bytes <= INLINE_BYTES_MAX {
            return work();
        }
        self.gateway.conversions.run_blocking(self.ticket.owner(&self.who), work).await
    }

    /// Returns the router for the long polls of watches and locks.
    pub(crate) fn waiter(&self) -> Router {
        self.gateway.waiter.on_behalf_of(self.who.clone())
    }
}

impl<S: Sync> FromRequestParts<S> for HttpCaller {
    type Rejection = !;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(Self::of(&request.extensions))
    }
}

//! Logs a request in before its body is read, and lets its handler reserve room for the response.

use std::convert::Infallible;
use std::future::ready;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::Extensions;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use futures::stream::{StreamExt as _, once};
use http_body_util::BodyExt as _;
use quorate_client::DEFAULT_TIMEOUT;
use quorate_client::router::Router;
use quorate_gateway::{Arrival, Caller, Ticket};
use quorate_protocol::access::Principal;
use quorate_protocol::command::COMMAND_BYTES_MAX;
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
    let (login, body) = read_during(HttpCaller::log_in(gateway, &head), body, &ticket).await;
    let logging_in = arrived.elapsed();
    let login = login.and_then(|caller| Ok((caller, body.ok_or_else(Problem::over_budget)?)));
    let (who, response) = match login {
        Ok((caller, body)) => {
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

/// Reads a body for as long as `login` waits. HTTP/2 closes a connection with many unread frames, which would end the
/// client's other requests. Returns the whole body, or `None` if there was no room for it.
async fn read_during<T>(
    login: impl Future<Output = T>,
    mut body: Body,
    ticket: &Ticket,
) -> (T, Option<Body>) {
    let mut login = pin!(login);
    let mut bytes = BytesMut::new();
    let outcome = loop {
        tokio::select! {
            biased;
            outcome = &mut login => break outcome,
            frame = body.frame() => match frame {
                Some(Ok(frame)) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
                Some(Err(error)) => return (login.await, Some(Body::from_stream(once(ready(Err::<Bytes, _>(error)))))),
                None => return (login.await, Some(bytes.freeze().into())),
            },
        }
        if bytes.len() > COMMAND_BYTES_MAX {
            // This is enough for the handler to refuse the request as too large.
            drop(body);
            return (login.await, Some(bytes.freeze().into()));
        }
        if !ticket.hold_body(bytes.len()) {
            drop((body, bytes));
            return (login.await, None);
        }
    };
    if bytes.is_empty() {
        return (outcome, Some(body));
    }
    let whole = once(ready(Ok(bytes.freeze()))).chain(body.into_data_stream());
    (outcome, Some(Body::from_stream(whole)))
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
        Ok(Self { caller, ticket: arrival.ticket.clone(), gateway })
    }

    /// Waits until the caller's account has room for a response of up to this size. Keep the result until the handler
    /// returns.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<Held, Problem> {
        let reserving = self.account.reserve_response(bytes);
        timeout(DEFAULT_TIMEOUT, reserving).await.map_err(|_| Problem::over_budget())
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
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&request.extensions))
    }
}

//! Handles gRPC and JSON gateway calls over HTTP. Both carry the same messages to the same methods.

use std::future::ready;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryFutureExt as _, stream};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{Request, StatusCode};
use prost::Message;
use quorate_client::router::command::OPERATIONS_MAX;
use quorate_transport::admission::budget::{Budget, Held};
use quorate_transport::listen::port::Visitor;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::auth::{Auth, Credentials};
use crate::body::{CALL_BYTES, Frames, decode};
use crate::caller::Caller;
use crate::counts::Counts;
use crate::frame::Framed;
use crate::response::{Encoding, GRPC, HttpResponse, ResponseBody, counted, holding};
use crate::status::Status;
use crate::streams::{PIECES_QUEUED_MAX, Replies, Requests};
use crate::{Metrics, TIMEOUT, errors, operations};

/// The maximum size of a JSON response. Building one takes several times its size in memory.
const JSON_BYTES_MAX: usize = 128 << 20;

/// The maximum size of a request. etcd's default limit is lower.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The timeout for receiving the body of a unary request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of a request that needs no login.
const PUBLIC_BYTES_MAX: usize = 4 << 10;

/// The approximate memory used by one decoded operation, including all copies.
const OPERATION_BYTES: usize = 1 << 10;

pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = HttpResponse> + Send>>;

/// The future of a unary handler, which resolves to the length-prefixed response.
type Handled = Pin<Box<dyn Future<Output = Result<Framed, Status>> + Send>>;

/// A client's connection, and the state that all connections share.
pub(crate) struct Connection {
    pub(crate) auth: Arc<Auth>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) counts: Arc<Counts>,
    pub(crate) is_loopback: bool,
    pub(crate) visitor: Arc<Visitor>,
    /// The budgets for unauthenticated calls: a small one reserved for this connection, and one that all connections
    /// share.
    pub(crate) unauthenticated_calls: [Arc<Budget>; 2],
}

impl Connection {
    /// Reserves a slot for a call whose caller is not yet authenticated.
    pub(crate) fn unauthenticated_call(&self) -> Result<Held, Status> {
        self.unauthenticated_calls
            .iter()
            .find_map(|it| it.try_hold(1))
            .ok_or_else(errors::too_many_requests)
    }

    /// Counts a response as an unauthenticated call until the response has been sent. Use this for responses that count
    /// against no user's budget. If there are too many unauthenticated calls, returns a refusal without a body instead.
    pub(crate) fn for_unauthenticated(&self, mut response: HttpResponse) -> HttpResponse {
        let ResponseBody::One(Some(body), _) = response.body_mut() else { return response };
        match self.unauthenticated_call() {
            Ok(held) => *body = holding(body.clone(), held),
            Err(status) => {
                let is_grpc = response.headers().get(CONTENT_TYPE) == Some(&GRPC);
                response = Encoding::Protobuf.error_response(&status);
                if !is_grpc {
                    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                }
            }
        }
        response
    }
}

/// An incoming call whose body has not been read yet.
pub(crate) struct Call {
    connection: Arc<Connection>,
    credentials: Credentials,
    body: Incoming,
    encoding: Encoding,
    /// Whether the call must fail instead of waiting if this machine has no leader. The client can then try another
    /// machine.
    requires_leader: bool,
    /// Counts the operations in an encoded request.
    operations: fn(&[u8]) -> usize,
}

impl Call {
    pub(crate) fn new(
        connection: Arc<Connection>,
        request: Request<Incoming>,
        encoding: Encoding,
    ) -> Self {
        let (head, body) = request.into_parts();
        let token = head.headers.get("token").or(head.headers.get(AUTHORIZATION));
        let token = token.and_then(|token| token.to_str().ok()).filter(|token| !token.is_empty());
        let token = token
            .map(|token| token[..token.len().min(quorate_gateway::TOKEN_BYTES_MAX)].to_owned());
        let credentials = (connection.visitor.principal.clone(), token);
        let requires_leader = ["hasleader", "grpc-metadata-hasleader"]
            .iter()
            .any(|name| head.headers.get(*name).is_some_and(|value| value == "true"));
        Self { connection, credentials, body, encoding, requires_leader, operations: |_| 0 }
    }

    /// Marks the request as a transaction, so that its operations are counted.
    pub(crate) fn counting_operations(self) -> Self {
        Self { operations: operations::count, ..self }
    }

    /// Authenticates the caller, and only then returns a reader for the body.
    async fn admit(self) -> Result<(Arc<Caller>, Frames), Status> {
        let Connection { auth, visitor, .. } = &*self.connection;
        let machine = &auth.gateway.machine;
        if !machine.has_leader() {
            if self.requires_leader {
                return Err(errors::no_majority());
            }
            let _call = self.connection.unauthenticated_call()?;
            machine.check_caught_up(crate::TIMEOUT).await?;
        }
        let caller = match auth.known(&self.credentials).await {
            Some(caller) => caller,
            None => {
                let _call = self.connection.unauthenticated_call()?;
                Box::pin(auth.admit(&self.credentials)).await?
            }
        };
        visitor.acts_as(&caller.who);
        let held = caller.budget.try_hold(CALL_BYTES).ok_or_else(errors::too_many_requests)?;
        Ok((caller, Frames::new(self.body, self.encoding.json(), REQUEST_BYTES_MAX, Some(held))))
    }

    /// Handles a call with one request and one response.
    pub(crate) fn unary<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Caller>, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Into<Framed> + 'static,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        self.respond(Box::new(|caller, request| handle(request, |request| method(caller, request))))
    }

    /// Runs a unary handler. This function is not generic, so that it is compiled only once.
    fn respond(
        self,
        handler: Box<dyn FnOnce(Arc<Caller>, Bytes) -> Handled + Send>,
    ) -> ResponseFuture {
        let auth = self.connection.auth.clone();
        let credentials = self.credentials.clone();
        let encoding = self.encoding.clone();
        let operations = self.operations;
        let requires_leader = self.requires_leader;
        Box::pin(async move {
            let result = async {
                let (caller, mut frames) = self.admit().await?;
                let request = timeout(BODY_TIMEOUT, frames.next()).await;
                let request = request.map_err(|_| errors::timed_out())??.unwrap_or_default();
                let count = operations(&request);
                if count > OPERATIONS_MAX {
                    return Err(errors::too_many_operations());
                }
                frames.hold(request.len() + count * OPERATION_BYTES)?;
                let _held = frames.into_held();
                let response = tokio::select! {
                    biased;
                    response = handler(caller.clone(), request) => response?,
                    // Report a timeout rather than "no leader", because a write may have been applied.
                    () = async { Box::pin(caller.machine.leader_lost()).await }, if requires_leader => {
                        return Err(errors::timed_out());
                    }
                };
                match (response, &encoding) {
                    (Framed::Pieces { pieces, .. }, Encoding::Protobuf) => {
                        let count = move |piece: Result<_, _>| counted(piece?, &caller.budget);
                        Ok(encoding.many(pieces.map(count).boxed()))
                    }
                    (response, _) => {
                        let message = encoding.encode(whole(response, &caller).await?)?;
                        Ok(encoding.one(counted(message, &caller.budget)?))
                    }
                }
            };
            result.await.unwrap_or_else(|status| {
                auth.note_failure(&credentials, &status);
                encoding.error_response(&status)
            })
        })
    }

    /// Like [`unary`](Self::unary), but needs no login. The method gets the caller's address.
    pub(crate) fn public<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Auth>, IpAddr, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Into<Framed> + 'static,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let Self { connection, body, encoding, .. } = self;
        Box::pin(async move {
            let result = async {
                let _call = connection.unauthenticated_call()?;
                let mut frames = Frames::new(body, encoding.json(), PUBLIC_BYTES_MAX, None);
                let request =
                    timeout(TIMEOUT, frames.next()).await.map_err(|_| errors::timed_out())?;
                // Copy the request and drop the body, because the call may wait for a long time and must not keep a
                // large buffer alive.
                let request = Bytes::copy_from_slice(&request?.unwrap_or_default());
                drop(frames);
                let auth = connection.auth.clone();
                let from = connection.visitor.address.ip();
                let response = handle(request, |request| method(auth, from, request)).await?;
                encoding.encode(whole(response, &connection.auth.gateway).await?)
            };
            let response = match result.await {
                Ok(message) => encoding.one(message),
                Err(status) => encoding.error_response(&status),
            };
            if response.status().is_success() {
                connection.for_unauthenticated(response)
            } else {
                response
            }
        })
    }

    /// Handles a streaming call, with any number of requests and responses. The method is cancelled when the client
    /// disconnects.
    pub(crate) fn stream<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Caller>, Requests<Req>, Replies<Resp>) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<(), Status>> + Send,
    {
        let auth = self.connection.auth.clone();
        let credentials = self.credentials.clone();
        let encoding = self.encoding.clone();
        let requires_leader = self.requires_leader;
        Box::pin(async move {
            let (caller, frames) = match self.admit().await {
                Ok(admitted) => admitted,
                Err(status) => return encoding.error_response(&status),
            };
            let (sender, mut rest) = mpsc::channel(PIECES_QUEUED_MAX);
            let replies = Replies::new(sender.clone(), encoding.clone(), caller.budget.clone());
            tokio::spawn(async move {
                let machine = caller.machine.clone();
                let ended = tokio::select! {
                    biased;
                    ended = method(caller, Requests::new(frames), replies) => ended,
                    () = sender.closed() => return,
                    () = machine.leader_lost(), if requires_leader => Err(errors::no_majority()),
                };
                if let Err(status) = ended {
                    auth.note_failure(&credentials, &status);
                    // This fails only if the client has disconnected.
                    let _ = sender.send(Err(status)).await;
                }
            });
            // In JSON the HTTP status depends on the first response.
            let first = match encoding {
                Encoding::Protobuf => None,
                Encoding::Json(_) => rest.recv().await,
            };
            if let Some(Err(status)) = &first {
                return encoding.error_response(status);
            }
            let rest = stream::poll_fn(move |cx| rest.poll_recv(cx));
            encoding.many(stream::iter(first).chain(rest).boxed())
        })
    }
}

/// Decodes a request, calls a method, and encodes its response.
fn handle<Req: Message + Default, Resp: Into<Framed> + 'static, F>(
    request: Bytes,
    method: impl FnOnce(Req) -> F,
) -> Handled
where
    F: Future<Output = Result<Resp, Status>> + Send + 'static,
{
    // Avoid an async block here, which would reserve space for the method's future twice.
    match decode(request).map(method) {
        Err(status) => Box::pin(ready(Err(status))),
        Ok(response) => Box::pin(response.map_ok(Into::into)),
    }
}

/// Joins the pieces of a response. Joining uses a lot of memory, so only a few calls may do it at once.
async fn whole(response: Framed, caller: &Caller) -> Result<Bytes, Status> {
    let (bytes, mut pieces) = match response {
        Framed::Whole(message) => return Ok(message),
        Framed::Pieces { bytes, .. } if bytes > JSON_BYTES_MAX => {
            return Err(errors::range_too_large());
        }
        Framed::Pieces { bytes, pieces } => (bytes, pieces),
    };
    let _held = caller.budget.try_hold(bytes).ok_or_else(errors::too_many_requests)?;
    let _turn = caller.machine.long_lists.acquire().await;
    let mut message = BytesMut::with_capacity(bytes);
    while let Some(piece) = pieces.next().await {
        message.extend_from_slice(&piece?);
    }
    Ok(message.freeze())
}

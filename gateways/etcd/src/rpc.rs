//! Handles gRPC and JSON gateway calls over HTTP. Both carry the same messages to the same methods.

use std::future::ready;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use hyper::body::Incoming;
use hyper::{Request, Version};
use prost::Message;
use quorate_client::router::command::OPERATIONS_MAX;
use quorate_gateway::{Arrival, PAGE_BYTES, web};
use quorate_protocol::access::Principal;
use quorate_transport::admission::account::Account;
use quorate_transport::admission::audit;
use quorate_transport::admission::limits::limits;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::body::{Frames, decode};
use crate::caller::{EtcdCaller, OwnMachine};
use crate::frame::{Framed, Pieces};
use crate::response::{Encoding, ResponseBody};
use crate::status::Status;
use crate::streams::{PIECES_QUEUED_MAX, Replies, Requests};
use crate::{TIMEOUT, errors, operations};

/// The maximum size of a request. etcd's default limit is lower.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The timeout for receiving the body of a unary request.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum size of a request that needs no login.
const PUBLIC_BYTES_MAX: usize = 4 << 10;

/// The most memory for building one JSON response.
const JSON_BYTES_MAX: usize = 512 << 20;

/// Building a JSON response takes about this many times the size of its message.
const JSON_FACTOR: usize = 4;

/// The approximate memory used by one decoded operation, including all copies.
const OPERATION_BYTES: usize = 1 << 10;

pub(crate) type ResponseFuture = web::ResponseFuture<ResponseBody>;

/// The future of a unary handler, which resolves to the length-prefixed response.
type Handled = Pin<Box<dyn Future<Output = Result<Framed, Status>> + Send>>;

/// An incoming call whose body has not been read yet.
pub(crate) struct Call {
    machine: Arc<OwnMachine>,
    arrival: Arrival,
    /// The body, and whether it comes over HTTP/1.
    body: (Incoming, bool),
    encoding: Encoding,
    /// Whether the call must fail instead of waiting if this machine has no leader. The client can then try another
    /// machine.
    requires_leader: bool,
    /// Whether the call needs no login, and runs with the permissions of the machine.
    is_public: bool,
    /// Counts the operations in an encoded request.
    operations: fn(&[u8]) -> usize,
}

impl Call {
    pub(crate) fn new(
        machine: Arc<OwnMachine>,
        arrival: Arrival,
        request: Request<Incoming>,
        encoding: Encoding,
    ) -> Self {
        let (head, body) = request.into_parts();
        let requires_leader = ["hasleader", "grpc-metadata-hasleader"]
            .iter()
            .any(|name| head.headers.get(*name).is_some_and(|value| value == "true"));
        Self {
            machine,
            arrival,
            body: (body, head.version < Version::HTTP_2),
            encoding,
            requires_leader,
            is_public: false,
            operations: |_| 0,
        }
    }

    /// Marks the request as a transaction, so that its operations are counted.
    pub(crate) fn counting_operations(self) -> Self {
        Self { operations: operations::count, ..self }
    }

    pub(crate) fn without_login(self) -> Self {
        Self { is_public: true, ..self }
    }

    /// Authenticates the caller, and returns a reader for the body.
    async fn admit(self) -> Result<(Arc<EtcdCaller>, Frames), Status> {
        let Self { machine, arrival, body, encoding, .. } = self;
        if self.is_public {
            let frames =
                Frames::new(body, encoding.json(), PUBLIC_BYTES_MAX, arrival.ticket.clone());
            return Ok((
                EtcdCaller::new(machine.gateway.clone(), machine, Some(arrival.ticket)),
                frames,
            ));
        }
        let mut frames =
            Frames::new(body, encoding.json(), REQUEST_BYTES_MAX, arrival.ticket.clone());
        if !machine.has_leader() {
            if self.requires_leader {
                return Err(errors::no_majority());
            }
            frames.read_during(pin!(machine.check_caught_up(TIMEOUT))).await??;
        }
        let caller = frames
            .read_during(pin!(machine.logins.log_in(&arrival)))
            .await?
            .map_err(errors::of_login);
        let ticket = arrival.ticket;
        if let Err(Status { denial: Some(denial), .. }) = &caller {
            let why = format_args!("denied: {}", denial.brief());
            audit::refusal(&ticket.visitor.origin, &Principal::Unauthenticated, why);
        }
        Ok((EtcdCaller::new(caller?, machine, Some(ticket)), frames))
    }

    /// Handles a call with one request and one response.
    pub(crate) fn unary<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<EtcdCaller>, Req) -> F + Send + 'static,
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
        handler: Box<dyn FnOnce(Arc<EtcdCaller>, Bytes) -> Handled + Send>,
    ) -> ResponseFuture {
        let encoding = self.encoding.clone();
        let operations = self.operations;
        let requires_leader = self.requires_leader;
        Box::pin(async move {
            let (caller, mut frames) = match self.admit().await {
                Ok(admitted) => admitted,
                Err(status) => return encoding.error_response(&status),
            };
            let result = async {
                let request = timeout(BODY_TIMEOUT, frames.next()).await;
                let request = request.map_err(|_| errors::timed_out())??.unwrap_or_default();
                let count = operations(&request);
                if count > OPERATIONS_MAX {
                    return Err(errors::too_many_operations());
                }
                frames.hold(request.len() + count * OPERATION_BYTES)?;
                drop(frames);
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
                        Ok(encoding.many(in_turn(pieces, caller.account.clone())))
                    }
                    (response, _) => {
                        let response = whole(response, &caller).await?;
                        if encoding.json().is_some() {
                            caller.wait_to_convert(response.len()).await;
                        }
                        Ok(encoding.one(encoding.encode(response)?))
                    }
                }
            };
            result.await.unwrap_or_else(|status| {
                caller.audit(&status);
                encoding.error_response(&status)
            })
        })
    }

    /// Like [`unary`](Self::unary), but needs no login. The method runs with the permissions of the machine.
    pub(crate) fn public<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<EtcdCaller>, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Into<Framed> + 'static,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let encoding = self.encoding.clone();
        Box::pin(async move {
            let result = async {
                let (gateway, mut frames) = self.without_login().admit().await?;
                let request =
                    timeout(TIMEOUT, frames.next()).await.map_err(|_| errors::timed_out())?;
                // Copy the request and drop the body, because the call may wait for a long time and must not keep a
                // large buffer alive.
                let request = Bytes::copy_from_slice(&request?.unwrap_or_default());
                drop(frames);
                let response = handle(request, |request| method(gateway.clone(), request)).await?;
                encoding.encode(whole(response, &gateway).await?)
            };
            match result.await {
                Ok(message) => encoding.one(message),
                Err(status) => encoding.error_response(&status),
            }
        })
    }

    /// Handles a streaming call, with any number of requests and responses. The method is cancelled when the client
    /// disconnects.
    pub(crate) fn stream<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<EtcdCaller>, Requests<Req>, Replies<Resp>) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Message + 'static,
        F: Future<Output = Result<(), Status>> + Send,
    {
        let encoding = self.encoding.clone();
        let requires_leader = self.requires_leader;
        Box::pin(async move {
            let (caller, frames) = match self.admit().await {
                Ok(admitted) => admitted,
                Err(status) => return encoding.error_response(&status),
            };
            let (sender, mut rest) = mpsc::channel(PIECES_QUEUED_MAX);
            let replies = Replies::new(sender.clone(), encoding.clone(), caller.clone());
            tokio::spawn(async move {
                let (requests, reading) = Requests::new(frames);
                let ended = tokio::select! {
                    biased;
                    status = reading => Err(status),
                    ended = method(caller.clone(), requests, replies) => ended,
                    () = sender.closed() => return,
                    () = caller.machine.leader_lost(), if requires_leader => Err(errors::no_majority()),
                };
                if let Err(status) = ended {
                    caller.audit(&status);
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
            // The connection charges each piece from here on.
            encoding.many(stream::iter(first).chain(rest).map_ok(|(piece, _held)| piece).boxed())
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

/// Produces each piece of a response only when its account has room for it.
fn in_turn(pieces: Pieces, account: Arc<Account>) -> Pieces {
    Box::pin(stream::unfold((pieces, account), async |(mut pieces, account)| {
        let _room = account.reserve_response(PAGE_BYTES).await;
        Some((pieces.next().await?, (pieces, account)))
    }))
}

/// Joins the pieces of a response, for JSON.
async fn whole(response: Framed, caller: &EtcdCaller) -> Result<Bytes, Status> {
    let (bytes, mut pieces) = match response {
        Framed::Whole(message) => return Ok(message),
        Framed::Pieces { bytes, .. }
            if JSON_FACTOR * bytes > limits().client_bytes.min(JSON_BYTES_MAX) =>
        {
            return Err(errors::range_too_large());
        }
        Framed::Pieces { bytes, pieces } => (bytes, pieces),
    };
    let _room = caller.reserve_response(JSON_FACTOR * bytes).await?;
    let mut message = BytesMut::with_capacity(bytes);
    while let Some(piece) = pieces.next().await {
        message.extend_from_slice(&piece?);
    }
    Ok(message.freeze())
}

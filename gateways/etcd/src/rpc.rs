//! Calls over HTTP: gRPC, and the JSON gateway.
//!
//! Both carry the same messages to the same methods. In gRPC each message is preceded by its length, and the trailers
//! have a status. In JSON the status is that of HTTP.

use std::convert::Infallible;
use std::future::ready;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response};
use prost::Message;
use prost_reflect::MethodDescriptor;
use quorate_client::command::OPERATIONS_MAX;
use quorate_transport::budget::{Budget, Held};
use quorate_transport::port::Visitor;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::time::timeout;

use crate::auth::{Auth, Credentials};
use crate::body::{CALL_BYTES, Frames};
use crate::caller::Caller;
use crate::frame::{PREFIX_BYTES, frame};
use crate::status::{Code, Status, bad_request};
use crate::{Metrics, TIMEOUT, errors, gateway, operations};

/// The longest request. etcd takes less by default.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// How long the body of a single request may take to arrive.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// The longest request that needs no login.
const PUBLIC_BYTES_MAX: usize = 4 << 10;

/// Longer tokens are cut. Ours are shorter.
const TOKEN_BYTES_MAX: usize = 128;

/// About how much memory a decoded operation takes, in all its copies.
const OPERATION_BYTES: usize = 1 << 10;

/// The most queued responses of a stream. Then the method waits for the client.
const RESPONSES_QUEUED_MAX: usize = 16;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

pub(crate) type HttpResponse = Response<ResponseBody>;

pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = HttpResponse> + Send>>;

/// Turns an encoded request into a length-prefixed response.
type Handled = Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>>;

/// A client's connection, and what all of them share.
pub(crate) struct Connection {
    pub(crate) auth: Arc<Auth>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) is_loopback: bool,
    pub(crate) visitor: Arc<Visitor>,
    /// For calls whose caller is not known: the few that this connection may always have, and those that all share.
    pub(crate) stranger_calls: [Arc<Budget>; 2],
}

impl Connection {
    /// Counts a call for as long as its caller is not known.
    pub(crate) fn stranger_call(&self) -> Result<Held, Status> {
        self.stranger_calls
            .iter()
            .find_map(|it| it.try_hold(1))
            .ok_or_else(errors::too_many_requests)
    }

    /// Counts a response that no user pays for as such a call, until it has left this process. If there are too many,
    /// the response is a refusal without a body.
    pub(crate) fn for_stranger(&self, mut response: HttpResponse) -> HttpResponse {
        let ResponseBody::One(Some(body), _) = response.body_mut() else { return response };
        match self.stranger_call() {
            Ok(held) => *body = Bytes::from_owner(Counted { response: body.clone(), _held: held }),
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

/// A response that holds a part of a budget.
struct Counted {
    response: Bytes,
    _held: Held,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.response
    }
}

/// A call that has arrived. Nothing of its body was read.
pub(crate) struct Call {
    connection: Arc<Connection>,
    credentials: Credentials,
    body: Incoming,
    encoding: Encoding,
    /// How many operations a request has.
    operations: fn(&[u8]) -> usize,
}

/// How messages are encoded.
#[derive(Clone, Debug)]
pub(crate) enum Encoding {
    Protobuf,
    /// The descriptor has the types of the messages.
    Json(MethodDescriptor),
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
        let token = token.map(|token| token[..token.len().min(TOKEN_BYTES_MAX)].to_owned());
        let credentials = (connection.visitor.principal.clone(), token);
        Self { connection, credentials, body, encoding, operations: |_| 0 }
    }

    /// The request is a transaction.
    pub(crate) fn counting_operations(self) -> Self {
        Self { operations: operations::count, ..self }
    }

    /// Finds out who calls, and only then gives out the body.
    async fn admit(self) -> Result<(Arc<Caller>, Frames), Status> {
        let Connection { auth, visitor, .. } = &*self.connection;
        let caller = match auth.known(&self.credentials).await {
            Some(caller) => caller,
            None => {
                let _call = self.connection.stranger_call()?;
                Box::pin(auth.admit(&self.credentials)).await?
            }
        };
        visitor.acts_as(&caller.who);
        let held = caller.budget.try_hold(CALL_BYTES).ok_or_else(errors::too_many_requests)?;
        Ok((caller, Frames::new(self.body, self.encoding.json(), REQUEST_BYTES_MAX, Some(held))))
    }

    /// One request, one response.
    pub(crate) fn unary<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Caller>, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Message,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        self.respond(Box::new(|caller, request| handle(request, |request| method(caller, request))))
    }

    /// Not generic, so that it is compiled only once.
    fn respond(
        self,
        handler: Box<dyn FnOnce(Arc<Caller>, Bytes) -> Handled + Send>,
    ) -> ResponseFuture {
        let (auth, credentials) = (self.connection.auth.clone(), self.credentials.clone());
        let (encoding, operations) = (self.encoding.clone(), self.operations);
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
                let response = encoding.encode(handler(caller.clone(), request).await?)?;
                counted(response, &caller.budget)
            };
            encoding
                .respond(result.await.inspect_err(|status| auth.note_failure(&credentials, status)))
        })
    }

    /// Like [`unary`](Self::unary), but needs no login. The method gets the caller's address.
    pub(crate) fn public<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Auth>, IpAddr, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Message,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let Self { connection, body, encoding, .. } = self;
        Box::pin(async move {
            let result = async {
                let _call = connection.stranger_call()?;
                let mut frames = Frames::new(body, encoding.json(), PUBLIC_BYTES_MAX, None);
                let request =
                    timeout(TIMEOUT, frames.next()).await.map_err(|_| errors::timed_out())?;
                // A copy, and no more of the body: the call may wait for long, and must not keep a large buffer.
                let request = Bytes::copy_from_slice(&request?.unwrap_or_default());
                drop(frames);
                let (auth, from) = (connection.auth.clone(), connection.visitor.address.ip());
                encoding.encode(handle(request, |request| method(auth, from, request)).await?)
            };
            let response = encoding.respond(result.await);
            if response.status().is_success() {
                connection.for_stranger(response)
            } else {
                response
            }
        })
    }

    /// Any number of requests and responses. The method is cancelled when the client disconnects.
    pub(crate) fn stream<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Caller>, Requests<Req>, Replies<Resp>) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: 'static,
        Resp: 'static,
        F: Future<Output = Result<(), Status>> + Send,
    {
        let (auth, credentials) = (self.connection.auth.clone(), self.credentials.clone());
        let encoding = self.encoding.clone();
        Box::pin(async move {
            let (caller, frames) = match self.admit().await {
                Ok(admitted) => admitted,
                Err(status) => return encoding.error_response(&status),
            };
            let (sender, mut rest) = mpsc::channel(RESPONSES_QUEUED_MAX);
            let (budget, overflow) = (caller.budget.clone(), Arc::new(Notify::new()));
            let replies = Replies {
                sender: sender.clone(),
                encoding: encoding.clone(),
                budget,
                overflow: overflow.clone(),
                of: PhantomData,
            };
            tokio::spawn(async move {
                let ended = tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    () = overflow.notified() => Err(errors::unread()),
                    ended = method(caller, Requests { frames, of: PhantomData }, replies) => ended,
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
            match first.transpose() {
                Err(status) => encoding.error_response(&status),
                Ok(first) => encoding.response(ResponseBody::Many {
                    first,
                    rest: Some(rest),
                    encoding: encoding.clone(),
                }),
            }
        })
    }
}

/// Decodes a request, calls a method, and encodes its response.
fn handle<Req: Message + Default, Resp: Message, F>(
    request: Bytes,
    method: impl FnOnce(Req) -> F,
) -> Handled
where
    F: Future<Output = Result<Resp, Status>> + Send + 'static,
{
    match decode(request).map(method) {
        Err(status) => Box::pin(ready(Err(status))),
        Ok(response) => Box::pin(async { Ok(frame(&response.await?)) }),
    }
}

/// Makes a response count for its user until it has left this process. A short one is never refused.
fn counted(response: Bytes, budget: &Arc<Budget>) -> Result<Bytes, Status> {
    let held = match response.len() {
        bytes if bytes <= CALL_BYTES => budget.hold(bytes + CALL_BYTES / 4),
        bytes => budget.try_hold(bytes).ok_or_else(errors::unread)?,
    };
    Ok(Bytes::from_owner(Counted { response, _held: held }))
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|why| bad_request(&why))
}

impl Encoding {
    fn json(&self) -> Option<MethodDescriptor> {
        if let Self::Json(method) = self { Some(method.clone()) } else { None }
    }

    /// Encodes a single response.
    fn encode(&self, frame: Bytes) -> Result<Bytes, Status> {
        match self {
            Self::Protobuf => Ok(frame),
            Self::Json(method) => gateway::encode(method, &frame[PREFIX_BYTES..]),
        }
    }

    /// The trailers of a successful call.
    fn trailers(&self) -> Option<HeaderMap> {
        matches!(self, Self::Protobuf).then(|| {
            let mut trailers = HeaderMap::with_capacity(2);
            trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
            trailers
        })
    }

    /// Encodes a response of a stream.
    fn stream_message(&self, frame: Bytes) -> Bytes {
        match (self, self.encode(frame)) {
            (Self::Protobuf, Ok(bytes)) => bytes,
            (_, Ok(json)) => [b"{\"result\":", &json[..], b"}\n"].concat().into(),
            (_, Err(status)) => gateway::error_line(&status),
        }
    }

    /// The response to a call with one request.
    fn respond(&self, result: Result<Bytes, Status>) -> HttpResponse {
        match result {
            Ok(bytes) => self.response(ResponseBody::One(Some(bytes), self.trailers())),
            Err(status) => self.error_response(&status),
        }
    }

    /// Ends a stream.
    fn stream_end(&self, failed: Option<&Status>) -> Option<Frame<Bytes>> {
        if let (Self::Json(_), Some(status)) = (self, failed) {
            return Some(Frame::data(gateway::error_line(status)));
        }
        let mut trailers = self.trailers()?;
        if let Some(status) = failed {
            add_status(status, &mut trailers);
        }
        Some(Frame::trailers(trailers))
    }

    fn response(&self, body: ResponseBody) -> HttpResponse {
        let mut response = Response::new(body);
        let kind = match self {
            Self::Protobuf => GRPC,
            Self::Json(_) => gateway::JSON,
        };
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }

    pub(crate) fn error_response(&self, status: &Status) -> HttpResponse {
        match self {
            Self::Protobuf => {
                let mut response = self.response(ResponseBody::One(None, None));
                add_status(status, response.headers_mut());
                response
            }
            Self::Json(_) => json_error_response(status),
        }
    }
}

pub(crate) fn json_error_response(status: &Status) -> HttpResponse {
    let Status { code, message } = status;
    let body = json!({ "error": message, "message": message, "code": *code as u16 });
    json_response(gateway::http_code(*code), &body)
}

pub(crate) fn text_response(text: String) -> HttpResponse {
    let mut response = Response::new(ResponseBody::One(Some(text.into()), None));
    let kind = HeaderValue::from_static("text/plain; version=0.0.4");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

pub(crate) fn json_response(code: StatusCode, body: &Value) -> HttpResponse {
    let mut response = Response::new(ResponseBody::One(Some(body.to_string().into()), None));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, gateway::JSON);
    response
}

/// Adds an error to the headers or trailers of a response.
fn add_status(status: &Status, headers: &mut HeaderMap) {
    headers.insert(GRPC_STATUS, HeaderValue::from(status.code as u16));
    let mut text = String::with_capacity(status.message.len());
    for byte in status.message.bytes() {
        match byte {
            b' '..=b'~' if byte != b'%' => text.push(char::from(byte)),
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    headers.insert(GRPC_MESSAGE, HeaderValue::try_from(text).expect("it is all in ASCII"));
}

/// The requests of a stream.
pub(crate) struct Requests<Req> {
    frames: Frames,
    of: PhantomData<fn() -> Req>,
}

impl<Req: Message + Default> Requests<Req> {
    /// The next request; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Req>, Status> {
        self.frames.next().await?.map(decode).transpose()
    }
}

/// Sends the responses of a stream.
pub(crate) struct Replies<Resp> {
    sender: mpsc::Sender<Result<Bytes, Status>>,
    encoding: Encoding,
    budget: Arc<Budget>,
    /// Ends the stream, because the budget is used up.
    overflow: Arc<Notify>,
    of: PhantomData<fn(Resp)>,
}

impl<Resp> Clone for Replies<Resp> {
    fn clone(&self) -> Self {
        Self {
            sender: self.sender.clone(),
            encoding: self.encoding.clone(),
            budget: self.budget.clone(),
            overflow: self.overflow.clone(),
            of: PhantomData,
        }
    }
}

/// The client has disconnected.
#[derive(Debug)]
pub(crate) struct ClientGone;

impl From<ClientGone> for Status {
    fn from(ClientGone: ClientGone) -> Self {
        Self::new(Code::Unavailable, "the client is gone")
    }
}

impl<Resp: Message> Replies<Resp> {
    /// Queues a response. Waits while the queue is full.
    pub(crate) async fn send(&self, response: &Resp) -> Result<(), ClientGone> {
        let Ok(message) = counted(self.encoding.stream_message(frame(response)), &self.budget)
        else {
            self.overflow.notify_one();
            // Nothing may follow the gap. The end of the stream cancels this.
            return std::future::pending().await;
        };
        self.sender.send(Ok(message)).await.map_err(|_| ClientGone)
    }

    /// Waits until the client disconnects.
    pub(crate) async fn closed(&self) {
        self.sender.closed().await;
    }
}

/// The body of a response.
pub(crate) enum ResponseBody {
    /// A message and its trailers, until they are sent.
    One(Option<Bytes>, Option<HeaderMap>),
    Many {
        /// The first message, if it has arrived already.
        first: Option<Bytes>,
        /// The further messages; `None` after the last one.
        rest: Option<mpsc::Receiver<Result<Bytes, Status>>>,
        encoding: Encoding,
    },
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = match self.get_mut() {
            Self::One(bytes, trailers) => {
                bytes.take().map(Frame::data).or_else(|| trailers.take().map(Frame::trailers))
            }
            Self::Many { first, rest, encoding } => {
                let next = match (first.take(), &mut *rest) {
                    (Some(first), _) => Some(Ok(first)),
                    (None, Some(rest)) => std::task::ready!(rest.poll_recv(cx)),
                    (None, None) => return Poll::Ready(None),
                };
                match next {
                    Some(Ok(bytes)) => Some(Frame::data(bytes)),
                    last => {
                        *rest = None;
                        encoding.stream_end(last.and_then(Result::err).as_ref())
                    }
                }
            }
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::One(None, None))
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::One(Some(bytes), None) => SizeHint::with_exact(bytes.len() as u64),
            _ => SizeHint::new(),
        }
    }
}

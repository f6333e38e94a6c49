//! Calls over HTTP: gRPC, and the JSON gateway.
//!
//! Both carry the same messages to the same methods. In gRPC each message is preceded by its length, and the trailers
//! have a status. In JSON the status is that of HTTP.

use std::convert::Infallible;
use std::future::ready;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Limited};
use hyper::StatusCode;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Request, Response};
use prost::Message;
use prost_reflect::MethodDescriptor;
use quorate_protocol::access::Principal;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::auth::Caller;
use crate::frame::{PREFIX_BYTES, frame};
use crate::status::{Code, Status, bad_request};
use crate::{Backend, errors, gateway};

/// The longest request. etcd takes less by default.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The most queued responses of a stream. Then the method waits for the client.
const RESPONSES_QUEUED_MAX: usize = 16;

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

pub(crate) type HttpResponse = Response<ResponseBody>;

pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = HttpResponse> + Send>>;

/// Turns an encoded request into a length-prefixed response.
type Handler =
    Box<dyn FnOnce(Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, Status>> + Send>> + Send>;

/// A call that has arrived.
pub(crate) struct Call {
    backend: Arc<Backend>,
    peer: Principal,
    token: Option<String>,
    frames: Frames,
    encoding: Encoding,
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
        backend: Arc<Backend>,
        peer: Principal,
        request: Request<Incoming>,
        encoding: Encoding,
    ) -> Self {
        let (head, body) = request.into_parts();
        let token = head.headers.get("token").or(head.headers.get(AUTHORIZATION));
        let token = token.and_then(|token| token.to_str().ok()).map(str::to_owned);
        let json = match &encoding {
            Encoding::Protobuf => None,
            Encoding::Json(method) => Some(method.clone()),
        };
        let frames = Frames { body, json, bytes: BytesMut::new() };
        Self { backend, peer, token, frames, encoding }
    }

    fn caller(&self) -> Result<Caller, Status> {
        self.backend.auth.caller(&self.peer, self.token.as_deref())
    }

    /// One request, one response.
    pub(crate) fn unary<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Backend>, Caller, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default + 'static,
        Resp: Message,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let caller = self.caller();
        self.public(|backend, request| async move { method(backend, caller?, request).await })
    }

    /// Like [`unary`](Self::unary), but needs no login.
    pub(crate) fn public<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Backend>, Req) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: Message + Default,
        Resp: Message,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        let backend = self.backend.clone();
        self.respond(Box::new(|request| match decode(request) {
            Err(status) => Box::pin(ready(Err(status))),
            Ok(request) => {
                let response = method(backend, request);
                Box::pin(async { Ok(frame(&response.await?)) })
            }
        }))
    }

    /// Not generic, so that it is compiled only once.
    fn respond(self, handler: Handler) -> ResponseFuture {
        let Self { mut frames, encoding, .. } = self;
        Box::pin(async move {
            let result = async {
                let request = frames.next().await?.unwrap_or_default();
                let response = handler(request).await?;
                encoding.encode(response)
            };
            match result.await {
                Ok(bytes) => encoding.response(ResponseBody::One(Some(bytes), encoding.trailers())),
                Err(status) => encoding.error_response(&status),
            }
        })
    }

    /// Any number of requests and responses. The method is cancelled when the client disconnects.
    pub(crate) fn stream<Req, Resp, F>(
        self,
        method: impl FnOnce(Arc<Backend>, Caller, Requests<Req>, Replies<Resp>) -> F + Send + 'static,
    ) -> ResponseFuture
    where
        Req: 'static,
        Resp: 'static,
        F: Future<Output = Result<(), Status>> + Send,
    {
        let caller = self.caller();
        let Self { backend, frames, encoding, .. } = self;
        Box::pin(async move {
            let caller = match caller {
                Ok(caller) => caller,
                Err(status) => return encoding.error_response(&status),
            };
            let (sender, mut rest) = mpsc::channel(RESPONSES_QUEUED_MAX);
            tokio::spawn(async move {
                let requests = Requests { frames, of: PhantomData };
                let replies = Replies { sender: sender.clone(), of: PhantomData };
                let ended = tokio::select! {
                    () = sender.closed() => return,
                    ended = method(backend, caller, requests, replies) => ended,
                };
                if let Err(status) = ended {
                    // This fails only if the client has disconnected.
                    let _ = sender.send(Err(status)).await;
                }
            });
            // In JSON the HTTP status depends on the first response.
            let first = match encoding {
                Encoding::Protobuf => None,
                Encoding::Json(_) => rest.recv().await,
            };
            match first {
                Some(Err(status)) => encoding.error_response(&status),
                first => {
                    let body = ResponseBody::Many {
                        first: first.and_then(Result::ok),
                        rest: Some(rest),
                        encoding: encoding.clone(),
                    };
                    encoding.response(body)
                }
            }
        })
    }
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|why| bad_request(&why))
}

impl Encoding {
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
    fn stream_message(&self, frame: Bytes) -> Frame<Bytes> {
        Frame::data(match (self, self.encode(frame)) {
            (Self::Protobuf, Ok(bytes)) => bytes,
            (_, Ok(json)) => [b"{\"result\":", &json[..], b"}\n"].concat().into(),
            (_, Err(status)) => gateway::error_line(&status),
        })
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

/// Reads the messages in the body of a request.
struct Frames {
    body: Incoming,
    /// Set if the body is JSON that was not read yet.
    json: Option<MethodDescriptor>,
    /// What has arrived of the next messages.
    bytes: BytesMut,
}

impl Frames {
    /// The next message; `None` at the end.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if let Some(method) = self.json.take() {
            let body = Limited::new(&mut self.body, REQUEST_BYTES_MAX).collect().await;
            let body = body.map_err(|_| errors::too_large())?.to_bytes();
            self.bytes = gateway::decode(&method, &body)?;
        }
        loop {
            if let Some((prefix, rest)) = self.bytes.split_first_chunk::<PREFIX_BYTES>() {
                let [compressed, length @ ..] = *prefix;
                let length = u32::from_be_bytes(length) as usize;
                if compressed != 0 {
                    let why = "compressed requests are not supported";
                    return Err(Status::new(Code::Unimplemented, why));
                }
                if length > REQUEST_BYTES_MAX {
                    return Err(errors::too_large());
                }
                if rest.len() >= length {
                    self.bytes.advance(PREFIX_BYTES);
                    return Ok(Some(self.bytes.split_to(length).freeze()));
                }
            }
            let Some(frame) = self.body.frame().await else { return Ok(None) };
            let frame = frame.map_err(|why| Status::new(Code::Unknown, why.to_string()))?;
            if let Ok(data) = frame.into_data() {
                if self.bytes.is_empty() {
                    // Avoids a copy: most requests arrive in one piece.
                    self.bytes = data.into();
                } else {
                    self.bytes.extend_from_slice(&data);
                }
            }
        }
    }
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
    of: PhantomData<fn(Resp)>,
}

impl<Resp> Clone for Replies<Resp> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), of: PhantomData }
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
        self.sender.send(Ok(frame(response))).await.map_err(|_| ClientGone)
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
                    Some(Ok(bytes)) => Some(encoding.stream_message(bytes)),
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

//! HTTP responses. In gRPC, each message is prefixed with its length, and the trailers carry the status. In JSON, the
//! HTTP status code carries the status.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};

use crate::frame::{self, PREFIX_BYTES};
use crate::gateway;
use crate::status::Status;

pub(crate) const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
pub(crate) const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

pub(crate) type HttpResponse = Response<ResponseBody>;

/// The wire encoding of messages.
#[derive(Clone, Debug)]
pub(crate) enum Encoding {
    Protobuf,
    /// JSON, with the descriptor that defines the method's message types.
    Json(MethodDescriptor),
}

impl Encoding {
    pub(crate) fn json(&self) -> Option<MethodDescriptor> {
        if let Self::Json(method) = self { Some(method.clone()) } else { None }
    }

    /// Encodes a single response.
    pub(crate) fn encode(&self, frame: Bytes) -> Result<Bytes, Status> {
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

    /// Encodes a batch of gRPC frames for a streaming response. In JSON, each frame becomes one line.
    pub(crate) fn stream_messages(&self, frames: Bytes) -> Bytes {
        if matches!(self, Self::Protobuf) {
            return frames;
        }
        let line = |frame| match self.encode(frame) {
            Ok(json) => [b"{\"result\":", &json[..], b"}\n"].concat(),
            Err(status) => gateway::error_line(&status).into(),
        };
        frame::split(frames).flat_map(line).collect()
    }

    /// Returns a response that consists of one message.
    pub(crate) fn one(&self, message: Bytes) -> HttpResponse {
        self.response(ResponseBody::One(Some(message), self.trailers()))
    }

    /// Returns a streaming response, whose pieces are sent as they are produced. An error ends the stream.
    pub(crate) fn many(&self, pieces: BoxStream<'static, Result<Bytes, Status>>) -> HttpResponse {
        self.response(ResponseBody::Many(Some(pieces), self.clone()))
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
    let Status { code, message, .. } = status;
    let body = json!({ "error": message, "message": message, "code": *code as u16 });
    json_response(gateway::http_code(*code), &body)
}

pub(crate) fn text_response(code: StatusCode, text: String) -> HttpResponse {
    let mut response = Response::new(ResponseBody::One(Some(text.into()), None));
    *response.status_mut() = code;
    let kind = HeaderValue::from_static(quorate_metrics::CONTENT_TYPE);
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

/// The body of a response.
pub(crate) enum ResponseBody {
    /// A single message and its trailers. Each becomes `None` once it is sent.
    One(Option<Bytes>, Option<HeaderMap>),
    /// The remaining pieces of a stream, or `None` after its end.
    Many(Option<BoxStream<'static, Result<Bytes, Status>>>, Encoding),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let frame = match self.get_mut() {
            Self::One(bytes, trailers) => {
                bytes.take().map(Frame::data).or_else(|| trailers.take().map(Frame::trailers))
            }
            Self::Many(rest, encoding) => {
                let Some(pieces) = rest else { return Poll::Ready(None) };
                match std::task::ready!(pieces.poll_next_unpin(cx)) {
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

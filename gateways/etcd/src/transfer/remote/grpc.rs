//! A gRPC client for unary calls on a single connection.

use std::error::Error;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::header::{CONTENT_TYPE, HeaderMap, TE};
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::endpoint::Endpoint;
use super::error::EtcdError;

/// The length of the prefix before each message, which holds a compression flag and the message length.
const PREFIX_BYTES: usize = 5;

/// The maximum size of a response. A larger response is abandoned.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The maximum length of an error message. Longer messages are truncated.
const MESSAGE_CHARS_MAX: usize = 500;

pub(super) struct Channel {
    sender: SendRequest<Full<Bytes>>,
    pub(super) url: String,
    /// The maximum time to wait for data from the server.
    timeout: Duration,
}

impl Channel {
    pub(super) async fn open(endpoint: &Endpoint, timeout: Duration) -> Result<Self, EtcdError> {
        let (host, port) = endpoint.address();
        let socket = within(timeout, TcpStream::connect((host, port))).await?;
        let socket = socket.and_then(|socket| socket.set_nodelay(true).map(|()| socket));
        let socket = socket.map_err(|why| EtcdError::Unreachable(why.to_string()))?;
        let sender = match &endpoint.tls {
            None => within(timeout, handshake(socket)).await??,
            Some(tls) => {
                let name = ServerName::try_from(host.to_owned());
                let name = name.map_err(|why| EtcdError::Tls(why.to_string()))?;
                let socket = within(timeout, tls.connect(name, socket)).await?;
                let socket = socket.map_err(|why| EtcdError::Tls(why.to_string()))?;
                within(timeout, handshake(socket)).await??
            }
        };
        Ok(Self { sender, url: endpoint.to_string(), timeout })
    }

    /// Calls a method. `token` is empty if the client has not logged in.
    pub(super) async fn call<Response: Message + Default>(
        &self,
        method: &str,
        token: &str,
        message: &impl Message,
    ) -> Result<Response, EtcdError> {
        let mut request = Request::post(format!("{}{method}", self.url))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers");
        if !token.is_empty() {
            request = request.header("token", token);
        }
        let request = request.body(Full::new(framed(message))).map_err(|why| not_etcd(&why))?;
        let response = within(self.timeout, self.sender.clone().send_request(request)).await?;
        let (head, mut body) = response.map_err(|why| not_etcd(&why))?.into_parts();
        if head.status != StatusCode::OK {
            return Err(EtcdError::NotEtcd(format!("HTTP status {}", head.status)));
        }
        // An error response without a body carries its status in the headers instead of the trailers.
        let mut trailers = head.headers;
        let mut bytes = BytesMut::new();
        while let Some(frame) = within(self.timeout, body.frame()).await? {
            match frame.map_err(|why| not_etcd(&why))?.into_data() {
                Ok(data) => bytes.put(data),
                Err(frame) => trailers = frame.into_trailers().unwrap_or_default(),
            }
            if bytes.len() > RESPONSE_BYTES_MAX {
                return Err(EtcdError::TooLarge);
            }
        }
        check_status(&trailers)?;
        let length = u32::try_from(bytes.len().wrapping_sub(PREFIX_BYTES));
        if !length.is_ok_and(|length| bytes[1..PREFIX_BYTES] == length.to_be_bytes()) {
            return Err(EtcdError::NotEtcd("the response is not one complete message".to_owned()));
        }
        Response::decode(bytes.freeze().slice(PREFIX_BYTES..)).map_err(|why| not_etcd(&why))
    }
}

async fn handshake(
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<SendRequest<Full<Bytes>>, EtcdError> {
    let opened = Builder::new(TokioExecutor::new()).handshake(TokioIo::new(socket)).await;
    let (sender, connection) = opened.map_err(|why| not_etcd(&why))?;
    // The connection task ends when the sender is dropped. Its errors are reported through the calls.
    tokio::spawn(connection);
    Ok(sender)
}

fn framed(message: &impl Message) -> Bytes {
    let length = u32::try_from(message.encoded_len()).expect("requests are far shorter");
    [&[0][..], &length.to_be_bytes(), &message.encode_to_vec()].concat().into()
}

fn check_status(trailers: &HeaderMap) -> Result<(), EtcdError> {
    // `to_str` refuses control characters, so the text is safe to print.
    let text = |name| trailers.get(name).and_then(|value| value.to_str().ok());
    let message = format!("{:.MESSAGE_CHARS_MAX$}", text("grpc-message").unwrap_or_default());
    Err(match text("grpc-status") {
        Some("0") => return Ok(()),
        None => EtcdError::NotEtcd("the response is not gRPC".to_owned()),
        // Resource exhausted.
        Some("8") if message.contains("larger than max") => EtcdError::TooLarge,
        Some("3") if message.contains("request is too large") => EtcdError::TooLarge,
        // Unimplemented.
        Some("12") => EtcdError::NotEtcd(message),
        // Deadline exceeded, unavailable.
        Some("4" | "14") => EtcdError::Unavailable(message),
        Some(_) => EtcdError::Refused(message),
    })
}

async fn within<T>(timeout: Duration, work: impl Future<Output = T>) -> Result<T, EtcdError> {
    let late = |_| EtcdError::Unreachable(format!("no response within {timeout:?}"));
    tokio::time::timeout(timeout, work).await.map_err(late)
}

/// Converts an error, keeping only the innermost cause, because hyper's outer errors are uninformative.
fn not_etcd(error: &(dyn Error + 'static)) -> EtcdError {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    EtcdError::NotEtcd(causes.last().unwrap_or(error).to_string())
}

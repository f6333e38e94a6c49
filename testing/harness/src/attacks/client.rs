//! An HTTP client that can misbehave, and the requests of the HTTP and etcd ports.

use std::any::Any;
use std::error::Error;
use std::net::Ipv4Addr;
use std::pin::Pin;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use h2::RecvStream;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_transport::tls::MACHINE_NAME;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

pub type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The source addresses of well-behaved clients, and of attackers.
pub const FRIEND: Ipv4Addr = Ipv4Addr::LOCALHOST;
pub const FOE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// The window of each stream of a client that reads.
const WINDOW_BYTES: u32 = 256 << 10;

pub async fn connect(address: &str, from: Ipv4Addr) -> Outcome<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    let stream = socket.connect(address.parse()?).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[derive(Clone, Debug)]
pub struct Ask {
    pub method: &'static str,
    pub path: String,
    pub headers: Vec<(&'static str, String)>,
    pub body: Bytes,
    /// Whether the client never sends the end of the body. Only for HTTP/2.
    pub is_endless: bool,
}

impl Ask {
    pub fn new(method: &'static str, path: &str) -> Self {
        Self {
            method,
            path: path.to_owned(),
            headers: Vec::new(),
            body: Bytes::new(),
            is_endless: false,
        }
    }

    pub fn post(path: &str, body: &Value) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { headers, body: body.to_string().into(), ..Self::new("POST", path) }
    }

    /// A gRPC call with one encoded message.
    pub fn grpc(path: &str, message: &[u8]) -> Self {
        let headers = vec![("content-type", "application/grpc".into()), ("te", "trailers".into())];
        let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat().into();
        Self { headers, body, ..Self::new("POST", path) }
    }

    fn authorized(mut self, value: String) -> Self {
        self.headers.push(("authorization", value));
        self
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    Http1,
    Http2,
}

/// A client for parallel requests. Its connections close when it is dropped.
pub struct HttpClient(Connections);

struct Dialer {
    address: String,
    from: Ipv4Addr,
    tls: Option<TlsConnector>,
}

impl Dialer {
    async fn dial(&self) -> Outcome<Either<TcpStream, tokio_rustls::client::TlsStream<TcpStream>>> {
        let stream = connect(&self.address, self.from).await?;
        Ok(match &self.tls {
            None => Either::Left(stream),
            Some(tls) => Either::Right(tls.connect(MACHINE_NAME.try_into()?, stream).await?),
        })
    }
}

enum Connections {
    /// A request takes an idle connection, or opens another one.
    Http1 { dialer: Dialer, open: Mutex<Vec<http1::SendRequest<Full<Bytes>>>> },
    /// All requests share one connection.
    Http2 { sender: h2::client::SendRequest<Bytes>, _connection: JoinSet<()> },
}

/// The status and the unread body of a response that has yet to arrive.
pub type ResponseFuture = Pin<Box<dyn Future<Output = Outcome<(u16, ResponseBody)>> + Send>>;

#[derive(Debug)]
pub enum ResponseBody {
    Http1(Incoming),
    Http2(RecvStream),
}

impl HttpClient {
    pub async fn open(address: &str, from: Ipv4Addr, version: Version) -> Outcome<Self> {
        Self::with(Dialer { address: address.to_owned(), from, tls: None }, version).await
    }

    pub async fn with_tls(
        address: &str,
        from: Ipv4Addr,
        version: Version,
        tls: TlsConnector,
    ) -> Outcome<Self> {
        Self::with(Dialer { address: address.to_owned(), from, tls: Some(tls) }, version).await
    }

    async fn with(dialer: Dialer, version: Version) -> Outcome<Self> {
        match version {
            Version::Http1 => {
                let open = Mutex::new(vec![open_http_1(&dialer).await?]);
                Ok(Self(Connections::Http1 { dialer, open }))
            }
            Version::Http2 => Self::http_2(&dialer, WINDOW_BYTES).await,
        }
    }

    /// Opens an HTTP/2 connection. With a window of zero, the other end can send the heads of responses, but no bodies.
    pub async fn with_window(address: &str, from: Ipv4Addr, bytes: u32) -> Outcome<Self> {
        Self::http_2(&Dialer { address: address.to_owned(), from, tls: None }, bytes).await
    }

    async fn http_2(dialer: &Dialer, bytes: u32) -> Outcome<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(bytes).initial_connection_window_size(1 << 30);
        let (sender, connection) = builder.handshake(dialer.dial().await?).await?;
        let mut task = JoinSet::new();
        task.spawn(async move { drop(connection.await) });
        Ok(Self(Connections::Http2 { sender, _connection: task }))
    }

    pub async fn send(&self, ask: Ask) -> Outcome<ResponseFuture> {
        let mut request = http::Request::builder().method(ask.method);
        for (name, value) in ask.headers {
            request = request.header(name, value);
        }
        match &self.0 {
            Connections::Http1 { dialer, open } => {
                let idle = open.lock().extract_if(.., |it| it.is_ready()).next();
                let mut sender = match idle {
                    Some(sender) => sender,
                    None => open_http_1(dialer).await?,
                };
                let request = request.uri(ask.path).header("host", "localhost");
                let response = sender.send_request(request.body(Full::new(ask.body))?);
                let mut open = open.lock();
                open.retain(|it| !it.is_closed());
                open.push(sender);
                Ok(Box::pin(async {
                    let response = response.await?;
                    Ok((response.status().as_u16(), ResponseBody::Http1(response.into_body())))
                }))
            }
            Connections::Http2 { sender, .. } => {
                let request = request.uri(format!("http://localhost{}", ask.path)).body(())?;
                let mut sender = sender.clone().ready().await?;
                let (response, mut body) = sender.send_request(request, ask.body.is_empty())?;
                if !ask.body.is_empty() {
                    // Fails if the response has come already.
                    let _ = body.send_data(ask.body, !ask.is_endless);
                }
                Ok(Box::pin(async {
                    let response = response.await?;
                    Ok((response.status().as_u16(), ResponseBody::Http2(response.into_body())))
                }))
            }
        }
    }

    /// Returns the status of a response, and its unread body.
    pub async fn start(&self, ask: Ask) -> Outcome<(u16, ResponseBody)> {
        self.send(ask).await?.await
    }

    pub async fn call(&self, ask: Ask) -> Outcome<(u16, String)> {
        let (status, mut body) = self.start(ask).await?;
        let mut all = Vec::new();
        while let Some(piece) = next_piece(&mut body).await? {
            all.extend_from_slice(&piece);
        }
        Ok((status, String::from_utf8_lossy(&all).into_owned()))
    }

    /// Like [`call`](Self::call), but fails unless the request succeeds.
    pub async fn succeed(&self, ask: Ask) -> Outcome<String> {
        match self.call(ask).await? {
            (200..300, text) => Ok(text),
            (status, text) => Err(format!("{status}: {text}").into()),
        }
    }
}

async fn open_http_1(dialer: &Dialer) -> Outcome<http1::SendRequest<Full<Bytes>>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(dialer.dial().await?)).await?;
    tokio::spawn(connection);
    sender.ready().await?;
    Ok(sender)
}

pub async fn next_piece(body: &mut ResponseBody) -> Outcome<Option<Bytes>> {
    match body {
        ResponseBody::Http1(body) => {
            Ok(body.frame().await.transpose()?.and_then(|frame| frame.into_data().ok()))
        }
        ResponseBody::Http2(body) => {
            let Some(piece) = body.data().await.transpose()? else { return Ok(None) };
            body.flow_control().release_capacity(piece.len())?;
            Ok(Some(piece))
        }
    }
}

/// Sends a request `count` times on one new connection of an attacker, and reads none of the bodies. The
/// connection closes when the result is dropped.
pub async fn ask_unread(
    address: &str,
    version: Version,
    ask: &Ask,
    count: usize,
) -> Outcome<Box<dyn Any>> {
    if version == Version::Http1 {
        let headers = ask.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers: String = headers.collect();
        let head =
            format!("{} {} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n", ask.method, ask.path);
        let mut stream = connect(address, FOE).await?;
        stream.write_all(head.repeat(count).as_bytes()).await?;
        return Ok(Box::new(stream));
    }
    let client = HttpClient::with_window(address, FOE, 0).await?;
    let mut responses = Vec::new();
    for _ in 0..count {
        responses.push(client.send(ask.clone()).await?);
    }
    Ok(Box::new((client, responses)))
}

/// The same operations on the HTTP port, and on the JSON gateway of the etcd port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Http,
    Etcd,
}

impl Api {
    /// Returns the newest version of HTTP that the port speaks.
    pub fn version(self) -> Version {
        if self == Self::Http { Version::Http1 } else { Version::Http2 }
    }

    pub fn with_token(self, ask: Ask, token: &str) -> Ask {
        ask.authorized(if self == Self::Http {
            format!("Bearer {token}")
        } else {
            token.to_owned()
        })
    }

    pub fn write(self, token: &str, key: &str, value: &[u8]) -> Ask {
        let ask = match self {
            Self::Http => {
                Ask { body: value.to_vec().into(), ..Ask::new("PUT", &format!("/v1/kv/{key}")) }
            }
            Self::Etcd => {
                let put = json!({ "key": BASE64.encode(key), "value": BASE64.encode(value) });
                Ask::post("/v3/kv/put", &put)
            }
        };
        self.with_token(ask, token)
    }

    pub fn read(self, token: &str, key: &str) -> Ask {
        let ask = match self {
            Self::Http => Ask::new("GET", &format!("/v1/kv/{key}")),
            Self::Etcd => Ask::post("/v3/kv/range", &json!({ "key": BASE64.encode(key) })),
        };
        self.with_token(ask, token)
    }

    pub fn watch(self, token: &str, key: &str) -> Ask {
        let ask = match self {
            Self::Http => Ask::new("GET", &format!("/v1/watch?key={key}")),
            Self::Etcd => {
                Ask::post("/v3/watch", &json!({ "create_request": { "key": BASE64.encode(key) } }))
            }
        };
        self.with_token(ask, token)
    }

    pub fn renew(self, token: &str, lease: u64) -> Ask {
        let ask = match self {
            Self::Http => Ask::new("POST", &format!("/v1/leases/l{lease}/renew")),
            Self::Etcd => Ask::post("/v3/lease/keepalive", &json!({ "ID": lease })),
        };
        self.with_token(ask, token)
    }

    /// A login with a wrong password. On the HTTP port it has a body, which stays unread during the check.
    pub fn guess(self, user: &str) -> Ask {
        match self {
            Self::Http => {
                let basic = format!("Basic {}", BASE64.encode(format!("{user}:wrong")));
                Ask { body: vec![0; 70_000].into(), ..Ask::new("PUT", "/v1/kv/k") }
                    .authorized(basic)
            }
            Self::Etcd => {
                Ask::post("/v3/auth/authenticate", &json!({ "name": user, "password": "wrong" }))
            }
        }
    }

    /// A long response that needs no login.
    pub fn public(self) -> Ask {
        Ask::new("GET", if self == Self::Http { "/v1/openapi.json" } else { "/metrics" })
    }

    pub fn health(self) -> Ask {
        Ask::new("GET", "/readyz")
    }
}

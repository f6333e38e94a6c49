//! An HTTP/2 client that can misbehave, and the requests of the HTTP and etcd ports.

use std::error::Error;
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use h2::RecvStream;
use h2::client::{ResponseFuture, SendRequest};
use serde_json::{Value, json};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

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
    /// Whether the client never sends the end of the body.
    pub is_endless: bool,
    /// The maximum size of each piece in which the body is sent.
    pub piece_bytes: usize,
}

impl Ask {
    pub fn new(method: &'static str, path: &str) -> Self {
        Self {
            method,
            path: path.to_owned(),
            headers: Vec::new(),
            body: Bytes::new(),
            is_endless: false,
            piece_bytes: usize::MAX,
        }
    }

    pub fn post(path: &str, body: &Value) -> Self {
        let headers = vec![("content-type", "application/json".to_owned())];
        Self { headers, body: body.to_string().into(), ..Self::new("POST", path) }
    }

    fn authorized(mut self, value: String) -> Self {
        self.headers.push(("authorization", value));
        self
    }
}

/// One connection, which closes when this value is dropped.
#[derive(Debug)]
pub struct Http2 {
    sender: SendRequest<Bytes>,
    _connection: JoinSet<()>,
}

impl Http2 {
    pub async fn open(address: &str, from: Ipv4Addr) -> Outcome<Self> {
        Self::with_window(address, from, WINDOW_BYTES).await
    }

    /// With a window of zero, the other end can send the heads of responses, but no bodies.
    pub async fn with_window(address: &str, from: Ipv4Addr, bytes: u32) -> Outcome<Self> {
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(bytes).initial_connection_window_size(1 << 30);
        let (sender, connection) = builder.handshake(connect(address, from).await?).await?;
        let mut task = JoinSet::new();
        task.spawn(async move { drop(connection.await) });
        Ok(Self { sender, _connection: task })
    }

    pub async fn send(&self, mut ask: Ask) -> Outcome<ResponseFuture> {
        let uri = format!("http://localhost{}", ask.path);
        let mut request = http::Request::builder().method(ask.method).uri(uri);
        for (name, value) in ask.headers {
            request = request.header(name, value);
        }
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut body) = sender.send_request(request.body(())?, ask.body.is_empty())?;
        while !ask.body.is_empty() {
            let piece = ask.body.split_to(ask.piece_bytes.min(ask.body.len()));
            // Fails if the response has come already.
            let _ = body.send_data(piece, ask.body.is_empty() && !ask.is_endless);
        }
        Ok(response)
    }

    /// Returns the status of a response, and its unread body.
    pub async fn start(&self, ask: Ask) -> Outcome<(u16, RecvStream)> {
        let response = self.send(ask).await?.await?;
        Ok((response.status().as_u16(), response.into_body()))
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

pub async fn next_piece(body: &mut RecvStream) -> Outcome<Option<Bytes>> {
    let Some(piece) = body.data().await.transpose()? else { return Ok(None) };
    body.flow_control().release_capacity(piece.len())?;
    Ok(Some(piece))
}

/// The same operations on the HTTP port, and on the JSON gateway of the etcd port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    Http,
    Etcd,
}

impl Api {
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

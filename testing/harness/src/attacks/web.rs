//! A minimal HTTP client for the HTTP API, the dashboard and etcd's JSON gateway.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};

use crate::wait::{SHORT_TIMEOUT, TIMEOUT};

/// The status code, and the whole response.
pub type Response = (u16, String);

/// A connection that stays open between requests.
pub struct Connection(pub BufReader<TcpStream>);

impl Connection {
    pub fn open(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(SHORT_TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    /// Sends a request. Each header in `headers` must end with a line break. Adds a `Host` header if `headers` has
    /// none.
    pub fn send(&mut self, method_and_path: &str, headers: &str, body: &str) {
        let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
        let length = body.len();
        let head = format!("{method_and_path} HTTP/1.1\r\n{host}{headers}Content-Length: {length}");
        self.write(&format!("{head}\r\n\r\n{body}"));
    }

    /// Writes raw text. Ignores errors, because the server may respond and close the connection before everything is
    /// sent.
    pub fn write(&mut self, text: &str) {
        let _ = self.0.get_mut().write_all(text.as_bytes());
    }

    /// Sends a request to etcd's API.
    pub fn send_etcd(&mut self, path: &str, token: &str, body: &Json) {
        let headers = format!("Authorization: {token}\r\nContent-Type: application/json\r\n");
        self.send(&format!("POST /v3/{path}"), &headers, &body.to_string());
    }

    /// Reads a response that is not a stream.
    pub fn response(&mut self) -> Response {
        let mut text = String::new();
        while !text.ends_with("\r\n\r\n") {
            assert!(self.0.read_line(&mut text).unwrap() > 0, "it hung up after: {text}");
        }
        let length = text.lines().find_map(|line| line.strip_prefix("content-length: "));
        let length = length.map_or(0, |length| length.parse().unwrap());
        (&mut self.0).take(length).read_to_string(&mut text).unwrap();
        (text.split(' ').nth(1).unwrap().parse().unwrap(), text)
    }

    /// Reads a stream up to a line with one of these words, and returns that line.
    pub fn line_with(&mut self, words: &[&str]) -> String {
        let mut lines = (&mut self.0).lines().map(Result::unwrap);
        lines.find(|line| words.iter().any(|word| line.contains(word))).unwrap()
    }
}

pub fn get(address: &str, path: &str, headers: &str) -> Response {
    let mut connection = Connection::open(address);
    connection.send(&format!("GET {path}"), headers, "");
    connection.response()
}

/// Sends one request on a new connection.
pub fn call(address: &str, method_and_path: &str, headers: &str, body: &str) -> Response {
    let mut connection = Connection::open(address);
    connection.send(method_and_path, headers, body);
    connection.response()
}

/// Posts JSON.
pub fn post(address: &str, path: &str, headers: &str, body: &Json) -> Response {
    let headers = format!("{headers}Content-Type: application/json\r\n");
    call(address, &format!("POST {path}"), &headers, &body.to_string())
}

/// The body of a response.
pub fn body((_, text): &Response) -> &str {
    text.split_once("\r\n\r\n").unwrap().1
}

/// Asserts that a response has the given status, and returns its body as JSON.
#[track_caller]
pub fn json(response: &Response, status: u16) -> Json {
    assert_eq!(response.0, status, "{}", response.1);
    serde_json::from_str(body(response)).unwrap_or_default()
}

/// A stream of server-sent events.
pub struct Events {
    lines: BufReader<TcpStream>,
    /// The id to resume with.
    pub last_id: String,
}

impl Events {
    /// Starts a watch with the given query parameters. Returns `None` unless the status is 200.
    pub fn open(address: &str, query: &str, headers: &str, last_id: &str) -> Option<Self> {
        let mut stream = TcpStream::connect(address).ok()?;
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // HTTP/1.0 avoids chunked encoding.
        let head =
            format!("GET /v1/watch?{query} HTTP/1.0\r\nLast-Event-ID: {last_id}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).ok()?;
        let mut lines = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            lines.read_line(&mut head).ok().filter(|bytes| *bytes > 0)?;
        }
        head.contains(" 200 ").then(|| Self { lines, last_id: last_id.to_owned() })
    }

    /// The next change. `None` if the stream ends first.
    pub fn change(&mut self) -> Option<Json> {
        self.find(|(name, _)| name.is_empty()).map(|(_, data)| data)
    }
}

impl Iterator for Events {
    /// The name of an event, and its data.
    type Item = (String, Json);

    fn next(&mut self) -> Option<Self::Item> {
        let mut name = String::new();
        let mut id = None;
        let mut data = None;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            // An idle stream keeps sending ids, so the timeout of the socket is not enough.
            assert!(Instant::now() < deadline, "no event came after {}", self.last_id);
            let mut line = String::new();
            self.lines.read_line(&mut line).ok()?;
            match line.strip_suffix('\n')?.split_once(": ") {
                Some(("event", text)) => text.clone_into(&mut name),
                Some(("id", text)) => id = Some(text.to_owned()),
                Some(("data", text)) => data = Some(serde_json::from_str(text).unwrap()),
                Some(_) => {}
                None => {
                    if let Some(id) = id.take() {
                        self.last_id = id;
                    }
                    if let Some(data) = data {
                        return Some((name, data));
                    }
                }
            }
        }
    }
}

/// Calls etcd's API.
pub fn etcd(address: &str, path: &str, token: &str, body: &Json) -> Response {
    let mut connection = Connection::open(address);
    connection.send_etcd(path, token, body);
    connection.response()
}

/// Logs in through the etcd API, and returns the token.
pub fn token(address: &str, name: &str, password: &str) -> String {
    let login = json!({ "name": name, "password": password });
    let (code, text) = etcd(address, "auth/authenticate", "", &login);
    assert_eq!(code, 200, "{text}");
    let body: Json = serde_json::from_str(text.split_once("\r\n\r\n").unwrap().1).unwrap();
    body["token"].as_str().unwrap().to_owned()
}

/// The body of a request to etcd's API about one key.
pub fn key(key: &str) -> Json {
    json!({ "key": STANDARD.encode(key) })
}

/// The header that logs in at the dashboard.
pub fn basic(name: &str, password: &str) -> String {
    format!("Authorization: Basic {}\r\n", STANDARD.encode(format!("{name}:{password}")))
}

//! HTTP by hand, for the dashboard and for etcd's JSON gateway.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value as Json, json};

use crate::wait::SHORT_TIMEOUT;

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

    /// Sends a request. Each of `headers` ends with a line break; `Host` is added unless it is among them.
    pub fn send(&mut self, method_and_path: &str, headers: &str, body: &str) {
        let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
        let length = body.len();
        let head = format!("{method_and_path} HTTP/1.1\r\n{host}{headers}Content-Length: {length}");
        self.write(&format!("{head}\r\n\r\n{body}"));
    }

    /// The other end may answer and hang up before everything is sent.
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
        let length = length.unwrap().parse().unwrap();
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

/// Calls etcd's API.
pub fn etcd(address: &str, path: &str, token: &str, body: &Json) -> Response {
    let mut connection = Connection::open(address);
    connection.send_etcd(path, token, body);
    connection.response()
}

/// Logs in at etcd's API.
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

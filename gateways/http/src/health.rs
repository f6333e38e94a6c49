//! The `/healthz` and `/readyz` endpoints, and a client for `/readyz`.

use std::io;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use quorate_gateway::health::{fails_liveness, fails_readiness, own_findings, verdict};
use quorate_protocol::finding::Finding;
use quorate_transport::Tls;
use quorate_transport::tls::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::gateway::Gateway;

/// The maximum number of bytes read from a health check response.
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz")
}

pub(crate) async fn healthz(State(gateway): State<Arc<Gateway>>) -> (StatusCode, String) {
    check(&gateway, fails_liveness).await
}

pub(crate) async fn readyz(State(gateway): State<Arc<Gateway>>) -> (StatusCode, String) {
    check(&gateway, fails_readiness).await
}

async fn check(gateway: &Gateway, fails: fn(&Finding) -> bool) -> (StatusCode, String) {
    match verdict(&own_findings(&gateway.waiter, &gateway.config.node).await, fails) {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why + "\n"),
    }
}

/// Requests `/readyz` at an address. Returns the reason if that machine is not ready.
///
/// # Errors
/// Fails if there is no response.
pub async fn ask_ready(address: &str, tls: Option<&Tls>) -> io::Result<Option<String>> {
    let stream = TcpStream::connect(address).await?;
    let mut socket = match tls {
        Some(tls) => tls.connect(stream).await?.0,
        None => Socket::Left(stream),
    };
    socket.write_all(b"GET /readyz HTTP/1.0\r\nHost: localhost\r\n\r\n").await?;
    socket.flush().await?;
    let mut response = Vec::new();
    socket.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
    let response = String::from_utf8_lossy(&response);
    let Some((head, body)) = response.split_once("\r\n\r\n") else {
        return Err(io::Error::other("the response is not plain HTTP"));
    };
    Ok((head.split(' ').nth(1) != Some("200")).then(|| body.trim().to_owned()))
}

//! The `/healthz` and `/readyz` endpoints, and a client for `/readyz`.

use std::io;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use quorate_admin::Operator;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_transport::Tls;
use quorate_transport::tls::Socket;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::CLUSTER_TIMEOUT;
use crate::gateway::Gateway;

/// The maximum number of bytes read from a health check response.
const RESPONSE_BYTES_MAX: u64 = 16 << 10;

pub(crate) fn is_probe(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz")
}

pub(crate) async fn healthz(State(gateway): State<Arc<Gateway>>) -> (StatusCode, String) {
    verdict(own_status(&gateway).await.map(drop))
}

pub(crate) async fn readyz(State(gateway): State<Arc<Gateway>>) -> (StatusCode, String) {
    verdict(check_ready(&gateway).await)
}

fn verdict(checked: Result<(), String>) -> (StatusCode, String) {
    match checked {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, why + "\n"),
    }
}

/// Returns the status of this machine's node, or the reason why the node does not respond.
async fn own_status(gateway: &Gateway) -> Result<NodeStatus, String> {
    Operator::new(&gateway.client)
        .status_of(gateway.config.node.address(), CLUSTER_TIMEOUT)
        .await
        .map_err(|why| why.to_string())
}

/// Checks that this machine's node is a member or an observer, that the node accepts requests, that no thread is
/// hung, and that each layer is ready.
async fn check_ready(gateway: &Gateway) -> Result<(), String> {
    gateway.config.node.progress().check()?;
    let status = own_status(gateway).await?;
    if status.certificate_valid_s == Some(0) {
        return Err(
            "this machine's certificate has expired, so clients cannot connect; run `quorate \
             certs renew`"
                .to_owned(),
        );
    }
    if status.is_suspended {
        return Err(
            "this shard has lost data, and is unavailable until `quorate shard resume`".to_owned()
        );
    }
    let role = status.role;
    if !matches!(role, Role::Coordinator | Role::Member | Role::Observer) {
        return Err(format!("the node is not a member of the cluster yet: {role:?}"));
    }
    // The role alone is not enough, because a partitioned node keeps its role.
    let serving = Operator::new(&gateway.client)
        .check_serving(gateway.config.node.address(), CLUSTER_TIMEOUT)
        .await;
    let who = if role == Role::Observer { "observer" } else { "node" };
    serving.map_err(|why| format!("the {who} is unavailable: {why}"))?;
    gateway.config.extensions.iter().try_for_each(|extension| extension.check_ready())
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

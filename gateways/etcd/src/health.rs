//! The endpoints for probes and load balancers: `/health`, `/readyz` and `/livez`.

use std::time::Duration;

use hyper::{StatusCode, Uri};
use quorate_client::router::command::Txn;
use serde_json::json;

use crate::caller::EtcdCaller;
use crate::response::{HttpResponse, json_response, text_response};

/// The timeout of the read that a health check performs.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns whether `path` is a health endpoint. etcd also has a subpath of `/readyz` and `/livez` for each individual
/// check.
pub(crate) fn is_probe(path: &str) -> bool {
    path == "/health" || matches!(path.split('/').nth(1), Some("livez" | "readyz"))
}

pub(crate) async fn probe(gateway: &EtcdCaller, uri: &Uri) -> HttpResponse {
    let has =
        |parameter| uri.query().is_some_and(|query| query.split('&').any(|it| it == parameter));
    let checked = match uri.path() {
        "/health" => health(gateway, has("serializable=true"), has("exclude=NOSPACE")).await,
        // Liveness does not require a majority, because a restart would not help a machine that is waiting for one.
        path if path.starts_with("/livez") => {
            gateway.own_status().await.map(drop).map_err(|status| status.message)
        }
        path => {
            let serializable =
                path.ends_with("/serializable_read") || has("exclude=linearizable_read");
            match gateway.machine.node.progress().check() {
                Ok(()) => read(gateway, serializable).await,
                stalled => stalled,
            }
        }
    };
    let code = if checked.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if uri.path() == "/health" {
        let health = checked.is_ok().to_string();
        let reason = checked.err().unwrap_or_default();
        return json_response(code, &json!({ "health": health, "reason": reason }));
    }
    text_response(code, checked.err().unwrap_or_else(|| "ok".to_owned()) + "\n")
}

async fn health(gateway: &EtcdCaller, serializable: bool, may_be_full: bool) -> Result<(), String> {
    read(gateway, serializable).await?;
    let status = gateway.own_status().await.map_err(|status| status.message)?;
    if status.is_full() && !may_be_full { Err("ALARM NOSPACE".to_owned()) } else { Ok(()) }
}

/// Performs a read in the same way as a client's call.
async fn read(gateway: &EtcdCaller, serializable: bool) -> Result<(), String> {
    if !serializable && !gateway.machine.has_leader() {
        return Err("RAFT NO LEADER".to_owned());
    }
    let options = gateway.key_options(serializable, None).timeout(READ_TIMEOUT);
    let read = gateway.client.query(Txn::default(), options).await;
    read.map_err(|error| format!("RANGE ERROR: {error}"))?;
    // That read names no key, so a suspended shard answers it too.
    let is_shard = gateway.machine.node.with_standing(|it| it.shard.is_some());
    if is_shard && gateway.own_status().await.map_err(|status| status.message)?.is_suspended {
        return Err("RANGE ERROR: this shard has lost data, and is suspended".to_owned());
    }
    Ok(())
}

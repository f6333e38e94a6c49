//! The endpoints for probes and load balancers: `/health`, `/readyz`, `/livez`, and gRPC's health service.

use std::sync::Arc;

use hyper::{StatusCode, Uri};
use quorate_gateway::health::{fails_liveness, fails_readiness, own_findings, verdict};
use quorate_protocol::finding::{Finding, Kind, kinds};
use serde_json::json;

use crate::caller::EtcdCaller;
use crate::pb::health::health_check_response::ServingStatus;
use crate::pb::health::{HealthCheckRequest, HealthCheckResponse};
use crate::response::{HttpResponse, json_response, text_response};
use crate::status::{Code, Status};
use crate::streams::{Replies, Requests};

/// The findings that fail even a serializable check, which needs no contact with the coordinator.
const STOP_STALE_READS: [Kind; 4] =
    [kinds::MACHINE_DOWN, kinds::THREAD_HUNG, kinds::NODE_CATCHING_UP, kinds::SHARD_SUSPENDED];

/// Returns whether `path` is a health endpoint. etcd also has a subpath of `/readyz` and `/livez` for each individual
/// check.
pub(crate) fn is_probe(path: &str) -> bool {
    path == "/health" || matches!(path.split('/').nth(1), Some("livez" | "readyz"))
}

pub(crate) async fn probe(gateway: &EtcdCaller, uri: &Uri) -> HttpResponse {
    let has =
        |parameter| uri.query().is_some_and(|query| query.split('&').any(|it| it == parameter));
    let path = uri.path();
    let findings = own_findings(&gateway.client, &gateway.machine.node).await;
    let is_serializable = has("serializable=true")
        || has("exclude=linearizable_read")
        || path.ends_with("/serializable_read");
    let counts_space = path == "/health" && !has("exclude=NOSPACE");
    let fails = |finding: &Finding| match finding {
        _ if path.starts_with("/livez") => fails_liveness(finding),
        _ if finding.is(&kinds::STORE_FULL) => counts_space,
        _ if is_serializable => STOP_STALE_READS.iter().any(|kind| finding.is(kind)),
        _ => fails_readiness(finding),
    };
    let checked = verdict(&findings, fails);
    let code = if checked.is_ok() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if path == "/health" {
        let health = checked.is_ok().to_string();
        // Programs that are written for etcd look for its own reasons.
        let reason = match findings.iter().find(|it| fails(it)) {
            Some(first) if first.is(&kinds::NODE_ISOLATED) => "RAFT NO LEADER".to_owned(),
            Some(first) if first.is(&kinds::STORE_FULL) => "ALARM NOSPACE".to_owned(),
            _ => checked.err().unwrap_or_default(),
        };
        return json_response(code, &json!({ "health": health, "reason": reason }));
    }
    text_response(code, checked.err().unwrap_or_else(|| "ok".to_owned()) + "\n")
}

/// Answers like `/readyz`. As in etcd, the only service is the one with the empty name.
pub(crate) async fn check(
    gateway: Arc<EtcdCaller>,
    request: HealthCheckRequest,
) -> Result<HealthCheckResponse, Status> {
    if !request.service.is_empty() {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    let findings = own_findings(&gateway.client, &gateway.machine.node).await;
    Ok(serving(verdict(&findings, fails_readiness).is_ok()))
}

/// Reports whether this machine has a leader, and each change of that. A client balances its calls by it.
pub(crate) async fn watch(
    gateway: Arc<EtcdCaller>,
    mut requests: Requests<HealthCheckRequest>,
    replies: Replies<HealthCheckResponse>,
) -> Result<(), Status> {
    if requests.next().await?.is_some_and(|it| !it.service.is_empty()) {
        replies.send(&HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() }).await?;
        return std::future::pending().await;
    }
    let mut standing = gateway.machine.node.standing();
    loop {
        let has_leader = gateway.machine.has_leader();
        replies.send(&serving(has_leader)).await?;
        // The wait cannot fail, because the channel's sender lives as long as the gateway.
        drop(standing.wait_for(|it| it.is_current != has_leader).await);
    }
}

fn serving(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

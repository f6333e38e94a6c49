//! Leases. The gateway never renews a lease on its own, because a lease must expire when its client
//! fails, not when its gateway does.

use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use quorate_client::router::command::{ANSWER_BYTES_MAX, Command};
use quorate_client::router::{ChangeOptions, Leases, Router, ShardId};
use quorate_client::{DEFAULT_TIMEOUT, Error, ErrorKind, Key, LeaseId};
use quorate_protocol::time::Millis;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::json::{KeyFields, respond};
use super::parameters::LeaseName;
use crate::caller::HttpCaller;
use crate::input::{JsonBody, NoParameters, Query, Time, path_rest};
use crate::problem::{Code, Problem};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewLease {
    /// The time to live, counted from each renewal.
    ttl: Time,
    /// In a sharded cluster, the lease is created in the shard that owns this key, and only keys of
    /// that shard can be attached to it. For the lock NAME, use `locks/NAME/`. The default is the
    /// first shard.
    key: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Lease {
    id: String,
    /// The lease stays valid for at least this many milliseconds after the request was sent.
    remaining_ms: u64,
    /// The attached keys that the caller may read. Only `GET` returns them.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<KeyFields>>,
}

/// Create a lease
///
/// The keys attached to a lease are deleted when it expires or is revoked. Renew the lease after
/// about a third of its time to live.
#[cfg_attr(test, utoipa::path(post, path = "/v1/leases", tag = "Leases and locks",
    request_body = NewLease,
    responses((status = 201, description = "The new lease.", body = Lease)),
))]
pub(super) async fn grant(
    caller: HttpCaller,
    _: Query<NoParameters>,
    JsonBody(NewLease { ttl, key }): JsonBody<NewLease>,
) -> Result<Response, Problem> {
    let id = new_lease(&caller, ttl, key.map(Key::from)).await?.to_string();
    let lease = Lease { id, remaining_ms: ttl.0.as_millis() as u64, keys: None };
    Ok((StatusCode::CREATED, respond(&lease)).into_response())
}

async fn new_lease(caller: &HttpCaller, ttl: Time, key: Option<Key>) -> Result<LeaseName, Problem> {
    let ttl = Millis(ttl.ttl()?.as_millis() as u64);
    // The id zero means no lease. The highest bit is cleared, because etcd clients use signed ids.
    let id = LeaseId((getrandom::u64().expect("the system gives out randomness") >> 1).max(1));
    let lease = LeaseName { id, key };
    let grant = Command::Grant { lease: id, ttl, key: lease.key.clone() };
    match shard_of(caller, &lease).await?.command(grant, ChangeOptions::default()).await {
        Ok(_) => Ok(lease),
        // Even if the lease was created, nobody learns its id, so it expires without any effect.
        Err(error) if error.kind() == ErrorKind::OutcomeUnknown => {
            Err(Problem::new(Code::Unavailable, "the cluster did not respond in time; try again"))
        }
        Err(error) => Err(error.into()),
    }
}

/// Read a lease
#[cfg_attr(test, utoipa::path(get, path = "/v1/leases/{id}", tag = "Leases and locks",
    params(("id" = LeaseName, Path)),
    responses(
        (status = 200, description = "The lease.", body = Lease),
        (status = 404, description = "The lease has expired or was revoked."),
    ),
))]
pub(super) async fn describe(
    caller: HttpCaller,
    uri: Uri,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let lease = lease_of(&uri)?;
    let shard = shard_of(&caller, &lease).await?;
    let leases = Leases::of_key(&shard, lease.key.as_ref());
    let _room = caller.reserve_response(ANSWER_BYTES_MAX).await?;
    let found =
        leases.list(Some(lease.id), DEFAULT_TIMEOUT).await?.pop().ok_or_else(|| ended(&lease))?;
    let ends = leases.ends(lease.id, DEFAULT_TIMEOUT).await?;
    let bytes = found.keys.iter().map(|key| size_of::<Key>() + key.len()).sum();
    let keys = move || found.keys.iter().map(KeyFields::from).collect();
    caller.convert(bytes, move || report(&lease, ends, Some(keys()))).await
}

/// Renew a lease
#[cfg_attr(test, utoipa::path(post, path = "/v1/leases/{id}/renew", tag = "Leases and locks",
    params(("id" = LeaseName, Path)),
    responses(
        (status = 200, description = "The lease was renewed for its full time to live.", body = Lease),
        (status = 404, description = "The lease has expired or was revoked, and its locks were released."),
    ),
))]
pub(super) async fn renew(
    caller: HttpCaller,
    uri: Uri,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let lease = lease_of(&uri)?;
    let shard = shard_of(&caller, &lease).await?;
    report(
        &lease,
        Leases::of_key(&shard, lease.key.as_ref()).keep_alive(lease.id, DEFAULT_TIMEOUT).await?,
        None,
    )
}

/// Revoke a lease
///
/// Deletes the keys attached to the lease, and releases its locks.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/leases/{id}", tag = "Leases and locks",
    params(("id" = LeaseName, Path)),
    responses((status = 204, description = "The lease was revoked, or no longer existed.")),
))]
pub(super) async fn revoke(
    caller: HttpCaller,
    uri: Uri,
    _: Query<NoParameters>,
) -> Result<StatusCode, Problem> {
    let lease = lease_of(&uri)?;
    let shard = shard_of(&caller, &lease).await?;
    Leases::of_key(&shard, lease.key.as_ref()).revoke(lease.id, ChangeOptions::default()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn lease_of(uri: &Uri) -> Result<LeaseName, Problem> {
    let rest = path_rest(uri).unwrap_or_default();
    let id = String::from_utf8_lossy(rest.strip_suffix(b"/renew").unwrap_or(&rest));
    id.into_owned().try_into().map_err(Problem::malformed)
}

/// Returns the router for a lease. A lease without a key is in the first shard, whichever machine
/// receives the request.
async fn shard_of(caller: &HttpCaller, lease: &LeaseName) -> Result<Router, Error> {
    let client = &caller.client;
    if lease.key.is_none() && caller.shard_status().await?.is_some() {
        return client.shard(ShardId::FIRST);
    }
    Ok(client.clone())
}

fn report(
    lease: &LeaseName,
    ends: Option<Instant>,
    keys: Option<Vec<KeyFields>>,
) -> Result<Response, Problem> {
    let remaining = ends.ok_or_else(|| ended(lease))?.saturating_duration_since(Instant::now());
    Ok(respond(&Lease { id: lease.to_string(), remaining_ms: remaining.as_millis() as u64, keys }))
}

fn ended(lease: &LeaseName) -> Problem {
    let why = format!(
        "the lease {lease} has expired or was revoked; create another with POST /v1/leases"
    );
    Problem::new(Code::LeaseEnded, why).with_status(StatusCode::NOT_FOUND)
}

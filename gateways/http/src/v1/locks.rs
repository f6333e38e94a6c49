//! Locks and elections. They share their queues with `quorate lock`: see [`LockQueue`].

use std::time::Duration;

use axum::http::{StatusCode, Uri};
use axum::response::Response;
use quorate_client::router::command::{ANSWER_BYTES_MAX, Txn};
use quorate_client::router::{
    ChangeOptions, Leases, LockQueue, ReadOptions, Router, held_condition,
};
use quorate_client::{DEFAULT_TIMEOUT, Error, ErrorKind, Key, LeaseId, Revision, Value};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::json::{KeyFields, ValueFields, respond};
use super::parameters::LeaseName;
use crate::caller::HttpCaller;
use crate::input::{NoParameters, Query, Time, path_rest};
use crate::problem::{Code, Problem};

/// Each contender reads the whole queue, so its values must be short.
const VALUE_BYTES_MAX: usize = 1_024;

/// The maximum time that one request can wait for a lock.
const WAIT_MAX: Duration = Duration::from_secs(3_600);

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct LockParameters {
    /// The caller's lease. The lock is released when the lease expires, so keep renewing it, even
    /// while waiting for the lock.
    lease: LeaseName,
    /// The maximum time to wait for the lock, up to 1h. By default, the request does not wait.
    wait: Option<Time>,
    /// A description of the holder that other clients can read, such as its host name.
    value: Option<String>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct UnlockParameters {
    /// The lease with which the lock was taken.
    lease: LeaseName,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Lock {
    /// The holder's key. It exists for as long as the lock is held.
    #[serde(flatten)]
    key: KeyFields,
    /// The fencing token, which is higher than that of every previous holder.
    token: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Holder {
    #[serde(flatten)]
    lock: Lock,
    #[serde(flatten)]
    value: ValueFields,
    /// The number of other clients waiting for the lock.
    waiting: usize,
}

/// See who holds a lock
#[cfg_attr(test, utoipa::path(get, path = "/v1/locks/{*name}", tag = "Leases and locks",
    params(("name" = String, Path)),
    responses(
        (status = 200, description = "The holder of the lock.", body = Holder),
        (status = 404, description = "Nobody holds the lock."),
    ),
))]
pub(super) async fn holder(
    caller: HttpCaller,
    uri: Uri,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let _room = caller.reserve_response(ANSWER_BYTES_MAX).await?;
    let (queue, _) = queue_of(&caller.client, &uri).read().await?;
    let first =
        queue.first().ok_or_else(|| Problem::new(Code::NotFound, "nobody holds this lock"))?;
    let lock = Lock { key: (&first.key).into(), token: first.created.0 };
    let holder = Holder { lock, value: (&first.value).into(), waiting: queue.len() - 1 };
    Ok(caller.convert(first.value.len(), move || respond(&holder)).await)
}

/// Acquire a lock
///
/// It is safe to repeat the request with the same lease: it returns the same fencing token, or
/// keeps the caller's place in the queue. If the connection breaks, the caller stays in the queue
/// until the lease expires or the lock is released.
#[cfg_attr(test, utoipa::path(post, path = "/v1/locks/{*name}", tag = "Leases and locks",
    params(("name" = String, Path), LockParameters),
    responses(
        (status = 200, description = "The caller holds the lock.", body = Lock),
        (status = 409, description = "Another client holds the lock, or the lease has expired or \
            was revoked. The caller is not in the queue."),
    ),
))]
pub(super) async fn lock(
    caller: HttpCaller,
    uri: Uri,
    Query(LockParameters { lease, wait, value }): Query<LockParameters>,
) -> Result<Response, Problem> {
    let wait = wait.map_or(Duration::ZERO, |wait| wait.0);
    if wait > WAIT_MAX {
        return Err(Problem::new(Code::Invalid, "the parameter `wait` must be at most 1h"));
    }
    if value.as_ref().is_some_and(|value| value.len() > VALUE_BYTES_MAX) {
        return Err(Problem::new(
            Code::Invalid,
            format!("the parameter `value` can have at most {VALUE_BYTES_MAX} bytes"),
        ));
    }
    let until = Instant::now() + wait.min(caller.login_time_left());
    let value = value.map(Value::from);
    let own = value.clone().unwrap_or_default();
    let place =
        queue_of(&caller.client, &uri).join(lease.id, own, ChangeOptions::default()).await?;
    if value.is_some_and(|value| value != place.value) {
        let why =
            "this lease has joined with another value, which cannot change; release the lock first";
        return Err(Problem::new(Code::Invalid, why));
    }
    // The request has not paid for the stored value, so it must not keep it while it waits.
    let (key, token) = place.without_value();
    let client = caller.waiter();
    let queue = queue_of(&client, &uri);
    let outcome = async {
        if !wait.is_zero() {
            // The final result is read below, because the queue can change until this request has
            // left it.
            queue.wait_for_turn(&key, token, Some(until)).await?;
        }
        hold_or_leave(&client, &queue, &key, (lease.id, token)).await
    };
    match outcome.await {
        Ok(LockState::Holds) => Ok(respond(&Lock { key: (&key).into(), token: token.0 })),
        Ok(LockState::Left) => Err(Problem::new(
            Code::LockHeld,
            "another client holds this lock; wait for it with ?wait=30s",
        )),
        Ok(LockState::LeaseEnded) => Err(Problem::new(
            Code::LeaseEnded,
            "the lease has expired or was revoked; keep renewing the lease while you wait for \
                 a lock",
        )),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Err(error.into()),
        Err(error) => Err(Problem::new(
            Code::OutcomeUnknown,
            format!(
                "the lease may hold the lock or be waiting for it; repeat the request, or revoke \
                 the lease: {error}"
            ),
        )),
    }
}

/// Release a lock, or leave its queue
#[cfg_attr(test, utoipa::path(delete, path = "/v1/locks/{*name}", tag = "Leases and locks",
    params(("name" = String, Path), UnlockParameters),
    responses(
        (status = 204, description = "The lock was released."),
        (status = 404, description = "This lease neither holds the lock nor waits for it."),
    ),
))]
pub(super) async fn unlock(
    caller: HttpCaller,
    uri: Uri,
    Query(UnlockParameters { lease }): Query<UnlockParameters>,
) -> Result<StatusCode, Problem> {
    let key = queue_of(&caller.client, &uri).key_of(lease.id);
    match caller.client.txn(Txn::delete(key)).await?.result.deleted() {
        0 => {
            Err(Problem::new(Code::NotFound, "this lease neither holds the lock nor waits for it"))
        }
        _ => Ok(StatusCode::NO_CONTENT),
    }
}

/// See who leads an election
#[cfg_attr(test, utoipa::path(get, path = "/v1/elections/{*name}", tag = "Leases and locks",
    params(("name" = String, Path)),
    responses(
        (status = 200, description = "The leader, with its value.", body = Holder),
        (status = 404, description = "There is no leader."),
    ),
))]
pub(super) async fn leader(
    caller: HttpCaller,
    uri: Uri,
    none: Query<NoParameters>,
) -> Result<Response, Problem> {
    holder(caller, uri, none).await
}

/// Campaign in an election
///
/// An election is the lock with the same name. The leader's `value` is fixed when it campaigns.
#[cfg_attr(test, utoipa::path(post, path = "/v1/elections/{*name}", tag = "Leases and locks",
    params(("name" = String, Path), LockParameters),
    responses(
        (status = 200, description = "The caller is the leader.", body = Lock),
        (status = 409, description = "The same as for `POST /v1/locks/{name}`."),
    ),
))]
pub(super) async fn elect(
    caller: HttpCaller,
    uri: Uri,
    parameters: Query<LockParameters>,
) -> Result<Response, Problem> {
    lock(caller, uri, parameters).await
}

/// Resign, or stop campaigning
#[cfg_attr(test, utoipa::path(delete, path = "/v1/elections/{*name}", tag = "Leases and locks",
    params(("name" = String, Path), UnlockParameters),
    responses(
        (status = 204, description = "The caller is no longer the leader or a candidate."),
        (status = 404, description = "This lease is neither the leader nor a candidate."),
    ),
))]
pub(super) async fn resign(
    caller: HttpCaller,
    uri: Uri,
    parameters: Query<UnlockParameters>,
) -> Result<StatusCode, Problem> {
    unlock(caller, uri, parameters).await
}

fn queue_of<'a>(client: &'a Router, uri: &Uri) -> LockQueue<'a> {
    LockQueue::named(client, path_rest(uri).unwrap_or_default())
}

enum LockState {
    Holds,
    Left,
    LeaseEnded,
}

/// Leaves the queue, unless `key` holds the lock. The deletion is conditional on the preceding key
/// in the queue, so it never releases a lock that a repeated request has just acquired.
async fn hold_or_leave(
    client: &Router,
    queue: &LockQueue<'_>,
    key: &Key,
    (lease, token): (LeaseId, Revision),
) -> Result<LockState, Error> {
    loop {
        let (items, _) = queue.read_with(true, ReadOptions::default()).await?;
        let before = match items.iter().position(|it| it.key == *key && it.created == token) {
            // Another request with this lease may have left the queue.
            None => {
                let ends = Leases::of_key(client, key).ends(lease, DEFAULT_TIMEOUT).await?;
                return Ok(if ends.is_some() { LockState::Left } else { LockState::LeaseEnded });
            }
            Some(0) => return Ok(LockState::Holds),
            Some(at) => &items[at - 1],
        };
        let compares = vec![
            held_condition(before.key.clone(), before.created),
            held_condition(key.clone(), token),
        ];
        if client.txn(Txn { compares, ..Txn::delete(key) }).await?.result.succeeded {
            return Ok(LockState::Left);
        }
    }
}

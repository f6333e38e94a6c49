//! The operations on one key other than read, write and delete: counters, TTLs and events.

use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use quorate_client::router::command::{Add, Lifetime, Operation, OperationResult, Put, Txn};
use quorate_client::{Client, TimeToLive};
use serde::{Deserialize, Serialize};

use super::json::{Applied, respond};
use super::keys::{apply, no_such_key};
use super::parameters::key_of;
#[cfg(test)]
use super::schemas::{IfAbsent, IfMatch, RawValue};
use crate::caller::HttpCaller;
use crate::input::{NoParameters, Query, Time, Upload};
use crate::problem::{Code, Problem};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct AddParameters {
    /// The integer to add. A negative one subtracts. The default is 1.
    #[cfg_attr(test, param(pattern = "^-?[0-9]{1,18}$"))]
    amount: Option<String>,
    /// The time to live if this request creates the key. An existing key keeps its TTL.
    ttl: Option<Time>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Counter {
    /// The new value of the counter.
    value: i64,
    revision: u64,
}

/// Add to a counter
///
/// A counter is a key whose value is a decimal integer. A missing key counts as 0.
#[cfg_attr(test, utoipa::path(post, path = "/v1/add/{*key}", tag = "Keys",
    params(("key" = String, Path), AddParameters, IfMatch, IfAbsent),
    responses(
        (status = 200, description = "The counter was changed.", body = Counter),
        (status = 412, description = "The condition was not met."),
        (status = 422, description = "The value is not an integer, or the sum would overflow."),
    ),
))]
pub(super) async fn add(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Query(AddParameters { amount, ttl }): Query<AddParameters>,
) -> Result<Response, Problem> {
    let amount = amount.map_or(Ok(1), |text| text.parse());
    let amount =
        amount.map_err(|_| Problem::malformed("give the amount as an integer, as in ?amount=5"))?;
    let ttl = ttl.map(Time::ttl).transpose()?.map(Into::into);
    let key = key_of(&uri, None)?;
    let add = Operation::Add(Add { key: key.clone(), amount, ttl });
    let result = apply(&caller.client, &key, &headers, Txn::of([add])).await?;
    let [OperationResult::Add(value)] = result.results[..] else {
        return Err(Problem::new(Code::OutcomeUnknown, "the response has no sum; read the key"));
    };
    Ok(respond(&Counter { value, revision: result.revision.0 }))
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct ExpireParameters {
    /// The new time to live.
    ttl: Time,
}

/// Set the TTL of a key
#[cfg_attr(test, utoipa::path(post, path = "/v1/expire/{*key}", tag = "Keys",
    params(("key" = String, Path), ExpireParameters, IfMatch),
    responses(
        (status = 200, description = "The key has the new TTL, and its old value.", body = Applied),
        (status = 412, description = "The condition was not met."),
        (status = 404, description = "The key does not exist."),
    ),
))]
pub(super) async fn expire(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Query(ExpireParameters { ttl }): Query<ExpireParameters>,
) -> Result<Response, Problem> {
    set_lifetime(&caller, &uri, &headers, Lifetime::Ttl(ttl.ttl()?.into())).await
}

/// Remove the TTL of a key
#[cfg_attr(test, utoipa::path(post, path = "/v1/keep/{*key}", tag = "Keys",
    params(("key" = String, Path), IfMatch),
    responses(
        (status = 200, description = "The key no longer expires.", body = Applied),
        (status = 412, description = "The condition was not met."),
        (status = 404, description = "The key does not exist."),
    ),
))]
pub(super) async fn keep(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    set_lifetime(&caller, &uri, &headers, Lifetime::PERMANENT).await
}

async fn set_lifetime(
    caller: &HttpCaller,
    uri: &Uri,
    headers: &HeaderMap,
    lifetime: Lifetime,
) -> Result<Response, Problem> {
    let key = key_of(uri, None)?;
    let put = Operation::Put(Put { lifetime, ..Put::touch(key.clone()) });
    let revision = apply(&caller.client, &key, headers, Txn::of([put])).await?.revision.0;
    Ok(respond(&Applied { revision }))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Remaining {
    /// The key lives for at least this many milliseconds after the request was sent. `null` if it
    /// does not expire.
    remaining_ms: Option<u64>,
}

/// Read the remaining TTL of a key
#[cfg_attr(test, utoipa::path(get, path = "/v1/ttl/{*key}", tag = "Keys",
    params(("key" = String, Path)),
    responses(
        (status = 200, description = "The key exists.", body = Remaining),
        (status = 404, description = "The key does not exist."),
    ),
))]
pub(super) async fn ttl(
    caller: HttpCaller,
    uri: Uri,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let key = key_of(&uri, None)?;
    let remaining_ms = match Client::from(caller.client.clone()).ttl(&key).await? {
        TimeToLive::NoKey => return Err(no_such_key(&key)),
        TimeToLive::Permanent => None,
        TimeToLive::Remaining(left) => Some(left.as_millis() as u64),
    };
    Ok(respond(&Remaining { remaining_ms }))
}

/// Publish an event
///
/// No key is changed. Watches on the key receive the body if they ask for events.
#[cfg_attr(test, utoipa::path(post, path = "/v1/publish/{*key}", tag = "Keys",
    params(("key" = String, Path), IfMatch),
    request_body(content = Option<RawValue>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The event was published.", body = Applied),
        (status = 412, description = "The condition was not met."),
    ),
))]
pub(super) async fn publish(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    _: Query<NoParameters>,
    Upload(value): Upload,
) -> Result<Response, Problem> {
    let key = key_of(&uri, None)?;
    let revision =
        apply(&caller.client, &key, &headers, Txn::publish(&key, value)).await?.revision.0;
    Ok(respond(&Applied { revision }))
}

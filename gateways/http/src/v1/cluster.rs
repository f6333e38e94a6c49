//! The status of the cluster, and tokens for its users.

use axum::body::HttpBody as _;
use axum::extract::{FromRequest as _, Request};
use axum::response::Response;
use quorate_admin::health::{Health, ShardsHealth};
use quorate_admin::{Usage, events};
use quorate_client::router::ReadOptions;
use quorate_gateway::{Credentials, PAGE_BYTES, TOKEN_TTL};
use quorate_protocol::metrics::now_ms;
use serde::{Deserialize, Serialize};

use super::json::respond;
use crate::CLUSTER_TIMEOUT;
use crate::caller::{HttpCaller, arrival_of};
use crate::input::{JsonBody, NoParameters, Query, Time};
use crate::problem::{Code, Problem};

/// Read the status of the cluster
///
/// The response is the same as the output of `quorate status --json`. The status code is 200 even
/// during an outage, so check the field `serves`.
#[cfg_attr(test, utoipa::path(get, path = "/v1/status", tag = "Cluster",
    responses((status = 200, description = "The status of the cluster.", body = Object)),
))]
pub(super) async fn status(
    caller: HttpCaller,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let _room = caller.reserve_response(PAGE_BYTES).await?;
    let _turn = caller.turn_to_survey().await;
    let health = Health::diagnose(&caller.client, CLUSTER_TIMEOUT).await;
    let usage = Usage::take(&caller.client, &health, CLUSTER_TIMEOUT).await;
    let shards = ShardsHealth::take(&caller.client, &health, CLUSTER_TIMEOUT).await;
    Ok(respond(&usage.status_json(&health, shards.as_ref())))
}

/// List past failovers, outages and changes of the members
///
/// The list `events` has the objects that `quorate events --json` prints, oldest first.
#[cfg_attr(test, utoipa::path(get, path = "/v1/events", tag = "Cluster",
    responses((status = 200, description = "The last 64 events.", body = Object)),
))]
pub(super) async fn list_events(
    caller: HttpCaller,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let _room = caller.reserve_response(PAGE_BYTES).await?;
    let _turn = caller.turn_to_survey().await;
    let found = Health::take(&caller.client, CLUSTER_TIMEOUT).await.found.server;
    let (_, server) = found.map_err(|why| Problem::new(Code::Unavailable, why.to_string()))?;
    let events: Vec<_> = server.events.iter().map(events::json).collect();
    Ok(respond(&serde_json::json!({ "events": events })))
}

/// Read your own name, permissions and quotas
///
/// The response is the same as the output of `quorate whoami --json`.
#[cfg_attr(test, utoipa::path(get, path = "/v1/whoami", tag = "Cluster",
    responses((status = 200, description = "The caller's description.", body = Object)),
))]
pub(super) async fn whoami(
    caller: HttpCaller,
    _: Query<NoParameters>,
) -> Result<Response, Problem> {
    let _room = caller.reserve_response(PAGE_BYTES).await?;
    Ok(respond(&quorate_admin::whoami::json(&caller.client.whoami(ReadOptions::default()).await?)))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(as = Token))]
struct IssuedLogin {
    /// The token for the header `Authorization: Bearer TOKEN`. Every machine accepts it.
    token: String,
    /// The time until the token expires, in milliseconds. Changing the password invalidates it
    /// earlier.
    remaining_ms: u64,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct NewToken {
    /// The time until the token expires. The default and the maximum is one day.
    ttl: Option<Time>,
}

/// Exchange a password for a token
///
/// Checking a password is slow on purpose, and an attacker who guesses it can delay the check. Checking a token is fast.
#[cfg_attr(test, utoipa::path(post, path = "/v1/token", tag = "Cluster", security(("password" = [])),
    request_body = Option<NewToken>,
    responses(
        (status = 200, description = "The new token.", body = IssuedLogin),
        (status = 401, description = "The user or the password is wrong."),
    ),
))]
pub(super) async fn token(
    caller: HttpCaller,
    _: Query<NoParameters>,
    request: Request,
) -> Result<Response, Problem> {
    let Credentials::Password { name, password } = &arrival_of(request.extensions()).credentials
    else {
        let why = "send a user name and password with Basic authentication, as `curl -u` does";
        return Err(Problem::new(Code::Unauthenticated, why));
    };
    let (name, password) = (name.clone(), password.clone());
    let NewToken { ttl } = match request.body().is_end_stream() {
        true => NewToken::default(),
        false => JsonBody::from_request(request, &()).await?.0,
    };
    let ttl = ttl.map_or(TOKEN_TTL, |it| it.0);
    if ttl.is_zero() || ttl > TOKEN_TTL {
        return Err(Problem::new(Code::Invalid, "the `ttl` of a token must be from 1ms to 1d"));
    }
    let logins = &caller.gateway.logins;
    let (token, until_ms) =
        logins.issue_token(&caller.ticket.visitor, (&name, &password), ttl).await?;
    Ok(respond(&IssuedLogin { token, remaining_ms: until_ms.saturating_sub(now_ms()) }))
}

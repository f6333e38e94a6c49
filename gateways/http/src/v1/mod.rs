//! The API below `/v1`; see `docs/reference/http-api.md`. A test generates the OpenAPI document from the handlers
//! and their types, so their doc comments are the user-facing reference.
//!
//! The modules are:
//! * `keys`, `list`, `history`: one key, a page of keys, and the history of a key.
//! * `operations`: counters, TTLs and events.
//! * `watch`: changes as server-sent events.
//! * `position`: event ids and continuation tokens.
//! * `txn`, `leases`, `locks`: transactions, leases and locks.
//! * `cluster`: the cluster status, its events, and login tokens.
//! * `json`, `parameters`: the JSON types and the parameters that several handlers share.
//! * `schemas`, `openapi`: that test, and the parts of the document that belong to no handler.

mod keys;
mod operations;
mod list;
mod history;
mod watch;
mod position;
mod txn;
mod leases;
mod locks;
mod cluster;
mod json;
mod parameters;
#[cfg(test)]
mod schemas;
#[cfg(test)]
mod openapi;

use std::sync::Arc;

use axum::Router;
use axum::routing::{get, post};

use crate::gateway::Gateway;

/// The OpenAPI document. It is generated ahead of time, because the generator takes long to compile.
pub(crate) const DOCUMENT: &str = include_str!("../../../../docs/reference/openapi.json");

/// Returns the routes of the API. Each handler must also be listed in `openapi`.
pub(crate) fn routes() -> Router<Arc<Gateway>> {
    Router::new()
        .route("/v1/kv/{*key}", get(keys::read).put(keys::write).delete(keys::delete))
        .route("/v1/kv", get(list::list).put(keys::write_named).delete(keys::delete_named))
        .route("/v1/add/{*key}", post(operations::add))
        .route("/v1/expire/{*key}", post(operations::expire))
        .route("/v1/keep/{*key}", post(operations::keep))
        .route("/v1/ttl/{*key}", get(operations::ttl))
        .route("/v1/publish/{*key}", post(operations::publish))
        .route("/v1/history/{*key}", get(history::history))
        .route("/v1/history", get(history::history_of_named))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/txn", post(txn::txn))
        .route("/v1/leases", post(leases::grant))
        .route("/v1/leases/{id}", get(leases::describe).delete(leases::revoke))
        .route("/v1/leases/{id}/renew", post(leases::renew))
        .route("/v1/locks/{*name}", get(locks::holder).post(locks::lock).delete(locks::unlock))
        .route("/v1/elections/{*name}", get(locks::leader).post(locks::elect).delete(locks::resign))
        .route("/v1/status", get(cluster::status))
        .route("/v1/events", get(cluster::list_events))
        .route("/v1/whoami", get(cluster::whoami))
        .route("/v1/token", post(cluster::token))
}

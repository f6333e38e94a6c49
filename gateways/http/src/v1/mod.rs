//! The API below `/v1`; see `docs/reference/http-api.md`. The routes and the OpenAPI document are generated from the
//! same declarations, so the doc comments on the handlers and their types are the user-facing reference.
//!
//! The modules are:
//! * `keys`, `list`, `history`: one key, a page of keys, and the history of a key.
//! * `operations`: counters, TTLs and events.
//! * `watch`: changes as server-sent events.
//! * `position`: event ids and continuation tokens.
//! * `txn`, `leases`, `locks`: transactions, leases and locks.
//! * `cluster`: the cluster status, its events, and login tokens.
//! * `json`, `parameters`: the JSON types and the parameters that several handlers share.
//! * `openapi`: the parts of the OpenAPI document that belong to no handler.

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
mod openapi;

use std::sync::Arc;

use axum::Router;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::gateway::Gateway;

/// The routes of the API, and its OpenAPI document.
pub(crate) struct Api {
    pub(crate) routes: Router<Arc<Gateway>>,
    pub(crate) document: String,
}

impl Api {
    pub(crate) fn new() -> Self {
        let (routes, document) = OpenApiRouter::with_openapi(openapi::head())
            .routes(routes!(keys::read, keys::write, keys::delete))
            .routes(routes!(list::list, keys::write_named, keys::delete_named))
            .routes(routes!(operations::add))
            .routes(routes!(operations::expire))
            .routes(routes!(operations::keep))
            .routes(routes!(operations::ttl))
            .routes(routes!(operations::publish))
            .routes(routes!(history::history))
            .routes(routes!(history::history_of_named))
            .routes(routes!(watch::watch))
            .routes(routes!(txn::txn))
            .routes(routes!(leases::grant))
            .routes(routes!(leases::describe, leases::revoke))
            .routes(routes!(leases::renew))
            .routes(routes!(locks::holder, locks::lock, locks::unlock))
            .routes(routes!(locks::leader, locks::elect, locks::resign))
            .routes(routes!(cluster::status))
            .routes(routes!(cluster::list_events))
            .routes(routes!(cluster::whoami))
            .routes(routes!(cluster::token))
            .split_for_parts();
        Self { routes, document: openapi::finish(&document) }
    }
}

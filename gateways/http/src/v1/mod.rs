//! The API below `/v1`: see `docs/reference/http-api.md`. Its routes and its OpenAPI document are made from the same declarations, so
//! the comments on handlers and on their types are the reference for its users.
//!
//! * `keys`: one key; `list`: a page of keys; `history`: the past of a key.
//! * `watch`: changes as server-sent events; `position`: event ids and continuations.
//! * `txn`, `leases`, `locks`: transactions, leases and locks.
//! * `cluster`: the status, and tokens.
//! * `json`: the JSON that several of these share; `parameters`: the same for parameters.
//! * `openapi`: the parts of the document that belong to no handler.

mod keys;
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
    pub(crate) with_login: Router<Arc<Gateway>>,
    pub(crate) without_login: Router<Arc<Gateway>>,
    pub(crate) document: String,
}

impl Api {
    pub(crate) fn new() -> Self {
        let (with_login, mut document) = OpenApiRouter::with_openapi(openapi::head())
            .routes(routes!(keys::read, keys::write, keys::delete))
            .routes(routes!(list::list, keys::write_named, keys::delete_named))
            .routes(routes!(history::history))
            .routes(routes!(history::history_of_named))
            .routes(routes!(watch::watch))
            .routes(routes!(txn::txn))
            .routes(routes!(leases::grant))
            .routes(routes!(leases::describe, leases::revoke))
            .routes(routes!(leases::renew))
            .routes(routes!(locks::holder, locks::lock, locks::unlock))
            .routes(routes!(cluster::status))
            .split_for_parts();
        let (without_login, more) =
            OpenApiRouter::new().routes(routes!(cluster::token)).split_for_parts();
        document.merge(more);
        Self { with_login, without_login, document: openapi::finish(&document) }
    }
}

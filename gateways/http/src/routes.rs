//! The routes of the HTTP port.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use axum::{Extension, Router};

use crate::dashboard::Recorder;
use crate::gateway::Gateway;
use crate::problem::{Code, Problem};
use crate::{caller, dashboard, guard, health, input, metrics, page, v1};

/// The dashboard's content security policy: no external resources, no inline scripts, and no framing.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

pub(crate) fn all(gateway: &Arc<Gateway>, recorder: Arc<Recorder>) -> Router {
    let document = ([(CONTENT_TYPE, "application/json")], v1::DOCUMENT);
    v1::routes()
        .route_layer(from_fn(input::refuse_unused))
        .route("/api/cluster", get(dashboard::cluster).layer(Extension(recorder)))
        .route("/api/trace", post(dashboard::trace::record))
        .route("/api/{section}", get(dashboard::section))
        .route_layer(from_fn_with_state(gateway.clone(), caller::admit))
        .route("/v1/openapi.json", get(move || std::future::ready(document.clone())))
        // Load balancers check with GET, HEAD or OPTIONS.
        .route("/healthz", any(health::healthz))
        .route("/readyz", any(health::readyz))
        .route("/metrics", any(metrics::serve))
        .method_not_allowed_fallback(wrong_method)
        .fallback(file)
        .layer(from_fn_with_state(gateway.clone(), guard::check))
        .with_state(gateway.clone())
}

async fn wrong_method(method: Method) -> Problem {
    let hint = if method == Method::POST { ". To write a key, use PUT" } else { "" };
    let why = format!(
        "this path does not support {method}; use a method listed in the Allow header{hint}"
    );
    Problem::new(Code::Invalid, why).with_status(StatusCode::METHOD_NOT_ALLOWED)
}

async fn file(State(gateway): State<Arc<Gateway>>, uri: Uri) -> Response {
    let Some((text, kind)) = page::file(uri.path(), &gateway.config.extensions) else {
        let why = "this path does not exist; use /v1/kv/KEY for a key and /v1/kv?prefix=PREFIX \
            for a list. /v1/openapi.json describes the whole API. The other paths are /, \
            /healthz, /readyz and /metrics";
        return Problem::new(Code::Invalid, why).with_status(StatusCode::NOT_FOUND).into_response();
    };
    ([(CONTENT_TYPE, kind), (CONTENT_SECURITY_POLICY, PAGE_POLICY)], text).into_response()
}

//! The parts of the OpenAPI document that belong to no handler.

use quorate_admin::json::to_json;
use serde_json::{Map, Value as Json, json};
use utoipa::OpenApi;

use super::parameters::{Consistency, LeaseName};
use crate::input::{Flag, Limit, RevisionParameter, Time};
use crate::problem::{CONTENT_TYPE_PROBLEM, Problem};

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Quorate",
        version = "1",
        description = "The HTTP API of Quorate, a replicated, linearizable key-value store. \
            Authentication is required only if access control is enabled. A user can also \
            authenticate with a TLS client certificate.",
        license(name = "MIT OR Apache-2.0"),
    ),
    components(schemas(Problem, Time, RevisionParameter, Limit, Flag, Consistency, LeaseName))
)]
struct Head;

pub(super) fn head() -> utoipa::openapi::OpenApi {
    Head::openapi()
}

/// Adds the security schemes and the error responses that all operations share.
pub(super) fn finish(document: &utoipa::openapi::OpenApi) -> String {
    let mut document = to_json(document);
    document["components"]["securitySchemes"] = json!({
        "password": { "type": "http", "scheme": "basic" },
        "token": { "type": "http", "scheme": "bearer" },
    });
    document["security"] = json!([{}, { "password": [] }, { "token": [] }]);
    let mut paths = Map::new();
    for (path, mut operations) in document["paths"].as_object().cloned().unwrap_or_default() {
        for operation in operations.as_object_mut().into_iter().flat_map(Map::values_mut) {
            add_errors(&mut operation["responses"]);
        }
        // OpenAPI has no notation for a parameter that may contain slashes.
        paths.insert(path.replace("{*", "{"), operations);
    }
    document["paths"] = paths.into();
    format!("{document:#}\n")
}

fn add_errors(responses: &mut Json) {
    responses["4XX"] = json!({ "description": "The request was refused, and changed nothing." });
    responses["5XX"] =
        json!({ "description": "The cluster is unavailable or full. See `outcome`." });
    for (status, response) in responses.as_object_mut().into_iter().flatten() {
        if status.starts_with(['4', '5']) {
            let schema = json!({ "schema": { "$ref": "#/components/schemas/Problem" } });
            response["content"] = json!({ CONTENT_TYPE_PROBLEM: schema });
        }
    }
}

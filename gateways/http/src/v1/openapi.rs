//! Generates `docs/reference/openapi.json`.

use quorate_admin::json::to_json;
use serde_json::{Map, Value as Json, json};
use utoipa::{OpenApi, ToSchema};

use super::parameters::{Consistency, LeaseName};
use super::{DOCUMENT, cluster, history, keys, leases, list, locks, operations, txn, watch};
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
    paths(
        keys::read,
        keys::write,
        keys::delete,
        list::list,
        keys::write_named,
        keys::delete_named,
        operations::add,
        operations::expire,
        operations::keep,
        operations::ttl,
        operations::publish,
        history::history,
        history::history_of_named,
        watch::watch,
        txn::txn,
        leases::grant,
        leases::describe,
        leases::revoke,
        leases::renew,
        locks::holder,
        locks::lock,
        locks::unlock,
        locks::leader,
        locks::elect,
        locks::resign,
        cluster::status,
        cluster::list_events,
        cluster::whoami,
        cluster::token,
    ),
    components(schemas(Problem, Time, RevisionParameter, Limit, Flag, Consistency, LeaseName))
)]
struct Api;

impl utoipa::PartialSchema for LeaseName {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        utoipa::openapi::ObjectBuilder::new()
            .schema_type(utoipa::openapi::Type::String)
            .description(Some("The id of a lease, as returned by `POST /v1/leases`."))
            .pattern(Some(r"^l[1-9][0-9]{0,18}(\.([A-Za-z0-9_-]{4})*([A-Za-z0-9_-][AQgw]|[A-Za-z0-9_-]{2}[AEIMQUYcgkosw048])?)?$"))
            .into()
    }
}

impl ToSchema for LeaseName {}

#[test]
fn the_document_in_the_repository_is_current() {
    let generated = finish(&Api::openapi());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/openapi.json");
        std::fs::write(file, generated).unwrap();
    } else {
        assert!(generated == DOCUMENT, "run this with UPDATE_GOLDENFILES=1");
    }
}

/// Adds the security schemes and the error responses that all operations share.
fn finish(document: &utoipa::openapi::OpenApi) -> String {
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

//! Reads, writes and deletes one key.

use axum::http::header::{CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use quorate_client::router::Router;
use quorate_client::router::command::{
    Compare, Get, Item, Lifetime, Operation, Put, Range, Relation, Target, Txn, TxnResult,
};
use quorate_client::{Key, Revision};
use quorate_gateway::PAGE_BYTES;
use serde::Deserialize;

use super::json::{Applied, respond};
use super::parameters::{Consistency, LeaseName, key_of, lifetime_of, read_options};
#[cfg(test)]
use super::schemas::{IfAbsent, IfMatch, RawValue};
use crate::caller::HttpCaller;
use crate::input::{Flag, Query, RevisionParameter, Time, Upload, etag_revision, is_set};
use crate::problem::{Code, Problem};

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct ReadParameters {
    /// Reads the key as it was at this revision.
    pub(super) at: Option<RevisionParameter>,
    pub(super) level: Option<Consistency>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct WriteParameters {
    #[cfg_attr(test, param(ignore))]
    #[cfg_attr(test, param(value_type = Option<String>))]
    key: Option<Bytes>,
    /// Deletes the key after this time to live.
    ttl: Option<Time>,
    /// Deletes the key when this lease expires or is revoked.
    lease: Option<LeaseName>,
    /// Keeps the lease or time to live of an existing key. Without `ttl`, `lease` or `keep_lease`,
    /// the key becomes permanent.
    keep_lease: Option<Flag>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteParameters {
    /// Accepted only so that the error can explain how to delete a prefix.
    prefix: Option<Bytes>,
    key: Option<Bytes>,
}

/// Read a key
#[cfg_attr(test, utoipa::path(get, path = "/v1/kv/{*key}", tag = "Keys",
    params(
        ("key" = String, Path, description = "The key. It may contain slashes."),
        ReadParameters,
        ("If-None-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?"[0-9]{1,19}"|[0-9]{1,19})$"#,
            description = "An ETag. The response is 304 if the key still has it."),
    ),
    responses(
        (status = 200, description = "The value.", body = RawValue, content_type = "application/octet-stream",
            headers(("ETag" = String, description = "The revision of the key, in quotes."))),
        (status = 304, description = "The key has not changed."),
        (status = 404, description = "The key does not exist."),
        (status = 410, description = "The revision `at` was compacted."),
    ),
))]
pub(super) async fn read(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Query(parameters): Query<ReadParameters>,
) -> Result<Response, Problem> {
    read_key(&caller, key_of(&uri, None)?, &headers, parameters).await
}

pub(super) async fn read_key(
    caller: &HttpCaller,
    key: Key,
    headers: &HeaderMap,
    ReadParameters { at, level }: ReadParameters,
) -> Result<Response, Problem> {
    let wanted = Tag::of(headers, &IF_MATCH)?;
    let known = Tag::of(headers, &IF_NONE_MATCH)?;
    let get = Get { at: at.map(|it| it.0), ..Get::of(Range::Key(key.clone())) };
    let options = read_options(caller, level)?;
    let read = || caller.client.get(get.clone(), options);
    let ((mut got, _), _room) =
        caller.read(PAGE_BYTES, read, |(got, _)| got.items.iter().map(Item::bytes).sum()).await?;
    let item = got.items.pop().ok_or_else(|| no_such_key(&key))?;
    if wanted.is_some_and(|tag| !tag.matches(item.modified)) {
        return Err(condition_failed(Some(item.modified)));
    }
    if known.is_some_and(|tag| tag.matches(item.modified)) {
        return Ok((StatusCode::NOT_MODIFIED, etag(item.modified)).into_response());
    }
    let kind = [(CONTENT_TYPE, "application/octet-stream")];
    Ok((kind, etag(item.modified), item.value.as_bytes().to_vec()).into_response())
}

/// Write a key
///
/// The body is stored unchanged, regardless of its `Content-Type`.
#[cfg_attr(test, utoipa::path(put, path = "/v1/kv/{*key}", tag = "Keys",
    params(("key" = String, Path, description = "The key. It may contain slashes."), WriteParameters, IfMatch, IfAbsent),
    request_body(content = Option<RawValue>, content_type = "application/octet-stream"),
    responses(
        (status = 200, description = "The key was written.", body = Applied,
            headers(("ETag" = String, description = "The new revision of the key, in quotes."))),
        (status = 409, description = "The lease has expired or was revoked."),
        (status = 412, description = "A condition was not met."),
        (status = 413, description = "The value is too large."),
    ),
))]
pub(super) async fn write(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Query(WriteParameters { key, ttl, lease, keep_lease }): Query<WriteParameters>,
    Upload(value): Upload,
) -> Result<Response, Problem> {
    let key = key_of(&uri, key)?;
    let lifetime = match (lifetime_of(ttl, lease.as_ref())?, is_set(keep_lease)) {
        (lifetime, false) => lifetime,
        (Lifetime::PERMANENT, true) => Lifetime::Unchanged,
        (_, true) => {
            let why = "`keep_lease` cannot be combined with `ttl` or `lease`; specify only one";
            return Err(Problem::new(Code::Invalid, why));
        }
    };
    let put = Operation::Put(Put { lifetime, ..Put::of(key.clone(), value.into()) });
    let revision = apply(&caller.client, &key, &headers, Txn::of([put])).await?.revision;
    Ok((etag(revision), respond(&Applied { revision: revision.0 })).into_response())
}

/// Write a key given as a query parameter
#[cfg_attr(test, utoipa::path(put, path = "/v1/kv", tag = "Keys",
    params(("key" = String, Query, description = "The key, percent-encoded."), WriteParameters, IfMatch, IfAbsent),
    request_body(content = Option<RawValue>, content_type = "application/octet-stream"),
    responses((status = 200, description = "The same responses as for `PUT /v1/kv/{key}`.", body = Applied)),
))]
pub(super) async fn write_named(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    parameters: Query<WriteParameters>,
    value: Upload,
) -> Result<Response, Problem> {
    write(caller, uri, headers, parameters, value).await
}

/// Delete a key
///
/// To delete all keys with a prefix, use a transaction.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/kv/{*key}", tag = "Keys",
    params(("key" = String, Path, description = "The key. It may contain slashes."), IfMatch),
    responses(
        (status = 200, description = "The key was deleted.", body = Applied),
        (status = 404, description = "The key does not exist."),
        (status = 412, description = "The condition was not met."),
    ),
))]
pub(super) async fn delete(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    Query(DeleteParameters { key, prefix }): Query<DeleteParameters>,
) -> Result<Response, Problem> {
    if prefix.is_some() {
        let why =
            r#"to delete a prefix, POST {"then": [{"delete": {"prefix": PREFIX}}]} to /v1/txn"#;
        return Err(Problem::malformed(why));
    }
    let key = key_of(&uri, key)?;
    let result = apply(&caller.client, &key, &headers, Txn::delete(&key)).await?;
    if result.deleted() == 0 {
        return Err(no_such_key(&key));
    }
    Ok(respond(&Applied { revision: result.revision.0 }))
}

/// Delete a key given as a query parameter
#[cfg_attr(test, utoipa::path(delete, path = "/v1/kv", tag = "Keys",
    params(("key" = String, Query, description = "The key, percent-encoded."), IfMatch),
    responses((status = 200, description = "The same responses as for `DELETE /v1/kv/{key}`.", body = Applied)),
))]
pub(super) async fn delete_named(
    caller: HttpCaller,
    uri: Uri,
    headers: HeaderMap,
    parameters: Query<DeleteParameters>,
) -> Result<Response, Problem> {
    delete(caller, uri, headers, parameters).await
}

/// Runs a change of one key if the conditions in the headers hold.
pub(super) async fn apply(
    client: &Router,
    key: &Key,
    headers: &HeaderMap,
    mut txn: Txn,
) -> Result<TxnResult, Problem> {
    let compares = conditions(key, headers)?;
    // Read the key only if there is a condition, so that an unconditional write needs no read
    // permission.
    if !compares.is_empty() {
        let current = Get { keys_only: true, ..Get::of(Range::Key(key.clone())) };
        txn.compares = compares;
        txn.otherwise = vec![Operation::Get(current)];
    }
    let result = client.txn(txn).await?.result;
    if result.succeeded {
        Ok(result)
    } else {
        Err(condition_failed(result.item().map(|it| it.modified)))
    }
}

pub(super) fn no_such_key(key: &Key) -> Problem {
    let hint = match key.as_bytes().ends_with(b"/") {
        true => {
            "; GET /v1/kv?prefix= lists the keys with this prefix, and POST /v1/txn can delete \
             them"
        }
        false => "",
    };
    Problem::new(Code::NotFound, format!("the key {key} does not exist{hint}"))
}

fn condition_failed(current: Option<Revision>) -> Problem {
    quorate_client::Error::Conflict { current }.into()
}

fn etag(revision: Revision) -> [(HeaderName, String); 1] {
    [(ETAG, format!("\"{}\"", revision.0))]
}

/// The value of `If-Match` or `If-None-Match`. A missing key matches no tag.
#[derive(Clone, Copy)]
enum Tag {
    Any,
    Revision(Revision),
}

impl Tag {
    fn of(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Self>, Problem> {
        let values: Vec<_> =
            headers.get_all(name).iter().map(|it| it.to_str().unwrap_or_default()).collect();
        let tag = match values[..] {
            [] => return Ok(None),
            ["*"] => Some(Self::Any),
            [text] => etag_revision(text).map(Self::Revision),
            _ => None,
        };
        let why = || format!("the header {name} takes * or one ETag, such as \"42\"");
        tag.map(Some).ok_or_else(|| Problem::malformed(why()))
    }

    fn matches(self, current: Revision) -> bool {
        !matches!(self, Self::Revision(revision) if revision != current)
    }
}

fn conditions(key: &Key, headers: &HeaderMap) -> Result<Vec<Compare>, Problem> {
    if headers.contains_key(IF_UNMODIFIED_SINCE) {
        return Err(Problem::malformed(
            "If-Unmodified-Since is not supported; use If-Match with an ETag",
        ));
    }
    let revision_is = |relation, revision| Compare {
        range: Range::Key(key.clone()),
        relation,
        target: Target::Modified(revision),
    };
    // A missing key has the revision zero.
    let missing = Revision(0);
    let mut compares = Vec::new();
    if let Some(tag) = Tag::of(headers, &IF_MATCH)? {
        compares.push(revision_is(Relation::NotEqual, missing));
        if let Tag::Revision(revision) = tag {
            compares.push(revision_is(Relation::Equal, revision));
        }
    }
    match Tag::of(headers, &IF_NONE_MATCH)? {
        Some(Tag::Any) => compares.push(revision_is(Relation::Equal, missing)),
        Some(Tag::Revision(revision)) if revision != missing => {
            compares.push(revision_is(Relation::NotEqual, revision));
        }
        _ => {}
    }
    Ok(compares)
}

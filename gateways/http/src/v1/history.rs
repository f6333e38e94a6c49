//! The past changes of a key.

use std::collections::VecDeque;

use axum::http::Uri;
use axum::response::Response;
use bytes::Bytes;
use quorate_client::router::command::Txn;
use quorate_client::router::{Changes, ReadOptions};
use quorate_client::{DEFAULT_TIMEOUT, Error};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::json::{Change, respond, size};
use super::parameters::key_of;
use crate::caller::HttpCaller;
use crate::input::{Limit, Query, RevisionParameter};
use crate::problem::{Code, Problem};

const LIMIT_DEFAULT: Limit = Limit(100);

/// The maximum size of a response. Older changes are left for the next page.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct HistoryParameters {
    #[cfg_attr(test, param(ignore))]
    #[cfg_attr(test, param(value_type = Option<String>))]
    key: Option<Bytes>,
    /// The maximum number of changes to return. The default is 100.
    limit: Option<Limit>,
    /// Returns only changes before this revision. To get the next page, pass the revision of the
    /// oldest change received so far.
    before: Option<RevisionParameter>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct History {
    /// The changes, newest first. The last write of an existing key is included even if it was
    /// compacted from the history.
    changes: Vec<Change>,
    /// Whether there is another page.
    more: bool,
    /// Whether older changes, of any key, were compacted from the history.
    compacted: bool,
}

/// Read the past changes of a key
#[cfg_attr(test, utoipa::path(get, path = "/v1/history/{*key}", tag = "Changes",
    params(("key" = String, Path, description = "The key. It may contain slashes."), HistoryParameters),
    responses((status = 200, description = "The past changes of the key.", body = History)),
))]
pub(super) async fn history(
    caller: HttpCaller,
    uri: Uri,
    Query(HistoryParameters { key, limit, before }): Query<HistoryParameters>,
) -> Result<Response, Problem> {
    let key = key_of(&uri, key)?;
    let Limit(limit) = limit.unwrap_or(LIMIT_DEFAULT);
    let _room = caller.reserve_response(RESPONSE_BYTES_MAX).await?;
    let now = caller.client.query(Txn::get(&key), ReadOptions::default()).await?.result;
    let mut newest = VecDeque::new();
    let mut bytes = 0;
    let mut more = false;
    let reading = Changes::history(&caller.client, &key, &now, |changes| {
        for change in
            changes.into_iter().filter(|it| before.is_none_or(|before| it.revision < before.0))
        {
            bytes += size(&change);
            newest.push_front(change);
            let is_too_large = |count, bytes| count > 1 && bytes > RESPONSE_BYTES_MAX;
            while newest.len() > limit as usize || is_too_large(newest.len(), bytes) {
                bytes -= newest.pop_back().as_ref().map_or(0, size);
                more = true;
            }
        }
        Ok::<_, Error>(())
    });
    let late = |_| Problem::new(Code::Unavailable, "reading the history took too long; try again");
    let compacted = timeout(DEFAULT_TIMEOUT, reading).await.map_err(late)??.is_some();
    let changes = move || newest.iter().map(Change::from).collect();
    Ok(caller
        .convert(bytes, move || respond(&History { changes: changes(), more, compacted }))
        .await)
}

/// Read the past changes of a key given as a query parameter
#[cfg_attr(test, utoipa::path(get, path = "/v1/history", tag = "Changes",
    params(("key" = String, Query, description = "The key, percent-encoded."), HistoryParameters),
    responses((status = 200, description = "The past changes of the key.", body = History)),
))]
pub(super) async fn history_of_named(
    caller: HttpCaller,
    uri: Uri,
    parameters: Query<HistoryParameters>,
) -> Result<Response, Problem> {
    history(caller, uri, parameters).await
}

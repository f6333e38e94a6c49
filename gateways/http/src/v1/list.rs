//! Lists the keys with a prefix. All pages of a list come from the same snapshot.

use axum::http::HeaderMap;
use axum::response::Response;
use bytes::Bytes;
use quorate_client::router::Listing;
use quorate_client::router::command::{self, CommandError, Get, Range};
use quorate_client::{Error, Key};
use serde::{Deserialize, Serialize};

use super::json::{Item, respond};
use super::keys::{ReadParameters, read_key};
use super::parameters::{Consistency, read_options};
use super::position::{Scope, StreamPosition};
#[cfg(test)]
use super::schemas::RawValue;
use crate::caller::HttpCaller;
use crate::input::{Flag, Limit, Query, RevisionParameter, is_set};
use crate::problem::{Code, Problem};

const LIMIT_DEFAULT: Limit = Limit(1_000);

/// A page ends early once it has this size.
const PAGE_BYTES: usize = 512 << 10;

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct ListParameters {
    /// Lists the keys with this prefix. The default is all keys.
    #[cfg_attr(test, param(value_type = Option<String>))]
    prefix: Option<Bytes>,
    /// Starts the list at this key.
    #[cfg_attr(test, param(value_type = Option<String>))]
    from: Option<Bytes>,
    /// The maximum number of keys in this page. The default is 1,000. A page with large values has
    /// fewer keys.
    limit: Option<Limit>,
    /// Omits the values.
    keys_only: Option<Flag>,
    /// The field `next` of the previous page.
    page: Option<String>,
    /// Lists the keys as they were at this revision.
    at: Option<RevisionParameter>,
    level: Option<Consistency>,
    /// Reads this one key instead of a list, like `GET /v1/kv/{key}`. Use it for keys that cannot
    /// be written in a URL path.
    #[cfg_attr(test, param(value_type = Option<String>))]
    key: Option<Bytes>,
}

/// A page of keys, sorted bytewise.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Page {
    items: Vec<Item>,
    /// The value to pass as `page` to get the next page, or `null` on the last page.
    next: Option<String>,
    /// The position of this list in the history. Pass it as `after` to a watch with the same prefix
    /// to receive all later changes.
    position: String,
    /// Whether the list omits keys of the prefix that the user may not read. Check the first page.
    partial: bool,
}

/// List keys
///
/// All pages come from the same snapshot, which is taken when the first page is read. The list
/// has only the keys that the user may read, and fails only if the user may read none of the prefix.
#[cfg_attr(test, utoipa::path(get, path = "/v1/kv", tag = "Keys",
    params(ListParameters),
    responses(
        (status = 200, description = "A page of keys, or the value if `key` was given.",
            content((Page = "application/json"), (RawValue = "application/octet-stream"))),
        (status = 410, description = "The revision of the first page was compacted. Start the list again."),
    ),
))]
pub(super) async fn list(
    caller: HttpCaller,
    headers: HeaderMap,
    Query(parameters): Query<ListParameters>,
) -> Result<Response, Problem> {
    let ListParameters { prefix, from, limit, keys_only, page, at, level, key } = parameters;
    let client = &caller.client;
    if let Some(key) = key {
        if prefix.or(from).is_some() || limit.is_some() || keys_only.is_some() || page.is_some() {
            return Err(Problem::new(
                Code::Invalid,
                "the parameter `key` reads a single key, and can be combined only with the \
                 parameters `at` and `level`",
            ));
        }
        return read_key(&caller, key.into(), &headers, ReadParameters { at, level }).await;
    }
    let whole = Range::prefix(&prefix.unwrap_or_default().into());
    let scope = Scope::new(&caller, whole.clone(), false).await?;
    let options = read_options(&caller, level)?;
    let keys_only = is_set(keys_only);
    let listing = |get, options| Listing::new(client, get, options).readable_part_of(whole.clone());
    let mut partial = false;
    let mut position = match page {
        Some(page) => StreamPosition::decode(&page, scope)?,
        None => {
            // Take the snapshot of the whole prefix, so that a watch can continue from it.
            let get = Get { limit: Some(0), at: at.map(|it| it.0), ..Get::of(whole.clone()) };
            let mut listing = listing(get, options);
            listing.next().await?;
            partial = listing.is_partial();
            let newest = listing.first().expect("a page was read").result.revision;
            StreamPosition::new(scope, listing.cut(), at.map_or(newest, |it| it.0))
        }
    };
    let first = position.next_key.take().into_iter().chain(from.map(Key::from)).max();
    let range = whole.remaining(first.unwrap_or_default().max(whole.first().clone()), false);
    let get = Get { limit: Some(limit.unwrap_or(LIMIT_DEFAULT).0), keys_only, ..Get::of(range) };
    let read = || async {
        let get = get.clone();
        if get.range.is_empty() {
            Ok((Vec::new(), false))
        } else if client.is_sharded() {
            read_page(listing(get, options).as_of(position.cut())).await
        } else {
            let at = position.unsharded_revision()?;
            read_page(listing(Get { at: Some(at), ..get }, options.at_least(at))).await
        }
    };
    // JSON escapes can double a page.
    let json_bytes =
        |(items, _): &(Vec<_>, _)| 2 * items.iter().map(command::Item::bytes).sum::<usize>();
    let ((items, has_more), _room) = caller.read(4 * PAGE_BYTES, read, json_bytes).await?;
    let moment = position.encode();
    position.next_key = items.last().filter(|_| has_more).map(|last| last.key.successor());
    let next = position.next_key.is_some().then(|| position.encode());
    let bytes = items.iter().map(command::Item::bytes).sum();
    let items = move || items.iter().map(|item| Item::new(item, !keys_only)).collect();
    Ok(caller
        .convert(bytes, move || respond(&Page { items: items(), next, position: moment, partial }))
        .await)
}

/// Returns the items of a page, and whether more may follow.
async fn read_page(mut listing: Listing) -> Result<(Vec<command::Item>, bool), Problem> {
    let mut items = Vec::new();
    let mut bytes = 0;
    while bytes < PAGE_BYTES {
        let next = listing.next().await.map_err(|error| match error {
            Error::Failed(CommandError::Moved(_)) => Problem::new(
                Code::Compacted,
                "some keys have moved to another shard; list them again",
            ),
            error => error.into(),
        });
        let Some(next) = next? else { break };
        bytes += next.iter().map(command::Item::bytes).sum::<usize>();
        items.extend(next);
    }
    Ok((items, listing.more() || !listing.is_complete()))
}

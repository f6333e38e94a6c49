//! Cursors, and the amount of history that they keep from being compacted.

use std::cmp::Reverse;

use quorate_admin::json::to_json;
use quorate_client::Error;
use quorate_client::router::{Cursors, Router};
use serde::Serialize;
use serde_json::Value as Json;

use super::admin::describe;
use crate::CLUSTER_TIMEOUT;

/// The maximum number of cursors shown. The dashboard shows those that are furthest behind.
const CURSORS_MAX: usize = 100;

#[derive(Serialize)]
struct CursorJson<'a> {
    name: &'a str,
    keys: String,
    held: bool,
    set_at_ms: u64,
    behind: u64,
    history_bytes: u64,
    lost: bool,
}

#[derive(Serialize)]
struct CursorsJson<'a> {
    cursors: Vec<CursorJson<'a>>,
    count: usize,
}

/// The cursors of this user.
pub(super) async fn all(client: &Router) -> Result<Json, Error> {
    let mut all = Cursors::new(client).list(CLUSTER_TIMEOUT).await?;
    let count = all.len();
    all.sort_by_key(|it| Reverse(it.behind));
    all.truncate(CURSORS_MAX);
    all.sort_by(|one, other| one.cursor.name.cmp(&other.cursor.name));
    let cursors = all.iter().map(|it| CursorJson {
        name: it.cursor.name.as_str(),
        keys: describe(&it.cursor.range),
        held: it.is_held,
        set_at_ms: it.set_at.0,
        behind: it.behind,
        history_bytes: it.history_bytes,
        lost: it.lost_through.is_some(),
    });
    Ok(to_json(CursorsJson { cursors: cursors.collect(), count }))
}

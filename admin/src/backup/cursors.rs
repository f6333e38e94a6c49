//! The cursors in a backup.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_client::Error;
use quorate_client::router::{Cursors, Refused, Router};
use quorate_protocol::access::encode;
use quorate_protocol::command::{Cursor, CursorInfo};
use quorate_protocol::exact;
use serde::Serialize;
use serde_json::Value as Json;

use crate::json::{take_bytes, to_json};

/// The timeout for a node to list its cursors.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Serialize)]
struct CursorLine<'a> {
    cursor: &'a str,
    value_base64: String,
}

/// Selects the cursors for a backup. Reserved cursors are omitted, because they belong to records of one cluster that no
/// backup contains.
#[must_use]
pub fn select_cursors(all: Vec<CursorInfo>) -> Vec<Cursor> {
    all.into_iter().map(|info| info.cursor).filter(|it| !it.name.is_reserved()).collect()
}

/// Reads the cursors of these shards. The lists come from any one node, so a stale backup has them too.
pub(super) async fn read(shards: &[Router]) -> Result<Vec<Cursor>, Error> {
    let mut all = Vec::new();
    for shard in shards {
        match Cursors::new(shard).list(TIMEOUT).await {
            Err(Error::Refused(Refused::Denied(_))) => {}
            found => all.extend(found?),
        }
    }
    Ok(select_cursors(all))
}

pub(super) fn to_line(cursor: &Cursor) -> Json {
    let value_base64 = BASE64.encode(encode(cursor).as_bytes());
    to_json(CursorLine { cursor: cursor.name.as_str(), value_base64 })
}

pub(super) fn of_line(fields: &Json) -> Option<Cursor> {
    exact::decode(&take_bytes(fields, "value")?)
}

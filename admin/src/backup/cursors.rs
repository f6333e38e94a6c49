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

/// A cursor as a backup stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedCursor {
    pub cursor: Cursor,
    pub paces: bool,
}

#[derive(Serialize)]
struct CursorLine<'a> {
    cursor: &'a str,
    paces: bool,
    value_base64: String,
}

impl SavedCursor {
    /// Selects the cursors for a backup. Reserved cursors are omitted, because they belong to records of one cluster
    /// that no backup contains.
    #[must_use]
    pub fn select(all: Vec<CursorInfo>) -> Vec<Self> {
        let saved = all.into_iter().filter(|info| !info.cursor.name.is_reserved());
        saved.map(|info| Self { paces: info.pacing.is_some(), cursor: info.cursor }).collect()
    }

    /// Reads the cursors of these shards. The lists come from any one node, so a stale backup has them too.
    pub(super) async fn read(shards: &[Router]) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for shard in shards {
            match Cursors::new(shard).list(TIMEOUT).await {
                Err(Error::Refused(Refused::Denied(_))) => {}
                found => all.extend(found?),
            }
        }
        Ok(Self::select(all))
    }

    pub(super) fn to_line(&self) -> Json {
        let value_base64 = BASE64.encode(encode(&self.cursor).as_bytes());
        to_json(CursorLine { cursor: self.cursor.name.as_str(), paces: self.paces, value_base64 })
    }

    pub(super) fn of_line(fields: &Json) -> Option<Self> {
        let cursor = exact::decode(&take_bytes(fields, "value")?)?;
        Some(Self { cursor, paces: fields["paces"].as_bool()? })
    }
}

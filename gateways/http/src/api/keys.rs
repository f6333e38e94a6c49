//! The tree of keys, one key, its history, and edits.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_admin::json::{BytesField, take_bytes, to_json};
use quorate_client::router::command::{
    Compare, Delete, Get, Item, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{ChangeOptions, Changes, Listing, Router};
use quorate_client::{Error, Key, LeaseId, Revision, Value};
use serde::Serialize;
use serde_json::Value as Json;

use super::options;

/// How many keys and folders of one level are shown.
const ENTRIES_MAX: usize = 200;

/// How many keys one read of a level fetches. The next read skips the rest of a folder.
const PAGE_KEYS: u32 = 100;

/// How many changes of a key are shown.
const CHANGES_MAX: usize = 50;

/// Longer values are cut, and cannot be edited.
const VALUE_BYTES_MAX: usize = 128 << 10;

/// Longer values are cut in the history.
const OLD_VALUE_BYTES_MAX: usize = 16 << 10;

/// The longest body of an edit. JSON may need six bytes for one of a value.
pub(crate) const EDIT_BYTES_MAX: usize = 8 * VALUE_BYTES_MAX;

/// Long enough for a failover.
const EDIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize)]
struct EntryJson<'a> {
    name: String,
    folder: bool,
    #[serde(flatten)]
    key: BytesField<'a>,
}

#[derive(Serialize)]
struct LevelJson<'a> {
    entries: Vec<EntryJson<'a>>,
    more: bool,
}

/// The keys and folders directly below a prefix. A folder ends with `/`.
pub(super) async fn level(client: &Router, prefix: &Key) -> Result<Json, Error> {
    let Range::Span(mut from, end) = Range::prefix(prefix) else {
        unreachable!("a prefix is a span")
    };
    let mut paths: Vec<Key> = Vec::new();
    while paths.len() <= ENTRIES_MAX {
        let range = Range::Span(from, end.clone());
        let get = Get { limit: Some(PAGE_KEYS), keys_only: true, ..Get::of(range) };
        let items = Listing::new(client, get, options()).all().await?;
        paths.extend(items.iter().map(|item| path_below(prefix, &item.key)));
        paths.dedup();
        let Some(last) = paths.last().filter(|_| items.len() == PAGE_KEYS as usize) else { break };
        from = match Range::prefix(last) {
            Range::Span(_, Some(next)) if is_folder(prefix, last) => next,
            _ => last.successor(),
        };
    }
    let entries = paths.iter().take(ENTRIES_MAX).map(|path| {
        let name = String::from_utf8_lossy(path.as_bytes().get(prefix.len()..).unwrap_or_default());
        let key = BytesField::new("key", path.as_bytes());
        EntryJson { name: name.into_owned(), folder: is_folder(prefix, path), key }
    });
    Ok(to_json(LevelJson { entries: entries.collect(), more: paths.len() > ENTRIES_MAX }))
}

/// The key, up to the first `/` after the prefix.
fn path_below(prefix: &Key, key: &Key) -> Key {
    let slash = key.as_bytes().iter().skip(prefix.len()).position(|byte| *byte == b'/');
    slash.map_or_else(|| key.clone(), |at| key.as_bytes()[..=prefix.len() + at].into())
}

fn is_folder(prefix: &Key, path: &Key) -> bool {
    path.len() > prefix.len() && path.as_bytes().ends_with(b"/")
}

/// One key; `null` if it does not exist.
pub(super) async fn one(client: &Router, key: Key) -> Result<Json, Error> {
    let found = client.query(Txn::get(key), options()).await?.result;
    Ok(to_json(found.item().map(|item| describe(item, VALUE_BYTES_MAX))))
}

#[derive(Serialize)]
struct ChangeJson {
    revision: u64,
    at_ms: u64,
    user: Option<String>,
    item: Option<Json>,
}

#[derive(Serialize)]
struct HistoryJson {
    changes: Vec<ChangeJson>,
    more: bool,
}

/// The last changes of a key, newest first.
pub(super) async fn history(client: &Router, key: Key) -> Result<Json, Error> {
    let now = client.query(Txn::get(key.clone()), options()).await?.result;
    let mut last = VecDeque::new();
    let dropped =
        Changes::history(client, &String::from_utf8_lossy(key.as_bytes()), &now, |changes| {
            for change in changes.into_iter().filter(|change| change.key == key) {
                last.push_front(ChangeJson {
                    revision: change.revision.0,
                    at_ms: change.time.0,
                    user: change.user.map(|user| user.to_string()),
                    item: change.item.map(|item| describe(&item, OLD_VALUE_BYTES_MAX)),
                });
                last.truncate(CHANGES_MAX);
            }
            Ok::<_, Error>(())
        })
        .await?;
    let more = dropped.is_some() || last.len() == CHANGES_MAX;
    Ok(to_json(HistoryJson { changes: Vec::from(last), more }))
}

#[derive(Serialize)]
struct ItemJson<'a> {
    revision: u64,
    at_ms: u64,
    changes: u64,
    bytes: usize,
    cut: bool,
    expires: bool,
    #[serde(flatten)]
    value: BytesField<'a>,
}

fn describe(item: &Item, bytes_max: usize) -> Json {
    let value = item.value.as_bytes();
    let end = match std::str::from_utf8(value) {
        Ok(text) => (0..=bytes_max).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0),
        Err(_) => value.len().min(bytes_max),
    };
    to_json(ItemJson {
        revision: item.modified.0,
        at_ms: item.time.0,
        changes: item.changes,
        bytes: item.value.len(),
        cut: item.value.len() > bytes_max,
        expires: item.lease != LeaseId::NONE,
        value: BytesField::new("value", &value[..end]),
    })
}

/// A change of one key. It always has a condition, so that nobody overwrites what they have not seen.
pub(crate) struct Edit {
    key: Key,
    /// `None` deletes the key.
    value: Option<Value>,
    /// The revision of the key that the user saw; zero for a new key.
    seen: Revision,
}

pub(crate) enum Outcome {
    Applied(Revision),
    /// The key has another revision now. Nothing was changed.
    Conflict,
}

impl Edit {
    /// Parses `{"key", "revision", "value"}`, or `{"key", "revision", "delete": true}`.
    pub(crate) fn parse(fields: &Json) -> Option<Self> {
        let value = match fields["delete"] == true {
            true => None,
            false => Some(take_bytes(fields, "value")?.into()),
        };
        let seen = Revision(fields["revision"].as_u64()?);
        Some(Self { key: take_bytes(fields, "key")?.into(), value, seen })
    }

    pub(crate) async fn apply(self, client: &Router) -> Result<Outcome, Error> {
        let Self { key, value, seen } = self;
        let range = Range::Key(key.clone());
        let operation = match value {
            None => Operation::Delete(Delete::of(range.clone())),
            Some(value) if seen == Revision(0) => Operation::Put(Put::of(key, value)),
            // The key keeps its lease.
            Some(value) => Operation::Put(Put { lease: None, ..Put::of(key, value) }),
        };
        let compare = Compare { range, relation: Relation::Equal, target: Target::Modified(seen) };
        let txn = Txn { compares: vec![compare], ..Txn::of([operation]) };
        let options = ChangeOptions::default().timeout(EDIT_TIMEOUT);
        let result = client.txn_with(txn, options).await?.result;
        Ok(if result.succeeded { Outcome::Applied(result.revision) } else { Outcome::Conflict })
    }
}

//! Formats keys and changes for output, one per line, as text or JSON.

use quorate_admin::json::{BytesField, item_json};
use quorate_client::device_time;
use quorate_client::router::command::{Item, KeyChange};
use quorate_protocol::access::Name;
use serde::Serialize;

use super::time;
use crate::args::Format;
use crate::output::{escaped, json_line};

/// A key and its value, separated by a tab.
pub fn item_text(item: &Item) -> String {
    format!("{}\t{}", escaped(item.key.as_bytes()), escaped(item.value.as_bytes()))
}

/// Formats the output of `list`. `keys_only` omits the values.
pub fn item_lines(items: &[Item], keys_only: bool, format: Format) -> String {
    let line = |item: &Item| match format {
        Format::Json => format!("{}\n", item_json(item, (!keys_only).then_some(&item.value))),
        Format::Text if keys_only => format!("{}\n", escaped(item.key.as_bytes())),
        Format::Text => format!("{}\n", item_text(item)),
    };
    items.iter().map(line).collect()
}

/// Returns the key's most recent write as a change. The change has no user, because a record does not store who wrote
/// it.
pub fn last_write(item: Item) -> KeyChange {
    KeyChange {
        revision: item.modified,
        time: item.time,
        user: None,
        key: item.key.clone(),
        item: Some(item),
        previous: None,
        is_event: false,
    }
}

pub fn change_kind(change: &KeyChange) -> &'static str {
    match change.item {
        Some(_) if change.is_event => "publish",
        Some(_) => "write",
        None => "delete",
    }
}

#[derive(Serialize)]
struct ChangeJson<'a> {
    revision: u64,
    change: &'static str,
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    device_time: Option<String>,
    user: Option<&'a str>,
    #[serde(flatten)]
    key: BytesField<'a>,
    #[serde(flatten)]
    value: Option<BytesField<'a>>,
}

/// Formats the output of `watch` and `history`.
pub fn change_lines(changes: &[KeyChange], format: Format) -> String {
    let mut text = String::new();
    for change in changes {
        let value = change.item.as_ref().map(|item| item.value.as_bytes());
        let user = change.user.as_ref().map(Name::as_str);
        text += &match format {
            Format::Text => {
                let revision = change.revision;
                let key = escaped(change.key.as_bytes());
                let value = value.map(|value| format!("\t{}", escaped(value))).unwrap_or_default();
                let time = time::local(change.time);
                let user = user.unwrap_or("-");
                format!("{revision}\t{time}\t{user}\t{}\t{key}{value}\n", change_kind(change))
            }
            Format::Json => {
                let headers = change.item.as_ref().map(|item| &item.headers);
                json_line(ChangeJson {
                    revision: change.revision.0,
                    change: change_kind(change),
                    time: time::utc(change.time),
                    device_time: headers.and_then(device_time::decode).map(time::utc_micros),
                    user,
                    key: BytesField::new("key", change.key.as_bytes()),
                    value: value.map(|value| BytesField::new("value", value)),
                })
            }
        };
    }
    text
}

//! The data for the dashboard's MQTT section: the sessions of devices, and recent messages.

use std::collections::VecDeque;

use quorate_admin::Operator;
use quorate_admin::json::to_json;
use quorate_client::router::command::{Item, KeyChange, Txn};
use quorate_client::router::{Changes, ReadOptions, Refused, Router};
use quorate_client::{Error, Revision};
use quorate_http::CLUSTER_TIMEOUT;
use quorate_protocol::access::{Name, Principal};
use serde::Serialize;
use serde_json::Value as Json;

use crate::core::message::Meta;
use crate::core::topic;
use crate::devices::{Devices, fixed_prefix};

/// The maximum number of sessions shown. The dashboard shows those with the most waiting messages.
const SESSIONS_MAX: usize = 200;

/// The maximum number of subscriptions shown per session.
const SUBSCRIPTIONS_MAX: usize = 5;

/// The maximum number of messages in one response. Older messages are omitted.
const MESSAGES_MAX: usize = 100;

/// The approximate maximum size of the changes that one request reads. Further changes are skipped.
const READ_BYTES_MAX: usize = 4 << 20;

/// The maximum length of a displayed payload. Longer payloads are truncated.
const PAYLOAD_BYTES_MAX: usize = 300;

/// The sessions. The store shows them to administrators only.
pub(super) async fn sessions(client: &Router) -> Result<Json, Error> {
    let mut devices = Devices::read(client, options()).await?;
    let count = devices.sessions.len();
    let online = devices.online();
    devices.sessions.sort_by_key(|it| std::cmp::Reverse(it.waiting_messages));
    devices.sessions.truncate(SESSIONS_MAX);
    devices.sessions.sort_by(|one, other| one.id.cmp(&other.id));
    let subscribed: Vec<_> = devices.sessions.iter().map(|it| it.subscriptions.len()).collect();
    for device in &mut devices.sessions {
        device.subscriptions.truncate(SUBSCRIPTIONS_MAX);
    }
    let mut all = devices.json();
    for (at, count) in subscribed.into_iter().enumerate() {
        all["sessions"][at]["subscription_count"] = count.into();
    }
    all["count"] = count.into();
    all["online"] = online.into();
    Ok(all)
}

#[derive(Serialize)]
struct MessagesJson {
    revision: u64,
    messages: VecDeque<Json>,
    skipped: bool,
}

/// Returns the messages that match the parameter `filter` and were published after the revision `after`. Without
/// `after`, returns only the current revision.
pub(super) async fn messages(client: &Router, parameters: &Json) -> Result<Json, Error> {
    let filter = parameters["filter"].as_str().unwrap_or("#");
    if !topic::is_filter(filter) {
        let why =
            "this is not a valid topic filter; use one such as home/+/state or home/#".to_owned();
        return Err(Error::Refused(Refused::Invalid { why }));
    }
    // Read the prefix with the machine's permissions, because every dashboard user is allowed to know it.
    let prefix = match fixed_prefix(&client.on_behalf_of(Principal::Machine), options()).await? {
        Some(prefix) => prefix,
        None => {
            let settings = Operator::new(client).settings(CLUSTER_TIMEOUT).await;
            settings.map_err(|why| Error::Unavailable { why: why.to_string() })?.mqtt_prefix
        }
    };
    let last = client.query(Txn::default(), options()).await?.result.revision;
    let after = parameters["after"].as_str().and_then(|it| it.parse().ok()).map_or(last, Revision);
    let mut changes = Changes::new(client, topic::keys(&prefix, filter), after).with_events();
    let mut messages = VecDeque::new();
    let mut read_bytes = 0;
    let mut has_skipped = false;
    loop {
        let page = match changes.next_until(last).await {
            Ok(None) => break,
            Ok(Some(page)) if read_bytes < READ_BYTES_MAX => page,
            Ok(Some(_)) | Err(Error::Compacted { .. }) => {
                has_skipped = true;
                break;
            }
            Err(error) => return Err(error),
        };
        for change in page {
            read_bytes += change.item.as_ref().map_or(change.key.len(), Item::bytes);
            let topic = topic::of_key(&prefix, &change.key);
            let Some(topic) = topic.filter(|topic| topic::matches(filter, topic)) else { continue };
            if messages.len() == MESSAGES_MAX {
                messages.pop_back();
                has_skipped = true;
            }
            messages.push_front(message(topic, &change));
        }
    }
    Ok(to_json(MessagesJson { revision: last.0, messages, skipped: has_skipped }))
}

#[derive(Serialize)]
struct MessageJson<'a> {
    topic: &'a str,
    at_ms: u64,
    user: Option<&'a str>,
    qos: u8,
    retained: bool,
    bytes: Option<usize>,
    text: Option<String>,
}

/// Converts a message to JSON. `bytes` is null if a retained message was deleted, and `text` is null if the payload is
/// not text.
fn message(topic: &str, change: &KeyChange) -> Json {
    let item = change.item.as_ref();
    let meta = item.and_then(|item| Meta::decode(&item.headers));
    let meta = meta.unwrap_or_else(|| Meta::plain(!change.is_event));
    let payload = item.map(|item| item.value.as_bytes());
    let text = payload.and_then(|bytes| std::str::from_utf8(bytes).ok());
    to_json(MessageJson {
        topic,
        at_ms: change.time.0,
        user: change.user.as_ref().map(Name::as_str),
        qos: meta.qos.value(),
        retained: !change.is_event,
        bytes: payload.map(<[u8]>::len),
        text: text.map(beginning),
    })
}

fn options() -> ReadOptions {
    ReadOptions::default().timeout(CLUSTER_TIMEOUT)
}

fn beginning(text: &str) -> String {
    match text.char_indices().find(|(at, _)| *at >= PAYLOAD_BYTES_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

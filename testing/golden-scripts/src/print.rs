//! Formats answers in a few words.

use quorate_protocol::command::{Answer, GetResult, Item, KeyChange, OperationResult, TxnResult};

/// The outcome of a command.
#[must_use]
pub fn answer(answer: &Answer) -> String {
    match answer {
        Answer::Done => "done".to_owned(),
        Answer::Txn(it) => txn_result(it),
        Answer::Shard(it) => format!("{it:?}"),
        Answer::Failed(why) => format!("failed: {why}"),
    }
}

fn txn_result(txn: &TxnResult) -> String {
    let results: Vec<_> = txn.results.iter().map(result).collect();
    let branch = if txn.succeeded { "" } else { " otherwise" };
    format!("r{}{branch}: {}", txn.revision, results.join("; "))
}

fn result(done: &OperationResult) -> String {
    match done {
        OperationResult::Get(it) => got(it),
        OperationResult::Add(sum) => format!("sum {sum}"),
        OperationResult::Publish => "published".to_owned(),
        OperationResult::Cursor(at) => format!("cursor at r{at}"),
        OperationResult::Put { previous: None } => "put".to_owned(),
        OperationResult::Put { previous: Some(it) } => format!("put over {}", item(it)),
        OperationResult::Delete { count, previous } if previous.is_empty() => {
            format!("deleted {count}")
        }
        OperationResult::Delete { count, previous } => {
            format!("deleted {count}: {}", items(previous))
        }
        OperationResult::Txn { succeeded, results } => {
            let results: Vec<_> = results.iter().map(result).collect();
            format!("({}{})", if *succeeded { "" } else { "otherwise: " }, results.join("; "))
        }
    }
}

fn got(got: &GetResult) -> String {
    let more = if got.more { " and more" } else { "" };
    let count = got.count.map(|count| format!(" of {count}")).unwrap_or_default();
    let next = got.next.as_ref().map(|key| format!(", continue from {key}")).unwrap_or_default();
    format!("got [{}]{more}{count}{next}", items(&got.items))
}

fn items(list: &[Item]) -> String {
    list.iter().map(item).collect::<Vec<_>>().join(", ")
}

/// Formats an item as `key=value @created..modified x changes`, followed by its lease and headers.
fn item(item: &Item) -> String {
    let Item { key, value, headers, created, modified, changes, lease, ttl, .. } = item;
    let lease = match ttl {
        Some(ttl) => format!(" ttl {ttl}"),
        None if lease.0 > 0 => format!(" {lease}"),
        None => String::new(),
    };
    let headers = match headers.as_bytes() {
        [] => String::new(),
        bytes => format!(" <{}>", bytes.escape_ascii()),
    };
    let value = value.escaped();
    format!("{key}={value} @{created}..{modified} x{changes}{lease}{headers}")
}

/// A change, as a watcher receives it.
#[must_use]
pub fn changed(changed: &KeyChange) -> String {
    let of = |it: &Option<Item>| it.as_ref().map_or("nothing".to_owned(), item);
    if changed.is_event {
        return format!("r{} event {}", changed.revision, of(&changed.item));
    }
    format!(
        "r{} {}: {} -> {}",
        changed.revision,
        changed.key,
        of(&changed.previous),
        of(&changed.item)
    )
}

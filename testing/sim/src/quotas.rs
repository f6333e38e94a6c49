//! Checks quotas around each entry, for single clusters and for shards.

use quorate_protocol::command::{
    Answer, Command, CommandError, Get, Operation, OperationResult, Range, ShardCommand, Txn,
};
use quorate_protocol::metrics::QuotaUsage;
use quorate_store::{ApplyResult, Store};

/// The fixed quota overhead of a key, in addition to its name, value and headers.
const KEY_BYTES: usize = 200;

/// The documented cost of a TTL, besides the name of its key.
const TTL_BYTES: usize = 300;

/// Checks quotas after an entry. The recorded usage must match a recount of the keys, and no request is allowed to
/// raise usage above its quota. A quota must never reject a step that the shard has already promised to execute.
pub(crate) fn check(
    before: &[QuotaUsage],
    (command, result): (&Command, &ApplyResult),
    store: &Store,
) -> Result<(), String> {
    let is_promised = matches!(command, Command::Shard(step)
        if matches!(**step, ShardCommand::Finish { .. } | ShardCommand::Take(_)));
    if is_promised && is_over_a_limit(result) {
        return Err(format!("{command:?} gave {result:?}"));
    }
    for quota in store.quotas() {
        if count(store, &quota.prefix).is_some_and(|bytes| bytes != quota.bytes) {
            return Err(format!("after {command:?}, {quota:?} differs from a count of its keys"));
        }
        let has_grown = before.iter().any(|it| it.prefix == quota.prefix && it.bytes < quota.bytes);
        // A suspended shard takes its outgoing slice back, whatever the quota.
        let may_exceed = is_promised || store.is_suspended();
        if has_grown && !may_exceed && quota.bytes > quota.bytes_max {
            return Err(format!("{command:?} has exceeded {quota:?}"));
        }
    }
    Ok(())
}

pub(crate) fn is_over_a_limit(result: &ApplyResult) -> bool {
    matches!(result, ApplyResult::Answer(it) if matches!(it.answer, Answer::Failed(CommandError::Limit(_))))
}

/// Recounts the usage of a prefix. Returns `None` if the keys cannot be read because the shard is suspended.
fn count(store: &Store, prefix: &str) -> Option<u64> {
    let owned = match store.shard_status() {
        Some(shard) if shard.is_suspended => return None,
        Some(shard) => shard.owned,
        None => vec![Range::all()],
    };
    let gets: Vec<_> = owned.into_iter().map(|range| Operation::Get(Get::of(range))).collect();
    let Answer::Txn(found) = store.read_stale(&Txn::of(gets)) else { return None };
    let items = found.results.iter().flat_map(|result| match result {
        OperationResult::Get(got) => &got.items[..],
        _ => &[],
    });
    let items = items.filter(|item| item.key.as_bytes().starts_with(prefix.as_bytes()));
    let bytes = items.map(|it| {
        let ttl_bytes = it.ttl.map_or(0, |_| TTL_BYTES + it.key.len());
        it.key.len() + it.value.len() + it.headers.len() + KEY_BYTES + ttl_bytes
    });
    Some(bytes.sum::<usize>() as u64)
}

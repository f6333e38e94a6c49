//! `delete`: one key, or all keys with a prefix.

use quorate_cli_io::args::RequestArgs;
use quorate_cli_io::data::lines::item_lines;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{
    CommandOutput, confirm_at_terminal, escaped, print_data, print_message, progress,
};
use quorate_client::router::command::{
    Compare, Delete, Get, Item, Operation, OperationResult, Range, Relation, Target, USER_KEYS_MAX,
};
use quorate_client::router::{Committed, Listing, ReadOptions, Router, ShardListing};
use quorate_client::{Error, Key, Revision};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::keys::{change, compare, prefix_range, reply_to, unfenced};
use crate::args;
use crate::wildcard::print_wildcard;

/// The number of keys that one `--batches` request deletes. It is below the limit, to allow for keys that are added
/// concurrently.
const BATCH_KEYS: u32 = 5_000;

/// The maximum number of keys shown in the confirmation prompt.
const SHOWN_MAX: u64 = 10;

#[derive(Serialize)]
struct DeletedPrefixJson<'a> {
    prefix: &'a str,
    deleted: u64,
}

#[derive(Serialize)]
struct DeletedKeyJson<'a> {
    key: &'a str,
    deleted: bool,
}

/// Returns `None` after a dry run, which prints its own output.
pub(super) async fn delete(
    client: &Router,
    args: args::Delete,
    if_value: Option<Vec<u8>>,
    may_ask: bool,
) -> Result<Option<CommandOutput>, Failure> {
    if let Some(key) = &args.key {
        return delete_key(client, &args, key, if_value).await.map(Some);
    }
    // `--all` has no prefix.
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let request = args.common.request;
    if args.dry_run {
        return dry_run(client, prefix, request).await.map(|()| None);
    }
    let mut compares = Vec::new();
    if may_ask && !args.yes {
        compares = ask_first(client, prefix, request).await?;
    }
    if args.batches {
        let outcome = in_batches(client, &args, prefix).await;
        progress("");
        return outcome.map(Some);
    }
    let first = Key::from(prefix);
    let delete = Operation::Delete(Delete::of(prefix_range(prefix)));
    let only_new_keys_fail = !compares.is_empty() && args.holding.holding.is_none();
    let committed = match change(client, request, (&first, &args.holding), compares, delete).await?
    {
        Ok(committed) => committed,
        Err(_) if only_new_keys_fail => {
            let why = "not done: keys were added while the command was waiting for confirmation; run \
                it again";
            return Err(Failure::new(Code::Unmet, why));
        }
        Err(unmet) => return Ok(Some(unmet)),
    };
    Ok(Some(prefix_output(&committed, prefix, deleted(&committed))))
}

/// Deletes a range in batches. Makes a single pass, so it finishes even if other clients keep writing.
async fn in_batches(
    client: &Router,
    args: &args::Delete,
    prefix: &str,
) -> Result<CommandOutput, Failure> {
    let request = args.common.request;
    let range = prefix_range(prefix);
    let mut from = range.first().clone();
    let mut count = 0;
    let options = ReadOptions::default().timeout(request.timeout);
    loop {
        let stopped = move |failure: Failure| {
            failure.hint(format!(
                "{} deleted so far; run it again to delete the remaining keys",
                counted(count, "key")
            ))
        };
        let rest = Range::Span(from.clone(), range.end());
        let get = Get { limit: Some(BATCH_KEYS + 1), keys_only: true, ..Get::of(rest) };
        let keys =
            Listing::new(client, get, options).all().await.map_err(|it| stopped(it.into()))?;
        let next = keys.get(BATCH_KEYS as usize).map(|item| item.key.clone());
        let batch = Delete::of(Range::Span(from.clone(), next.clone().or(range.end())));
        let sent =
            change(client, request, (&from, &args.holding), vec![], Operation::Delete(batch));
        let committed = match sent.await.map_err(stopped)? {
            Ok(committed) => committed,
            Err(unmet) => return Ok(unmet),
        };
        count += deleted(&committed);
        progress(&format!("{} deleted", counted(count, "key")));
        let Some(next) = next else { return Ok(prefix_output(&committed, prefix, count)) };
        from = next;
    }
}

fn prefix_output(last: &Committed, prefix: &str, deleted: u64) -> CommandOutput {
    if deleted == 0 {
        print_wildcard("delete --prefix", prefix);
    }
    let reply = reply_to(last, "", DeletedPrefixJson { prefix, deleted });
    CommandOutput { data: Some(deleted.to_string().into()), ..reply }
}

async fn delete_key(
    client: &Router,
    args: &args::Delete,
    name: &str,
    if_value: Option<Vec<u8>>,
) -> Result<CommandOutput, Failure> {
    let key = Key::from(name);
    let has_revision = args.if_revision.map(|it| compare(&key, Target::Modified(Revision(it))));
    let has_value = if_value.map(|it| compare(&key, Target::Value(it.into())));
    let compares = has_revision.into_iter().chain(has_value).collect();
    let delete = Operation::Delete(Delete::of(Range::Key(key.clone())));
    let outcome = change(client, args.common.request, (&key, &args.holding), compares, delete);
    let committed = match outcome.await? {
        Ok(committed) => committed,
        Err(unmet) => return Ok(unmet),
    };
    let existed = deleted(&committed) > 0;
    let reply = reply_to(&committed, "deleted", DeletedKeyJson { key: name, deleted: existed });
    if existed {
        return Ok(reply);
    }
    Ok(CommandOutput::missing(name, reply.json).with_origin(reply.origin))
}

fn deleted(committed: &Committed) -> u64 {
    match unfenced(committed) {
        Some((_, [OperationResult::Delete { count, .. }])) => *count,
        _ => 0,
    }
}

fn list_keys(client: &Router, prefix: &str, request: RequestArgs) -> Listing {
    let get = Get { keys_only: true, ..Get::of(prefix_range(prefix)) };
    Listing::new(client, get, ReadOptions::default().timeout(request.timeout))
}

async fn dry_run(client: &Router, prefix: &str, request: RequestArgs) -> Result<(), Failure> {
    let mut listing = list_keys(client, prefix, request);
    let mut count = 0;
    while let Some(items) = listing.next().await? {
        count += items.len() as u64;
        print_data(item_lines(&items, true, request.format()))?;
    }
    print_message(&format!("would delete {}; nothing was changed", counted(count, "key")));
    Ok(())
}

/// Shows the first keys and the total number of keys, and asks for confirmation if any exist. Returns conditions that
/// make the delete fail if a key is added after the prompt. Returns no conditions if there are too many keys to check.
async fn ask_first(
    client: &Router,
    prefix: &str,
    request: RequestArgs,
) -> Result<Vec<Compare>, Failure> {
    let options = ReadOptions::default().timeout(request.timeout);
    let parts = ShardListing::all(client, prefix_range(prefix), options).await;
    let mut listing = list_keys(client, prefix, request);
    let mut count = 0;
    loop {
        let items = match listing.next().await {
            Ok(Some(items)) => items,
            Ok(None) => break,
            // A user may have permission to delete keys but not to list them.
            Err(Error::Refused(_)) => {
                confirm_at_terminal(&format!("Delete all keys that begin with '{prefix}'?"))?;
                return Ok(Vec::new());
            }
            Err(error) => return Err(error.into()),
        };
        for Item { key, .. } in items {
            count += 1;
            if count <= SHOWN_MAX {
                print_message(&format!("  {}", escaped(key.as_bytes())));
            }
        }
    }
    if count > SHOWN_MAX {
        print_message(&format!("  and {} more", count - SHOWN_MAX));
    }
    let has_no_new_key = |ShardListing { range, revision, .. }| Compare {
        range,
        relation: Relation::Less,
        target: Target::Created(Revision::next(revision)),
    };
    let compares = parts?.into_iter().map(has_no_new_key).collect();
    if count > 0 {
        confirm_at_terminal(&format!("Delete {}?", counted(count, "key")))?;
    }
    Ok(if count <= USER_KEYS_MAX as u64 { compares } else { Vec::new() })
}

//! The commands on keys: read, write, publish, list, ttl, expire and keep.

use std::collections::BTreeSet;

use quorate_admin::json::{BytesField, item_json};
use quorate_cli_io::data::lines::item_lines;
use quorate_client::router::command::{
    Compare, Get, Lifetime, Operation, OperationResult, Publish, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{
    AGE_UNKNOWN, ChangeOptions, Committed, Listing, QueryResult, ReadOptions, Router,
    held_condition,
};
use quorate_client::{Client, Key, Revision, TimeToLive, Value};
use quorate_protocol::view::Members;
use serde::Serialize;
use serde_json::Value as Json;

use super::origin::origin;
use super::{at, shards};
use crate::args::{self, Holding};
use crate::wildcard::print_wildcard;
use quorate_cli_io::args::{Consistency, RequestArgs};
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, print_data, print_message};

pub(super) const PARTIAL: &str =
    "this list is partial: it shows only the keys that you may read; see `quorate whoami`";

pub(crate) fn read_options(request: RequestArgs, consistency: Consistency) -> ReadOptions {
    ReadOptions::default()
        .level(consistency.level)
        .nearby(consistency.nearby)
        .max_age(consistency.max_age)
        .timeout(request.timeout)
}

/// Finds the first key of a range, without its value.
pub(crate) async fn first(
    client: &Router,
    request: RequestArgs,
    range: Range,
) -> Result<QueryResult, Failure> {
    let get = Get { limit: Some(1), keys_only: true, ..Get::of(range) };
    let options = ReadOptions::default().timeout(request.timeout);
    Ok(client.query(Txn::of([Operation::Get(get)]), options).await?)
}

/// All keys with this prefix.
pub(crate) fn prefix_range(prefix: &str) -> Range {
    Range::prefix(&prefix.into())
}

/// The JSON output for a key that does not exist. `()` serializes as `null`.
#[derive(Serialize)]
struct NoValueJson<'a> {
    key: &'a str,
    value: (),
    revision: (),
}

#[derive(Serialize)]
struct ReadJson<'a> {
    #[serde(flatten)]
    item: Json,
    #[serde(flatten)]
    verbose: Option<VerboseJson<'a>>,
}

#[derive(Serialize)]
struct VerboseJson<'a> {
    time: Option<String>,
    agreed: &'a Members,
    outvoted: &'a Members,
    /// Absent if the answer has no age, and `null` if its age is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    age_ms: Option<Option<u64>>,
}

pub(crate) async fn read(client: &Router, args: args::Read) -> Result<CommandOutput, Failure> {
    let args::Read { key, at, consistency, common, .. } = args;
    let options = read_options(common.request, consistency);
    let range = Range::Key(key.as_str().into());
    let at = at::revision(client, at, &range, options).await?;
    let get = Get { at, ..Get::of(range) };
    let txn = Txn::of([Operation::Get(get)]);
    let found = client.query(txn, options).await?;
    let newest = format!("the node's data is at revision {}", found.result.revision);
    let Some(item) = found.result.item() else {
        let json = NoValueJson { key: &key, value: (), revision: () };
        return Ok(CommandOutput::missing(&key, json)
            .with_origin(origin(&found, &format!("key not found; {newest}"))));
    };
    let when = time::utc(item.time).map(|_| format!(", written {}", time::local(item.time)));
    let written = format!("revision {}{}", item.modified, when.unwrap_or_default());
    let origin = origin(&found, &format!("{written}; {newest}"));
    let verbose = common.request.verbose.then(|| VerboseJson {
        time: time::utc(item.time),
        agreed: &found.agreement.agreed,
        outvoted: &found.agreement.outvoted,
        age_ms: found.heard_ms_ago.map(|ms| (ms != AGE_UNKNOWN.0).then_some(ms)),
    });
    let json = ReadJson { item: item_json(item, Some(&item.value)), verbose };
    Ok(CommandOutput::text(item.value.as_bytes(), json).with_origin(origin))
}

/// Wraps a transaction in one that first checks that the locks are held. `--holding` has one `KEY@TOKEN` per line.
pub(crate) fn fenced(txn: Txn, holding: &Holding) -> Result<Txn, Failure> {
    let then = vec![Operation::Txn(Box::new(txn))];
    Ok(Txn { compares: fence(holding)?, then, otherwise: Vec::new() })
}

/// The conditions that the locks of `--holding` are still held.
pub(crate) fn fence(holding: &Holding) -> Result<Vec<Compare>, Failure> {
    let lines = holding.holding.as_deref().unwrap_or_default().lines();
    let compares = lines.map(|line| {
        let parts = line.rsplit_once('@').and_then(|(key, token)| Some((key, token.parse().ok()?)));
        let (key, token) = parts.ok_or_else(|| {
            Failure::usage(format!(
                "invalid value '{line}' for --holding or QUORATE_HOLDING: expected LOCK@TOKEN, as set \
                 by `quorate lock NAME -- COMMAND`"
            ))
        })?;
        Ok(held_condition(key.into(), Revision(token)))
    });
    compares.collect()
}

/// The outcome of a [`fenced`] transaction; `None` if a lock was lost.
pub(crate) fn unfenced(committed: &Committed) -> Option<(bool, &[OperationResult])> {
    match committed.result.results.first() {
        Some(OperationResult::Txn { succeeded, results }) => Some((*succeeded, results)),
        _ => None,
    }
}

pub(crate) const LOCK_LOST: &str = "not done: the lock was lost";

#[derive(Serialize)]
struct UnmetJson<'a> {
    #[serde(flatten)]
    key: BytesField<'a>,
    done: bool,
    revision: Option<u64>,
    lock_lost: bool,
}

/// Applies an operation if the conditions hold. Otherwise, the inner error reports the key's current revision.
pub(super) async fn change(
    client: &Router,
    request: RequestArgs,
    (key, holding): (&Key, &Holding),
    compares: Vec<Compare>,
    then: Operation,
) -> Result<Result<Committed, CommandOutput>, Failure> {
    let look = Get { keys_only: true, ..Get::of(Range::Key(key.clone())) };
    let otherwise = if compares.is_empty() { Vec::new() } else { vec![Operation::Get(look)] };
    let txn = Txn { compares, ..Txn::of([then]) };
    let options = ChangeOptions::default().timeout(request.timeout);
    let nested = fenced(Txn { otherwise, ..txn.clone() }, holding)?;
    let committed = match client.txn_with(nested, options).await {
        Err(error) if shards::spans_shards(&error) => {
            shards::commit_flat(client, fenced(txn, holding)?, request.timeout).await?
        }
        outcome => outcome?,
    };
    let (found, is_lost) = match unfenced(&committed) {
        Some((true, _)) => return Ok(Ok(committed)),
        Some((false, [OperationResult::Get(got)])) => (got.items.first().cloned(), false),
        // A cross-shard transaction has no else branch, so read the key separately.
        Some((false, _)) => {
            (first(client, request, Range::Key(key.clone())).await?.result.item().cloned(), false)
        }
        None => (None, true),
    };
    let why = match &found {
        _ if is_lost => LOCK_LOST.to_owned(),
        Some(item) => format!(
            "the condition was not met: {key} was last written at revision {}",
            item.modified
        ),
        None => format!("the condition was not met: {key} does not exist"),
    };
    let revision = found.map(|item| item.modified.0);
    let key = BytesField::new("key", key.as_bytes());
    let json = UnmetJson { key, done: false, revision, lock_lost: is_lost };
    Ok(Err(CommandOutput::unmet(why, json)))
}

pub(super) fn compare(key: &Key, target: Target) -> Compare {
    Compare { range: Range::Key(key.clone()), relation: Relation::Equal, target }
}

#[derive(Serialize)]
struct CommittedJson<T> {
    #[serde(flatten)]
    fields: T,
    revision: u64,
}

pub(crate) fn reply_to(
    committed: &Committed,
    note: impl Into<String>,
    fields: impl Serialize,
) -> CommandOutput {
    let revision = committed.result.revision;
    let by = committed.by;
    let json = CommittedJson { fields, revision: revision.0 };
    CommandOutput::done(note, json).with_origin(format!("{by} answered: revision {revision}"))
}

#[derive(Serialize)]
struct KeyJson<'a> {
    key: &'a str,
}

pub(crate) async fn write(
    client: &Router,
    args: args::Write,
    value: Vec<u8>,
    if_value: Option<Vec<u8>>,
) -> Result<CommandOutput, Failure> {
    let args::Write { key, if_absent, if_revision, ttl, holding, common, .. } = args;
    let name = key;
    let key = Key::from(name.as_str());
    let value = Value::from(value);
    let mut compares = Vec::new();
    compares.extend(if_absent.then(|| compare(&key, Target::Created(Revision(0)))));
    compares.extend(if_revision.map(|it| compare(&key, Target::Modified(Revision(it)))));
    compares.extend(if_value.map(|it| compare(&key, Target::Value(it.into()))));
    let put =
        Operation::Put(Put { lifetime: Lifetime::of_ttl(ttl), ..Put::of(key.clone(), value) });
    Ok(match change(client, common.request, (&key, &holding), compares, put).await? {
        Ok(committed) => reply_to(&committed, "written", KeyJson { key: &name }),
        Err(unmet) => unmet,
    })
}

pub(crate) async fn publish(
    client: &Router,
    args: args::Publish,
    value: Vec<u8>,
) -> Result<CommandOutput, Failure> {
    let args::Publish { key: name, holding, common, .. } = args;
    let key = Key::from(name.as_str());
    let event = Operation::Publish(Publish::of(key.clone(), value.into()));
    Ok(match change(client, common.request, (&key, &holding), Vec::new(), event).await? {
        Ok(committed) => reply_to(&committed, "published", KeyJson { key: &name }),
        Err(unmet) => unmet,
    })
}

#[derive(Serialize)]
struct CountJson {
    count: usize,
}

/// Prints page by page, to keep only one page in memory.
pub(crate) async fn list(
    client: &Router,
    args: args::List,
) -> Result<Option<CommandOutput>, Failure> {
    let args::List { keys, count, limit, reverse, consistency, common, .. } = args;
    let prefix = args.prefix.or(args.prefix_flag);
    let range = match &prefix {
        Some(prefix) => prefix_range(prefix),
        None => Range::Span(args.from.unwrap_or_default().into(), args.to.map(Key::from)),
    };
    let options = read_options(common.request, consistency);
    let at = at::revision(client, args.at, &range, options).await?;
    let keys_only = keys || count;
    let get = Get { at, limit, reverse, keys_only, ..Get::of(range.clone()) };
    let mut listing = Listing::new(client, get, options).readable_part_of(range);
    let mut counted = 0;
    while let Some(items) = listing.next().await? {
        counted += items.len();
        if count {
            continue;
        }
        print_data(item_lines(&items, keys, common.request.format()))?;
    }
    if let Some(found) = listing.first().filter(|_| common.request.verbose) {
        let moment = match listing.cut().map(|cut| &cut.0[..]) {
            Some(parts @ [_, _, ..]) => {
                let each: BTreeSet<_> = parts
                    .iter()
                    .map(|(_, shard, at)| format!("{shard} at revision {at}"))
                    .collect();
                Vec::from_iter(each).join(", ")
            }
            _ => format!("revision {}", at.unwrap_or(found.result.revision)),
        };
        print_message(&origin(found, &moment));
    }
    if listing.is_partial() {
        print_message(PARTIAL);
    }
    if let Some(prefix) = prefix.filter(|_| counted == 0) {
        print_wildcard("list", &prefix);
    }
    Ok(count.then(|| CommandOutput::text(counted.to_string(), CountJson { count: counted })))
}

#[derive(Serialize)]
struct TtlJson<'a> {
    key: &'a str,
    ttl_ms: Option<u64>,
    stays: bool,
}

pub(crate) async fn ttl(client: &Router, args: args::KeyArgs) -> Result<CommandOutput, Failure> {
    let args::KeyArgs { key, common } = args;
    let client = Client::from(client.clone()).with_timeout(common.request.timeout);
    let json = |ttl_ms, stays| TtlJson { key: &key, ttl_ms, stays };
    Ok(match client.ttl(key.as_str()).await? {
        TimeToLive::NoKey => CommandOutput::missing(&key, json(None, false)),
        TimeToLive::Permanent => CommandOutput::text("does not expire", json(None, true)),
        TimeToLive::Remaining(left) => {
            let ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
            CommandOutput::text(time::span(ms), json(Some(ms), false))
        }
    })
}

pub(crate) async fn expire(client: &Router, args: args::Expire) -> Result<CommandOutput, Failure> {
    let args::Expire { key, ttl, holding, common } = args;
    set_lifetime(client, common.request, (&key, &holding), Lifetime::Ttl(ttl.into())).await
}

pub(crate) async fn keep(client: &Router, args: args::Keep) -> Result<CommandOutput, Failure> {
    set_lifetime(client, args.common.request, (&args.key, &args.holding), Lifetime::PERMANENT).await
}

/// The JSON output for a missing key. `()` serializes as `null`.
#[derive(Serialize)]
struct NoKeyJson<'a> {
    key: &'a str,
    revision: (),
}

/// Changes the TTL of an existing key, and keeps its value.
async fn set_lifetime(
    client: &Router,
    request: RequestArgs,
    (name, holding): (&str, &Holding),
    lifetime: Lifetime,
) -> Result<CommandOutput, Failure> {
    let key = Key::from(name);
    let note = if lifetime == Lifetime::PERMANENT { "TTL removed" } else { "TTL set" };
    let put = Put { lifetime, ..Put::touch(key.clone()) };
    match change(client, request, (&key, holding), Vec::new(), Operation::Put(put)).await {
        Ok(Ok(committed)) => Ok(reply_to(&committed, note, KeyJson { key: name })),
        Ok(Err(unmet)) => Ok(unmet),
        Err(failure) if failure.is(Code::Missing) => {
            Ok(CommandOutput::missing(name, NoKeyJson { key: name, revision: () }))
        }
        Err(failure) => Err(failure),
    }
}

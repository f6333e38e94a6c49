//! Routes reads to shards. A read that spans shards takes two rounds. The first reads from each shard. When all have
//! responded, the second asks each shard whether the keys have changed since. If none have, all values existed together
//! at some moment between the two rounds.
//!
//! The further away the client is, the more likely the keys are to change between its rounds. After a conflict, the
//! client therefore hands the read to the coordinator of one of the shards, which runs this same code.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use quorate_protocol::command::{CommandError, Compare, Range, Target, Txn};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::rpc::kv::Level;
use quorate_protocol::time::Millis;

use super::retry::Retries;
use super::split::{Owners, Split, join};
use super::{Cut, Shards};
use crate::error::Error;
use crate::results::QueryResult;

/// A cross-shard read asks the shards to pause writes once this many of its attempts have conflicted with concurrent
/// changes.
const TRIES_BEFORE_PAUSE: u32 = 2;

/// A cross-shard read asks the shards to pause writes once this many of its attempts have hit a lock. Without a pause,
/// a range under a heavy transaction load is never free of locks.
const LOCKS_BEFORE_PAUSE: u32 = 3;

/// The number of attempts after which a read checks that its pause still lasts.
const TRIES_IN_PAUSE: u32 = 5;

/// The number of attempts after which a read asks for a pause again, if some shard has refused. The other shards have
/// then paused for one round trip in vain, and refuse for nine times as long. Asking sooner could keep the shards out of
/// step forever.
const TRIES_AFTER_REFUSAL: u32 = 10;

/// The minimum length of the write pause that a read asks for. The pause ends earlier if the read succeeds.
const PAUSE_MIN: Millis = Millis(200);

/// The length of a pause in round trips: one to ask for it, three for prepared transactions to finish, two for the
/// rounds, and some slack.
const PAUSE_ROUND_TRIPS: u64 = 8;

/// Runs a read-only transaction. A stale read of several shards may see each shard at a different moment.
///
/// # Errors
/// See [`Error`].
pub async fn read(
    shards: &impl Shards,
    txn: &Txn,
    level: Level,
) -> Result<(QueryResult, Cut), Error> {
    let mut paused = Vec::new();
    let outcome = read_until_quiet(shards, txn, level, &mut paused).await;
    pause(shards, &paused, Millis(0)).await;
    outcome
}

/// Returns a consistent cut of a range, at which its pages can be read.
///
/// # Errors
/// See [`Error`].
pub async fn cut(
    shards: &impl Shards,
    range: &Range,
    level: Level,
) -> Result<(QueryResult, Cut), Error> {
    read(shards, &cut_of_ranges([range.clone()]), level).await
}

/// Builds a read that returns no keys, only a consistent cut of these ranges.
#[must_use]
pub fn cut_of_ranges(ranges: impl IntoIterator<Item = Range>) -> Txn {
    let ranges: BTreeSet<_> = ranges.into_iter().collect();
    let compares = ranges.into_iter().map(|range| Compare::unchanged(range, ANY)).collect();
    Txn { compares, ..Txn::default() }
}

/// The highest possible revision. Nothing has changed after it, so a condition with it only checks its range for locks.
const ANY: Revision = Revision(u64::MAX);

async fn read_until_quiet(
    shards: &impl Shards,
    txn: &Txn,
    level: Level,
    paused: &mut Vec<ShardId>,
) -> Result<(QueryResult, Cut), Error> {
    let mut retries = Retries::default();
    let mut changed = 0;
    let mut locked = 0;
    let mut pause_time = None;
    let mut pause_at = TRIES_BEFORE_PAUSE;
    loop {
        let map = shards.map();
        let owners = Owners { map: &map, local: shards.local() };
        let (tried, asked) = match owners.only_shard(txn) {
            Some(shard) => {
                let found = shards.read(shard, txn.clone(), level).await;
                (
                    found.map(|found| Some((cut_of(txn, shard, found.result.revision), found))),
                    vec![shard],
                )
            }
            None => {
                let split = owners.split(txn)?;
                (read_twice(shards, txn, &split, level).await, split.parts.into_keys().collect())
            }
        };
        let why = match tried {
            Ok(Some((cut, found))) => return Ok((found, cut)),
            Ok(None) => {
                "could not read a consistent snapshot of several shards, because the keys kept \
                 changing"
                    .to_owned()
            }
            Err(Error::Failed(lock @ CommandError::Locked))
                if locked >= LOCKS_BEFORE_PAUSE && !reads_one_key(txn) =>
            {
                lock.to_string()
            }
            Err(error) => {
                locked += u32::from(error == Error::Failed(CommandError::Locked));
                retries.after(shards, error).await?;
                continue;
            }
        };
        changed += 1;
        if changed == 1 && level != Level::Stale {
            // Prefer another shard, because the client's own addresses may be those of an observer.
            let other = asked.iter().find(|shard| **shard != shards.local()).unwrap_or(&asked[0]);
            if let Some(found) = shards.delegate(*other, txn).await {
                return Ok(found);
            }
        }
        if changed >= pause_at {
            let time = match pause_time {
                Some(time) => time,
                None => *pause_time.insert(needed_pause(shards, &asked).await),
            };
            *paused = asked;
            pause_at = changed + TRIES_IN_PAUSE;
            if !pause(shards, paused, time).await {
                // Let the paused shards resume. Pausing only some shards does not help the read, and each shard allows
                // only a limited amount of pause time.
                pause(shards, &std::mem::take(paused), Millis(0)).await;
                pause_at = changed + TRIES_AFTER_REFUSAL;
            }
        }
        shards.back_off(if paused.is_empty() { changed - 1 } else { 0 }, &why).await?;
    }
}

/// Returns whether `txn` reads a single key. Such a read needs no pause, because the key is unlocked between any two
/// writers.
fn reads_one_key(txn: &Txn) -> bool {
    matches!(cut_of(txn, ShardId::FIRST, ANY).0[..], [(Range::Key(_), ..)])
}

/// Returns how long these shards must pause for a read to succeed. Each shard applies its own upper limit.
async fn needed_pause(shards: &impl Shards, all: &[ShardId]) -> Millis {
    let round_trips = join_all(all.iter().map(|shard| shards.round_trip(*shard))).await;
    round_trips.into_iter().fold(PAUSE_MIN, |time, it| time.max(it.times(PAUSE_ROUND_TRIPS)))
}

/// Asks the shards to pause writes. Returns whether all of them did.
async fn pause(shards: &impl Shards, all: &[ShardId], time: Millis) -> bool {
    join_all(all.iter().map(|shard| shards.pause(*shard, time)))
        .await
        .into_iter()
        .all(|pauses| pauses)
}

/// Returns the cut of the ranges that `part` reads at the current revision, excluding historical reads.
fn cut_of(part: &Txn, shard: ShardId, revision: Revision) -> Cut {
    let compared = part.all_compares().into_iter().map(|it| it.range.clone());
    let read = part.footprints().filter(|it| it.at.is_none()).map(|it| it.range.into_owned());
    Cut(compared.chain(read).map(|range| (range, shard, revision)).collect())
}

async fn read_all(
    shards: &impl Shards,
    parts: &BTreeMap<ShardId, Txn>,
    level: Level,
) -> Result<BTreeMap<ShardId, QueryResult>, Error> {
    let answers =
        join_all(parts.iter().map(|(shard, part)| shards.read(*shard, part.clone(), level))).await;
    parts.keys().zip(answers).map(|(shard, found)| Ok((*shard, found?))).collect()
}

/// Reads from the shards, then checks that nothing has changed. Returns `None` if something changed between the two
/// rounds. The result has the lowest revision among the shards, so that a watch after it misses nothing.
async fn read_twice(
    shards: &impl Shards,
    txn: &Txn,
    split: &Split,
    level: Level,
) -> Result<Option<(Cut, QueryResult)>, Error> {
    let found = read_all(shards, &split.parts, level).await?;
    if let Some(failed) = found.values().find(|it| !it.result.succeeded) {
        return Ok(Some((Cut::default(), failed.clone())));
    }
    let mut cut = Cut::default();
    let mut checks: BTreeMap<_, Txn> = BTreeMap::new();
    for (shard, part) in &split.parts {
        for (range, _, revision) in cut_of(part, *shard, found[shard].result.revision).0 {
            checks
                .entry(*shard)
                .or_default()
                .compares
                .push(Compare::unchanged(range.clone(), revision));
            cut.0.push((range, *shard, revision));
        }
    }
    // Skip the second round if the transaction only checks for changes. Such a transaction is itself the second round
    // for reads that the caller made earlier.
    let is_check = txn.then.is_empty()
        && txn
            .compares
            .iter()
            .all(|it| matches!(it.target, Target::Unchanged(after) if after != ANY));
    if level != Level::Stale
        && !is_check
        && read_all(shards, &checks, level).await?.values().any(|it| !it.result.succeeded)
    {
        return Ok(None);
    }
    cut.0.sort_by(|one, other| one.0.first().cmp(other.0.first()));
    let lowest = found.values().min_by_key(|it| it.result.revision).expect("it spans shards");
    let heard_ms_ago = found.values().filter_map(|it| it.heard_ms_ago).max();
    let mut joined = QueryResult { heard_ms_ago, ..lowest.clone() };
    let parts = found.into_iter().map(|(shard, it)| (shard, it.result)).collect();
    joined.result.results = join(txn, &split.places, parts)?;
    Ok(Some((cut, joined)))
}

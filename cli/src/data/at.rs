//! Resolves `--at` to a revision.

use quorate_cli_io::data::time::local;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_client::router::command::{CommandError, Get, Range};
use quorate_client::router::{Cut, ReadOptions, Router, ShardListing};
use quorate_client::shards::core::one_revision;
use quorate_client::{Error, Revision};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;

use crate::args::At;

/// The precision with which an error reports the start of the history.
const PRECISION_MS: u64 = 1_000;

/// The point in the past at which to read a range.
pub(super) enum Past {
    /// `None` stands for the newest revision.
    Revision(Option<Revision>),
    /// The revision that each shard had at one time.
    Cut(Cut),
}

/// Returns the revision at which to read a range, or `None` for the newest. Fails if the range spans shards.
pub(super) async fn revision(
    client: &Router,
    at: Option<At>,
    range: &Range,
    options: ReadOptions,
) -> Result<Option<Revision>, Failure> {
    match resolve(client, at, range, options).await? {
        Past::Revision(revision) => Ok(revision),
        Past::Cut(_) => Err(one_revision(range).into()),
    }
}

/// Like [`revision`], but accepts a time for a range that spans shards.
pub(super) async fn moment(
    client: &Router,
    at: Option<At>,
    range: &Range,
    options: ReadOptions,
) -> Result<Past, Failure> {
    let past = resolve(client, at, range, options).await?;
    if matches!(past, Past::Cut(_)) {
        print_message(
            "warning: each shard is read as of that time by its own clock, so a cross-shard \
             transaction that was running then may be included only in part",
        );
    }
    Ok(past)
}

async fn resolve(
    client: &Router,
    at: Option<At>,
    range: &Range,
    options: ReadOptions,
) -> Result<Past, Failure> {
    let when = match at {
        None => return Ok(Past::Revision(None)),
        Some(At::Revision(revision)) => return Ok(Past::Revision(Some(Revision(revision)))),
        Some(At::Time(when)) => when,
    };
    let time = when.resolve()?;
    let mut cut = Vec::new();
    for part in ShardListing::all(client, range.clone(), options).await? {
        let revision = revision_of(&part, time, client.is_sharded(), options).await?;
        cut.push((part.range, part.shard, revision));
    }
    let [(_, _, revision)] = cut[..] else { return Ok(Past::Cut(Cut(cut))) };
    if revision <= Revision(1) {
        print_message(&format!("warning: nothing had been written yet at {}", local(time)));
    }
    Ok(Past::Revision(Some(revision)))
}

/// Returns the revision at which a part can be read as of `time`.
pub(super) async fn revision_of(
    part: &ShardListing,
    time: Timestamp,
    is_sharded: bool,
    options: ReadOptions,
) -> Result<Revision, Failure> {
    let revision = match part.revision_at(time, options).await {
        Err(Error::Failed(CommandError::Compacted { .. })) => {
            return Err(too_old(part, time, options).await);
        }
        found => found?,
    };
    if is_sharded {
        check_not_moved(part, revision, time, options).await?;
    }
    Ok(revision)
}

/// Fails if a shard has received its part of the range only after `revision`.
async fn check_not_moved(
    part: &ShardListing,
    revision: Revision,
    time: Timestamp,
    options: ReadOptions,
) -> Result<(), Failure> {
    let get = Get { at: Some(revision), limit: Some(0), ..Get::of(part.range.clone()) };
    match part.client.get(get, options).await {
        Err(Error::Failed(CommandError::Compacted { .. })) => Err(Failure::refused(format!(
            "keys of {} have moved to {} since {}, and a key's history restarts when it moves",
            part.range,
            part.shard,
            local(time)
        ))
        .hint("specify a later time, or use a backup")),
        found => Ok(found.map(drop)?),
    }
}

/// Returns the error for a time before the start of the history.
async fn too_old(owner: &ShardListing, time: Timestamp, options: ReadOptions) -> Failure {
    let start = history_start(owner, time, options).await;
    let start = start.map(|start| format!("; it starts at about {}", local(start)));
    let why =
        format!("the history does not reach back to {}{}", local(time), start.unwrap_or_default());
    Failure::refused(why).hint(
        "for older data, use a backup; to retain more history from now on, raise the settings \
         history_keep and history_bytes",
    )
}

/// Finds the earliest time that can be read, by bisection, because nodes report only the oldest revision. Returns
/// `None` if a request fails.
async fn history_start(
    owner: &ShardListing,
    mut too_early: Timestamp,
    options: ReadOptions,
) -> Option<Timestamp> {
    let mut readable = Timestamp(now_ms());
    while readable.0.saturating_sub(too_early.0) > PRECISION_MS {
        let middle = Timestamp(too_early.0.midpoint(readable.0));
        match owner.revision_at(middle, options).await {
            Ok(_) => readable = middle,
            Err(Error::Failed(CommandError::Compacted { .. })) => too_early = middle,
            Err(_) => return None,
        }
    }
    Some(readable)
}

//! Resolves `--at` to a revision.

use jiff::Zoned;
use quorate_cli_common::data::time::local;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_client::router::command::{CommandError, Range};
use quorate_client::router::{ReadOptions, Router, ShardListing};
use quorate_client::shards::core::one_revision;
use quorate_client::{Error, Revision};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::time::Timestamp;

use crate::args::At;

/// The precision with which an error reports the start of the history.
const PRECISION_MS: u64 = 1_000;

/// The revision at which to read a range; `None` for the newest.
pub(super) async fn revision(
    client: &Router,
    at: Option<At>,
    range: &Range,
    options: ReadOptions,
) -> Result<Option<Revision>, Failure> {
    Ok(match at {
        None => None,
        Some(At::Revision(revision)) => Some(Revision(revision)),
        Some(At::Time(when)) => {
            let ms = when.ms(&Zoned::now());
            let ms = ms.ok_or_else(|| {
                Failure::usage(
                    "the time is in the future or before 1970; specify a time in the recent past",
                )
            })?;
            let parts = ShardListing::all(client, range.clone(), options).await?;
            let [owner] = &parts[..] else { return Err(one_revision(range).into()) };
            let revision = match owner.revision_at(Timestamp(ms), options).await {
                Err(Error::Failed(CommandError::Compacted { .. })) => {
                    return Err(too_old(owner, Timestamp(ms), options).await);
                }
                found => found?,
            };
            if revision <= Revision(1) {
                let time = local(Timestamp(ms));
                print_message(&format!("warning: nothing had been written yet at {time}"));
            }
            Some(revision)
        }
    })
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

//! Which revision `--at` means.

use jiff::Zoned;
use quorate_cli_common::data::time::local;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;
use quorate_client::Revision;
use quorate_client::router::command::Range;
use quorate_client::router::{ReadOptions, Router, ShardListing};
use quorate_client::shards::core::one_revision;
use quorate_protocol::time::Timestamp;

use crate::args::At;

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
            let revision = owner.revision_at(Timestamp(ms), options).await?;
            if revision <= Revision(1) {
                let time = local(Timestamp(ms));
                print_message(&format!("warning: nothing had been written yet at {time}"));
            }
            Some(revision)
        }
    })
}

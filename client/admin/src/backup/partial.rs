//! Finds out which part of a sharded cluster can be backed up while some shards are unavailable.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::{Cut, ReadOptions, Router, ShardId};
use quorate_client::shards::core::cut_of_ranges;
use quorate_protocol::command::Range;
use quorate_protocol::range_map::RangeMap;

use crate::health::{Health, ShardsHealth};

/// The time that each process has to report its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Available {
    /// A consistent snapshot of the available ranges.
    pub(super) cut: Cut,
    pub(super) missing: Vec<Range>,
    /// The available shard with the lowest number. Every shard has a copy of the users.
    pub(super) setup_source: ShardId,
}

/// Returns `None` if the cluster is not sharded, or if all of its shards are available.
pub(super) async fn survey(
    client: &Router,
    range: &Range,
    options: ReadOptions,
) -> Result<Option<Available>, Error> {
    let own = Health::take(client, STATUS_TIMEOUT).await;
    let Some(shards) = ShardsHealth::take(client, &own, STATUS_TIMEOUT).await else {
        return Ok(None);
    };
    let shards = shards.all?;
    let (available, others): (Vec<_>, Vec<_>) = shards.iter().partition(|it| it.is_available());
    if others.is_empty() {
        return Ok(None);
    }
    let mut is_available = RangeMap::of(false);
    for owned in available.iter().flat_map(|shard| &shard.ranges) {
        is_available.set(owned, &true);
    }
    let parts = |wanted: bool| -> Vec<Range> {
        is_available.cut(range).filter(|(_, it)| **it == wanted).map(|(part, _)| part).collect()
    };
    let Some(first) = available.first().filter(|_| !parts(true).is_empty()) else {
        let why = "no available shard owns any of these keys; see `quorate status`".to_owned();
        return Err(Error::Unavailable { why });
    };
    let (_, cut) = client.query_shards(&cut_of_ranges(parts(true)), options).await?;
    Ok(Some(Available { cut, missing: parts(false), setup_source: first.id }))
}

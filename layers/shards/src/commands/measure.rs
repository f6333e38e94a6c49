//! Counts the keys and bytes of a range, and the requests of a shard.

use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_admin::Operator;
use quorate_client::router::command::{Get, GetResult, Operation, OperationResult, Range, Txn};
use quorate_client::router::{Level, ReadOptions, Router};
use quorate_protocol::metrics::Histogram;

use super::shards::Shard;
use quorate_cli_io::connect::STATUS_TIMEOUT;
use quorate_cli_io::exit::Failure;

const PAGE_BYTES: u32 = 1 << 20;

/// The overhead that the store counts for each key, in addition to its bytes.
const RECORD_BYTES: u64 = 200;

/// Requests per second, at all nodes of a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub(super) reads: u64,
    pub(super) writes: u64,
}

/// Reads all pages of a range. Each page is read at its own revision, so the scan needs no history and is not
/// blocked by locks.
async fn read_pages(
    reader: &Router,
    mut get: Get,
    mut each: impl FnMut(&GetResult),
) -> Result<(), Failure> {
    get.bytes_max = Some(PAGE_BYTES);
    loop {
        let txn = Txn::of([Operation::Get(get.clone())]);
        let mut found = reader.query(txn, ReadOptions::default().level(Level::Stale)).await?;
        let Some(OperationResult::Get(page)) = found.result.results.pop() else {
            return Err(Failure::unavailable("the response does not match the request"));
        };
        each(&page);
        let Some(next) = page.next else { return Ok(()) };
        get.range = Range::Span(next, get.range.end());
    }
}

/// Returns the size of the ranges, as the store accounts for it. This reads all of their values.
pub(super) async fn bytes(reader: &Router, ranges: &[Range]) -> Result<u64, Failure> {
    let mut bytes = 0;
    for range in ranges {
        let add = |page: &GetResult| {
            for item in &page.items {
                bytes +=
                    (item.key.len() + item.value.len() + item.headers.len()) as u64 + RECORD_BYTES;
            }
        };
        read_pages(reader, Get::of(range.clone()), add).await?;
    }
    Ok(bytes)
}

/// Returns the number of keys in the ranges. The count is only for display, so a range that has just moved is skipped.
pub(super) async fn count(reader: &Router, ranges: &[Range]) -> u64 {
    let mut keys = 0;
    for range in ranges {
        let get = Get { limit: Some(0), count: true, ..Get::of(range.clone()) };
        let add = |page: &GetResult| keys += page.count.unwrap_or(0);
        let _ = read_pages(reader, get, add).await;
    }
    keys
}

/// Measures a shard's load over `window`. Returns `None` unless all running nodes show their metrics.
pub(super) async fn load(shard: &Shard, window: Duration) -> Option<Load> {
    let nodes = Operator::new(&shard.client).status(STATUS_TIMEOUT).await.nodes;
    let answering = nodes.iter().filter(|node| node.status.is_ok());
    let loads = join_all(answering.map(|it| node_load(&shard.client, &it.address, window))).await;
    let add =
        |sum: Load, it: Load| Load { reads: sum.reads + it.reads, writes: sum.writes + it.writes };
    loads.into_iter().collect::<Option<Vec<_>>>()?.into_iter().reduce(add)
}

async fn node_load(client: &Router, address: &str, window: Duration) -> Option<Load> {
    let before = Operator::new(client).metrics_of(address, STATUS_TIMEOUT).await.ok()?;
    let began = Instant::now();
    tokio::time::sleep(window).await;
    let after = Operator::new(client).metrics_of(address, STATUS_TIMEOUT).await.ok()?;
    let seconds = began.elapsed().as_secs_f64();
    let total = |it: &Histogram| it.counts.iter().sum::<u64>();
    let rate = |before: &Histogram, after: &Histogram| {
        (total(after).saturating_sub(total(before)) as f64 / seconds).round() as u64
    };
    Some(Load {
        reads: rate(&before.reads, &after.reads),
        writes: rate(&before.changes, &after.changes),
    })
}

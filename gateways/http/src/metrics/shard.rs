//! This machine's shard. A cluster that is not sharded has none of these metrics.

use quorate_metrics::Scrape;
use quorate_protocol::rpc::shard_recovery::ShardStatus;

pub(crate) fn render(scrape: &mut Scrape, shard: &ShardStatus) {
    let mut gauge = |name: &str, help: &str, value: u64| {
        scrape.gauge(&format!("quorate_{name}"), help, value);
    };
    let is_moving = shard.order.is_some() || shard.outgoing.is_some();
    gauge("shard", "The number of this machine's shard.", shard.id.0.into());
    gauge("shards", "How many shards its map has.", shard.map.shards.len() as u64);
    gauge("shard_ranges", "How many ranges it owns.", shard.owned.len() as u64);
    gauge("shard_moving", "Whether it is giving keys to another shard.", is_moving.into());
    gauge(
        "shard_suspended",
        "Whether it has lost data, and serves no key.",
        shard.is_suspended.into(),
    );
    let help = "Committed transactions whose parts in other shards may be unfinished.";
    gauge("shard_decisions", help, shard.decisions.into());
    let help = "Prepared parts of transactions, by the shard that decides them. They hold locks.";
    let parts = shard
        .parts
        .iter()
        .map(|(home, count)| (vec![("home", home.0.to_string())], u64::from(*count)));
    scrape.gauges("quorate_shard_parts", help, parts);
}

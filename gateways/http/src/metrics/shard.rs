//! Metrics for this machine's shard. A cluster that is not sharded has none of these metrics.

use quorate_metrics::Scrape;
use quorate_protocol::rpc::shard_recovery::ShardStatus;

pub(crate) fn render(scrape: &mut Scrape, shard: &ShardStatus) {
    let mut gauge = |name: &str, help: &str, value: u64| {
        scrape.gauge(&format!("quorate_{name}"), help, value);
    };
    let is_moving = shard.order.is_some() || shard.outgoing.is_some();
    gauge("shard", "The id of this machine's shard.", shard.id.0.into());
    gauge("shards", "Number of shards in the shard map.", shard.map.shards.len() as u64);
    gauge("shard_ranges", "Number of key ranges that this shard owns.", shard.owned.len() as u64);
    gauge("shard_moving", "Whether this shard is moving keys to another shard.", is_moving.into());
    gauge(
        "shard_suspended",
        "Whether this shard is suspended because it lost data.",
        shard.is_suspended.into(),
    );
    let help = "Number of committed cross-shard transactions that other participants may not have \
         finished.";
    gauge("shard_decisions", help, shard.decisions.into());
    let help = "Number of prepared cross-shard transactions that hold locks in this shard, by \
        deciding shard.";
    let prepared = shard.prepared.iter().map(|(deciding_shard, count)| {
        (vec![("deciding_shard", deciding_shard.0.to_string())], u64::from(*count))
    });
    scrape.gauges("quorate_shard_prepared", help, prepared);
}

//! What `quorate status` says about shards.

use quorate_admin::health::{ShardHealth, ShardsHealth};

use quorate_cli_common::output::table;

/// The lines of the summary. They say that the other lines are about one shard.
pub(super) fn summary(shards: &ShardsHealth) -> Vec<String> {
    let own = shards.own;
    let serving = shards.iter().filter(|it| it.state() == "serving").count();
    let first = match &shards.all {
        Ok(all) => format!("shards  {serving} of {} serve; these machines are {own}", all.len()),
        Err(why) => format!("shards  these machines are {own}; the others are unknown: {why}"),
    };
    let warnings = shards.warnings().into_iter();
    [first]
        .into_iter()
        .chain(warnings.map(|it| format!("warning {}; {}", it.what, it.remedy)))
        .collect()
}

/// One line for each shard, after an empty line.
pub(super) fn text(shards: &ShardsHealth) -> String {
    if shards.all.is_err() {
        return String::new();
    }
    let notes = if shards.iter().any(|it| !it.notes().is_empty()) { "notes" } else { "" };
    let head = ["shard", "state", "may lose", "keys", "address", "ranges", notes].map(String::from);
    format!("\n{}", table(&[head].into_iter().chain(shards.iter().map(row)).collect::<Vec<_>>()))
}

fn row(shard: &ShardHealth) -> [String; 7] {
    let keys = shard.health.newest_state().map(|state| state.keys.to_string());
    [
        shard.id.0.to_string(),
        shard.state().to_owned(),
        shard.health.may_lose().to_string(),
        keys.unwrap_or_else(|| "-".to_owned()),
        shard.addresses.first().cloned().unwrap_or_default(),
        shard.keys_text(),
        shard.notes().join("; "),
    ]
}

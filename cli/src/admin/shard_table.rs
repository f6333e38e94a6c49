//! The shard section of `quorate status`.

use quorate_admin::health::{ShardHealth, ShardsHealth};

use quorate_cli_io::output::table;

/// Returns the summary line about shards. It points out that the table of machines describes only one shard.
pub(super) fn summary(shards: &ShardsHealth) -> String {
    let own = shards.own;
    let serving = shards.iter().filter(|it| it.is_available()).count();
    match &shards.all {
        Ok(all) => {
            format!("shards  {serving} of {} available; the machines below are {own}", all.len())
        }
        Err(why) => {
            format!("shards  the machines below are {own}; cannot check the other shards: {why}")
        }
    }
}

/// One line for each shard, after an empty line.
pub(super) fn text(shards: &ShardsHealth) -> String {
    if shards.all.is_err() {
        return String::new();
    }
    let notes = if shards.iter().any(|it| !it.notes().is_empty()) { "notes" } else { "" };
    let head =
        ["shard", "state", "tolerates", "keys", "address", "ranges", notes].map(String::from);
    format!("\n{}", table(&[head].into_iter().chain(shards.iter().map(row)).collect::<Vec<_>>()))
}

fn row(shard: &ShardHealth) -> [String; 7] {
    let keys = shard.health.newest_state().map(|state| state.keys.to_string());
    [
        shard.id.0.to_string(),
        shard.state().replace("serving", "available"),
        shard.health.may_lose().to_string(),
        keys.unwrap_or_else(|| "-".to_owned()),
        shard.addresses.first().cloned().unwrap_or_default(),
        shard.keys_text(),
        shard.notes().join("; "),
    ]
}

//! Quotas: limits on the size of the keys with a prefix. With shards, a quota applies to each shard separately.

use std::time::Duration;

use quorate_client::router::{ReadOptions, Router, ShardId};
use quorate_protocol::access::{AccessChange, SystemKey};
use quorate_protocol::command::{Get, Range};
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::rpc::kv::QUOTA_PAGE_MAX;
use serde::Serialize;
use serde_json::Value as Json;

use crate::health::Health;
use crate::json::to_json;
use crate::{Access, AdminError, ErrorKind, Operator, Progress, shards, users};

/// A quota in one shard.
#[derive(Clone, Debug)]
pub struct Quota {
    /// `None` if the cluster has no shards.
    pub shard: Option<ShardId>,
    pub usage: QuotaUsage,
}

#[derive(Serialize)]
struct QuotaJson<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u32>,
    #[serde(flatten)]
    usage: &'a QuotaUsage,
}

impl Quota {
    #[must_use]
    pub fn json(&self) -> Json {
        to_json(QuotaJson { shard: self.shard.map(|id| id.0), usage: &self.usage })
    }
}

/// Sets a quota, or removes it.
pub async fn set(
    client: &Router,
    (prefix, bytes_max): (String, Option<u64>),
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), AdminError> {
    let change = AccessChange::SetQuota { prefix, bytes_max };
    Ok(users::change_access(client, vec![change], timeout, progress).await?)
}

/// Returns all quotas of all shards. Requires an administrator.
pub async fn list(client: &Router, timeout: Duration) -> Result<Vec<Quota>, AdminError> {
    overlapping(client, &[""], timeout).await
}

/// Returns the quotas of all shards that overlap any of these prefixes. Requires an administrator.
pub async fn overlapping(
    client: &Router,
    prefixes: &[&str],
    timeout: Duration,
) -> Result<Vec<Quota>, AdminError> {
    // Without a quota, one read is enough, and no other shard has to respond.
    let first = Get { limit: Some(1), ..Get::system(SystemKey::quotas()) };
    if client.get(first, ReadOptions::default().timeout(timeout)).await?.0.items.is_empty() {
        return Ok(Vec::new());
    }
    let mut all = Vec::new();
    for (id, shard) in shards::each(client, timeout).await? {
        let address = coordinator_of(&shard, timeout).await.map_err(shards::failed_in(id))?;
        for prefix in prefixes {
            let keys = Range::prefix(&(*prefix).into());
            let found = all_pages(&shard, &address, keys, timeout).await;
            let found = found.map_err(shards::failed_in(id))?;
            all.extend(found.into_iter().map(|usage| Quota { shard: id, usage }));
        }
    }
    Ok(sorted(all))
}

/// Returns the fullest quotas of each shard, and whether there are more. Requires an administrator.
pub async fn fullest(client: &Router, timeout: Duration) -> Result<(Vec<Quota>, bool), AdminError> {
    // Check for administrator permissions first. Other users would get empty metrics instead of an error.
    Access::new(client).is_on(ReadOptions::default().timeout(timeout)).await?;
    let mut all = Vec::new();
    let mut has_more = false;
    for (id, shard) in shards::each(client, timeout).await? {
        let address = coordinator_of(&shard, timeout).await.map_err(shards::failed_in(id))?;
        let metrics = Operator::new(&shard).metrics_of(&address, timeout).await;
        let metrics = metrics.map_err(shards::failed_in(id))?;
        has_more |= metrics.quota_count > metrics.quotas.len() as u64;
        all.extend(metrics.quotas.into_iter().map(|usage| Quota { shard: id, usage }));
    }
    Ok((sorted(all), has_more))
}

async fn coordinator_of(shard: &Router, timeout: Duration) -> Result<String, ErrorKind> {
    let health = Health::take(shard, timeout).await;
    let coordinator = health.view.as_ref().map(|view| view.coordinator);
    let node = health.found.nodes.iter().find(|it| it.node.is_some() && it.node == coordinator);
    let address = node.map(|node| node.address.clone());
    address.ok_or_else(|| ErrorKind::Unavailable("there is no coordinator".to_owned()))
}

async fn all_pages(
    shard: &Router,
    address: &str,
    mut keys: Range,
    timeout: Duration,
) -> Result<Vec<QuotaUsage>, AdminError> {
    let mut all = Vec::new();
    loop {
        let page = Operator::new(shard).quotas_of(address, keys.clone(), timeout).await?;
        let last = page.get(QUOTA_PAGE_MAX - 1);
        let next = last.and_then(|last| Range::prefix(&last.prefix.as_str().into()).end());
        all.extend(page);
        let Some(next) = next else { return Ok(all) };
        keys = Range::Span(next, keys.end());
    }
}

fn sorted(mut all: Vec<Quota>) -> Vec<Quota> {
    all.sort_by(|a, b| (&a.usage.prefix, a.shard).cmp(&(&b.usage.prefix, b.shard)));
    all.dedup_by(|a, b| (&a.usage.prefix, a.shard) == (&b.usage.prefix, b.shard));
    all
}

//! Quotas: limits on the size of the keys with a prefix. With shards, a quota applies to each shard separately.

use std::time::Duration;

use quorate_client::router::{ReadOptions, Router, ShardId};
use quorate_protocol::access::AccessChange;
use quorate_protocol::metrics::QuotaUsage;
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

    /// Returns the usage in percent, rounded down. The result can exceed 100 if the quota was lowered.
    #[must_use]
    pub fn percent(&self) -> u64 {
        self.usage.bytes.saturating_mul(100) / self.usage.bytes_max.max(1)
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

/// Returns the quotas of all shards. Requires an administrator.
pub async fn list(client: &Router, timeout: Duration) -> Result<Vec<Quota>, AdminError> {
    // Check for administrator permissions first. Other users would get empty metrics instead of an error.
    Access::new(client).is_on(ReadOptions::default().timeout(timeout)).await?;
    let mut all = Vec::new();
    for (id, shard) in shards::each(client, timeout).await? {
        let health = Health::take(&shard, timeout).await;
        let coordinator = health.view.as_ref().map(|view| view.coordinator);
        let node = health.found.nodes.iter().find(|it| it.node.is_some() && it.node == coordinator);
        let Some(node) = node else {
            let why = ErrorKind::Unavailable("there is no coordinator".to_owned());
            return Err(shards::failed_in(id)(why));
        };
        let metrics = Operator::new(&shard).metrics_of(&node.address, timeout).await;
        let quotas = metrics.map_err(shards::failed_in(id))?.quotas;
        all.extend(quotas.into_iter().map(|usage| Quota { shard: id, usage }));
    }
    all.sort_by(|a, b| (&a.usage.prefix, a.shard).cmp(&(&b.usage.prefix, b.shard)));
    Ok(all)
}

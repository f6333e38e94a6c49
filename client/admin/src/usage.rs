//! Reports the resource usage of users and quotas. Nodes return this data only to administrators.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::router::Router;
use quorate_protocol::metrics::{COSTLIEST_MAX, UserCost};
use serde::Serialize;
use serde_json::Value as Json;
use tokio::task::JoinSet;

use crate::Operator;
use crate::health::{Health, ShardsHealth};
use crate::json::to_json;
use crate::quotas::Quota;

/// The costliest users and the quotas of a cluster.
#[derive(Debug, Default)]
pub struct Usage {
    /// The users with the highest cost. Each node measures cost separately, and this list has each user's maximum over
    /// all nodes.
    pub costliest: Vec<UserCost>,
    /// The work of all users, including those that are not listed.
    pub work: u64,
    /// The fullest quotas, sorted by prefix.
    pub quotas: Vec<Quota>,
    pub quota_count: u64,
}

#[derive(Serialize)]
struct CostJson<'a> {
    user: &'a str,
    work: u64,
    bytes: u64,
}

impl Usage {
    pub async fn take(client: &Router, health: &Health, timeout: Duration) -> Self {
        let Some(newest) = health.newest_state() else { return Self::default() };
        let mut calls = JoinSet::new();
        for node in &health.found.nodes {
            let is_newest = node.status.as_ref().is_ok_and(|status| status.node == newest.node);
            let has_user_costs = newest.access_is_on && node.status.is_ok();
            if is_newest || has_user_costs {
                let client = client.clone();
                let address = node.address.clone();
                calls.spawn(async move {
                    (is_newest, Operator::new(&client).metrics_of(&address, timeout).await)
                });
            }
        }
        let mut all = Vec::new();
        let mut quotas = Vec::new();
        let mut quota_count = 0;
        let mut work = 0;
        for (is_newest, metrics) in calls.join_all().await {
            let Ok(metrics) = metrics else { continue };
            work = work.max(metrics.work);
            all.extend(metrics.costliest.into_iter().filter(|_| newest.access_is_on));
            if is_newest {
                quota_count = metrics.quota_count;
                quotas = metrics
                    .quotas
                    .into_iter()
                    .map(|usage| Quota { shard: newest.shard, usage })
                    .collect();
            }
        }
        all.sort_by_key(|cost| Reverse((cost.work, cost.bytes)));
        let mut seen = BTreeSet::new();
        all.retain(|cost| seen.insert(cost.user.clone()));
        all.truncate(COSTLIEST_MAX);
        let work = work.max(all.iter().fold(0, |sum, cost| cost.work.saturating_add(sum)));
        Self { costliest: all, work, quotas, quota_count }
    }

    /// Returns the complete output of `status --json`.
    #[must_use]
    pub fn status_json(&self, health: &Health, shards: Option<&ShardsHealth>) -> Json {
        let cost = |it: &UserCost| {
            to_json(CostJson { user: it.user.as_str(), work: it.work, bytes: it.bytes })
        };
        let mut all = health.json(shards);
        all["costliest"] = self.costliest.iter().map(cost).collect();
        all["quotas"] = self.quotas.iter().map(Quota::json).collect();
        all["quota_count"] = self.quota_count.into();
        all
    }
}

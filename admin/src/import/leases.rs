//! Grants the leases of imported keys, with their original ids and their full TTL.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::router::command::{Command, CommandError, Put};
use quorate_client::router::{ChangeOptions, Leases, Router};
use quorate_client::{Error, LeaseId};

use crate::backup::Ttls;

/// The maximum number of concurrent lease grants.
const CALLS_MAX: usize = 64;

/// Determines which shard holds a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasePlacement {
    /// The lease moves to another shard together with its keys.
    WithKeys,
    /// The lease stays in its shard, because etcd clients renew it without specifying a key.
    InShard,
}

/// Grants the leases that these writes use, and renews any that already exist. If the keys of a lease are in several
/// shards, each of those shards gets a lease with the same id.
pub async fn grant_leases(
    client: &Router,
    (puts, ttls): (&[Put], &Ttls),
    placement: LeasePlacement,
    timeout: Duration,
) -> Result<(), Error> {
    let leased = puts
        .iter()
        .map(|put| (put.lifetime.lease(), &put.key))
        .filter(|(lease, _)| *lease != LeaseId::NONE);
    if leased.clone().next().is_none() {
        return Ok(());
    }
    let map = client.shard_status(timeout).await?.map(|status| status.map);
    let needed: BTreeMap<_, _> = leased
        .map(|(lease, key)| ((map.as_ref().map(|map| map.shard_of(key)), lease), key))
        .collect();
    let grants = needed.into_iter().map(async |((shard, lease), key)| {
        let shard = shard.map_or_else(|| Ok(client.clone()), |id| client.shard(id))?;
        let key = (placement == LeasePlacement::WithKeys).then(|| key.clone());
        let grant = Command::Grant { lease, ttl: ttls[&lease], key };
        match shard.command(grant, ChangeOptions::default().timeout(timeout)).await {
            Err(Error::Failed(CommandError::LeaseExists { .. })) => {
                Leases::new(&shard).keep_alive(lease, timeout).await.map(drop)
            }
            granted => granted.map(drop),
        }
    });
    stream::iter(grants).buffer_unordered(CALLS_MAX).try_collect().await
}

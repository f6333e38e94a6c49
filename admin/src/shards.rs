//! Runs a step on each shard, and finds the addresses of a shard. A cluster without shards counts as one shard without an id.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::command::{Range, ShardError};
use quorate_client::router::{Level, Router, ShardId};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::{ADDRESSES_MAX, Site};
use quorate_transport::dial::stub::within;

use crate::{AdminError, Operator};

/// Returns a client for each shard, or a single client if the cluster is not sharded.
pub async fn each(
    client: &Router,
    timeout: Duration,
) -> Result<Vec<(Option<ShardId>, Router)>, Error> {
    let shards = client.shards(timeout).await?;
    Ok(match shards.is_empty() {
        true => vec![(None, client.clone())],
        false => shards.into_iter().map(|(id, client)| (Some(id), client)).collect(),
    })
}

/// Returns a function that adds the shard's id to an error.
pub fn failed_in<E: Into<AdminError>>(shard: Option<ShardId>) -> impl Fn(E) -> AdminError {
    move |error| match shard {
        Some(shard) => {
            error.into().hint(format!("this error occurred in {shard}; see `quorate status`"))
        }
        None => error.into(),
    }
}

/// Returns a cluster's addresses according to the leader of its registry. An address that the operator has typed, such
/// as `localhost`, might be useless to other machines.
pub async fn site_of(client: &Router, timeout: Duration) -> Result<Site, AdminError> {
    let found = Operator::new(client).status(timeout).await.server;
    let (_, server) = found.map_err(|why| Error::Unavailable { why: why.to_string() })?;
    if server.is_leaderless() {
        let why = "the registry has no leader, so the addresses of its machines are unknown";
        return Err(Error::Unavailable { why: why.to_owned() }.into());
    }
    let registry_members = server.servers.iter().map(|member| member.address.clone());
    let public = server.nodes.values().filter_map(|node| node.public_address.clone());
    let all: BTreeSet<_> = registry_members.chain([server.address.clone()]).chain(public).collect();
    let addresses = all.into_iter().filter(|it| !it.is_empty()).take(ADDRESSES_MAX).collect();
    Ok(Site { cluster: server.cluster, addresses })
}

/// Returns the ranges that a shard owns. Fails if the shard is suspended.
pub async fn owned_by(
    client: &Router,
    shard: ShardId,
    timeout: Duration,
) -> Result<Vec<Range>, Error> {
    let failed = |error: ShardError| Error::Failed(error.into());
    client.shard_status(timeout).await?.ok_or_else(|| failed(ShardError::NotSharded))?;
    let status = current_status(&client.shard(shard)?, timeout).await?;
    match status.ok_or_else(|| failed(ShardError::NoShard(shard)))? {
        status if status.is_suspended => Err(failed(ShardError::Suspended(shard))),
        status => Ok(status.owned),
    }
}

/// Fetches the status of a shard from its coordinator. Other nodes may lag, and do not know what holds the shard up.
pub async fn current_status(
    shard: &Router,
    timeout: Duration,
) -> Result<Option<ShardStatus>, Error> {
    let status = shard.calls(Level::Linearizable).shard(within(timeout), shard.acts_for()).await?;
    Ok(status.map_err(Error::Refused)?.map(|status| *status))
}

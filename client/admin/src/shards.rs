//! Runs a step on each shard, and finds the addresses of a shard. A cluster without shards counts as one shard without an id.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::Error;
use quorate_client::router::command::{Range, ShardError};
use quorate_client::router::{Level, Router, ShardId};
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::settings::Settings;
use quorate_protocol::shard::{ADDRESSES_MAX, Site};
use quorate_transport::dial::stub::within;

use crate::{AdminError, Operator, OperatorError, Progress};

/// The time that a shard has to take the settings. It outlasts an election among its servers.
const COPY_TIMEOUT: Duration = Duration::from_secs(3);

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

/// Changes a setting of a cluster, or of all its shards, and returns the resulting settings.
pub async fn set_setting(
    client: &Router,
    (name, value): (&str, &str),
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<Settings, AdminError> {
    let own = Operator::new(client).settings(timeout).await?;
    let first = if own.is_copy() {
        client.shard_status(timeout).await?;
        client.shard(ShardId::FIRST)?
    } else {
        client.clone()
    };
    let settings = Operator::new(&first).set_setting(name, value, timeout).await?;
    if settings.shard.is_none() {
        return Ok(settings);
    }
    // The first shard copies the settings by itself. Doing it here too makes them effective when this call returns.
    let shards = client.shards(COPY_TIMEOUT).await.unwrap_or_default();
    let others = shards.iter().filter(|(id, _)| *id != ShardId::FIRST);
    let copies = others.map(async |(id, shard)| (id, copy_settings(&settings, shard).await));
    for (id, copied) in join_all(copies).await {
        if let Err(why) = copied {
            progress.message(&format!(
                "warning: {id} does not have this setting yet, and the first shard keeps sending it: {why}"
            ));
        }
    }
    Ok(settings)
}

/// Gives the settings of the first shard to the others. This needs only their servers, so it also reaches a shard that is
/// unavailable because of a setting. A suspended first shard may have lost settings, and takes them instead.
pub async fn share_settings(first: &Router, timeout: Duration) -> Result<(), AdminError> {
    let mut others = first.shards(timeout).await?;
    others.retain(|(id, _)| *id != ShardId::FIRST);
    if current_status(&first.pinned(), timeout).await?.is_some_and(|it| it.is_suspended) {
        let theirs = others.iter().map(|(_, shard)| Operator::new(shard).settings(timeout));
        if let Some(theirs) = join_all(theirs).await.into_iter().flatten().next() {
            copy_settings(&theirs, first).await?;
        }
        return Ok(());
    }
    let own = Operator::new(first).settings(timeout).await?;
    let copies = join_all(others.iter().map(|(_, shard)| copy_settings(&own, shard))).await;
    Ok(copies.into_iter().collect::<Result<(), _>>()?)
}

/// Gives a shard these settings, unless it has them.
pub async fn copy_settings(settings: &Settings, shard: &Router) -> Result<(), OperatorError> {
    if Operator::new(shard).settings(COPY_TIMEOUT).await?.iter().eq(settings.iter()) {
        return Ok(());
    }
    let copy = AdminCommand::CopySettings(Box::new(settings.clone()));
    Operator::new(shard).admin(copy, COPY_TIMEOUT).await
}

/// Returns a cluster's addresses according to the leader of its registry. An address that the operator has typed, such
/// as `localhost`, might be useless to other machines.
pub async fn site_of(client: &Router, timeout: Duration) -> Result<Site, AdminError> {
    let found = Operator::new(client).status(timeout).await.server;
    let (_, server) = found.map_err(|why| Error::Unavailable { why: why.to_string() })?;
    if server.is_leaderless() {
        let what = server.waiting_for.unwrap_or_default();
        let why =
            format!("the registry at {} has no leader, and is waiting for {what}", server.address);
        return Err(Error::Unavailable { why }.into());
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

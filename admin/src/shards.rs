//! Runs a step on each shard. A cluster without shards counts as one shard without an id.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::{Router, ShardId};

use crate::AdminError;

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

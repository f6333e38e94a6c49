//! Retries a request after a retryable error, which guarantees that nothing was applied.

use quorate_protocol::command::{CommandError, ShardError};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::shard::Moved;

use super::Shards;
use crate::error::Error;

/// The number of retries between two fetches of the shard map, while no shard owns a key.
const ROUNDS_PER_REFRESH: u32 = 8;

/// The retry state of one request.
#[derive(Debug, Default)]
pub struct Retries {
    round: u32,
}

impl Retries {
    /// Updates the shard map from an error, and backs off if the next attempt requires it.
    ///
    /// # Errors
    /// Returns the same error if a retry would be useless or unsafe. Fails with `Unavailable` if the deadline has
    /// passed.
    pub async fn after(&mut self, shards: &impl Shards, error: Error) -> Result<(), Error> {
        if let Error::Refused(refused @ (Refused::NoLink { .. } | Refused::PrepareLater)) = &error {
            self.round += 1;
            return shards.back_off(self.round, &refused.to_string()).await;
        }
        let Error::Failed(failure) = &error else { return Err(error) };
        let ask = match failure {
            CommandError::Moved(moved) if follow(shards, moved).await => return Ok(()),
            CommandError::Moved(moved) => Some(moved.from),
            CommandError::Locked => None,
            CommandError::Shard(why) => match **why {
                ShardError::TooLate => None,
                ShardError::NoShard(_) => Some(ShardId::FIRST),
                _ => return Err(error),
            },
            _ => return Err(error),
        };
        self.round += 1;
        if let Some(from) = ask.filter(|_| self.round % ROUNDS_PER_REFRESH == 2) {
            shards.refresh_map(from).await;
        }
        shards.back_off(self.round, &failure.to_string()).await
    }
}

/// Applies a shard's hint to the map. Returns whether the key now has a different owner.
async fn follow(shards: &impl Shards, moved: &Moved) -> bool {
    let Some((range, owner)) = &moved.hint else { return false };
    if !shards.map().shards.contains_key(&owner.shard) {
        shards.refresh_map(moved.from).await;
    }
    let known = *shards.map().owners.get(&moved.key);
    if owner.revision > known.revision {
        shards.update_map(|map| map.claim(range, *owner));
    }
    shards.map().shard_of(&moved.key) != moved.from
}

//! Tries again after an answer that says that nothing was done, and that another try may work.

use quorate_protocol::command::{CommandError, ShardError};
use quorate_protocol::ids::ShardId;
use quorate_protocol::shard::Moved;

use super::Shards;
use crate::error::Error;

/// While a key is in no shard, the map is fetched in every so many rounds.
const ROUNDS_PER_REFRESH: u32 = 8;

/// The tries of one request.
#[derive(Debug, Default)]
pub struct Retries {
    round: u32,
}

impl Retries {
    /// Learns from an error, and waits if the next try needs that.
    ///
    /// # Errors
    /// The same error, if another try would not help or is not safe. `Unavailable` if the time is up.
    pub async fn after(&mut self, shards: &impl Shards, error: Error) -> Result<(), Error> {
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

/// Takes a shard's hint. Returns whether the key has another owner now.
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

//! Tells the keys that a recovery has lost from those that were deleted since.
//!
//! A key of a predecessor's backup is missing for one of these two reasons. Only the history can prove the second, and
//! only while it reaches back to the deletion.

use std::cell::Cell;
use std::time::Duration;

use quorate_client::router::command::{CommandError, Get, Range};
use quorate_client::router::{ReadOptions, Router};
use quorate_client::{Error, Key, Revision};
use quorate_protocol::ids::ClusterId;

use crate::{AdminError, Operator, shards};

/// The cluster or shard that has replaced the source of a backup.
pub(super) struct Successor {
    shard: Router,
    /// The start of the history, as far as it is known.
    oldest: Cell<Revision>,
    timeout: Duration,
}

impl Successor {
    pub(super) async fn of(
        source: ClusterId,
        client: &Router,
        timeout: Duration,
    ) -> Result<Option<Self>, AdminError> {
        for (_, shard) in shards::each(client, timeout).await? {
            if Operator::new(&shard).settings(timeout).await?.lineage.succeeds(source) {
                return Ok(Some(Self { shard, oldest: Cell::new(Revision(1)), timeout }));
            }
        }
        Ok(None)
    }

    /// Returns whether the oldest state in the history is known to have this key.
    pub(super) async fn once_had(&self, key: &Key) -> Result<bool, Error> {
        let read = || {
            let at = Some(self.oldest.get());
            let get = Get { at, keys_only: true, ..Get::of(Range::Key(key.clone())) };
            self.shard.get(get, ReadOptions::default().timeout(self.timeout))
        };
        let mut found = read().await;
        if let Err(Error::Failed(CommandError::Compacted { oldest })) = found {
            self.oldest.set(oldest);
            found = read().await;
        }
        match found {
            Ok((found, _)) => Ok(!found.items.is_empty()),
            // The history has moved on, or the key belonged to another shard.
            Err(Error::Failed(_) | Error::Compacted { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

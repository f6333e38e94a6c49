//! Tells the keys that a recovery has lost from those that were deleted since.
//!
//! A key of a predecessor's backup is missing for one of these two reasons. If it was created before the end of the state
//! that the recovery has kept, the cluster once had it.

use std::cell::Cell;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::router::command::{CommandError, Get, Put, Range};
use quorate_client::router::{ReadOptions, Router};
use quorate_client::{Error, Key, Revision};
use quorate_protocol::ids::ClusterId;

use super::READS_MAX;
use super::source::ImportSource;
use crate::{AdminError, Operator, shards};

/// Returns a revision up to which a recovery has kept the writes of a backup, which the cluster `source` had at the revision
/// `last`. Returns `None` if no recovery has kept any.
pub(super) async fn kept_up_to(
    client: &Router,
    (opened, file): (&File, &Path),
    (source, last): (ClusterId, Revision),
    timeout: Duration,
) -> Result<Option<Revision>, AdminError> {
    for (_, shard) in shards::each(client, timeout).await? {
        let lineage = Operator::new(&shard).settings(timeout).await?.lineage;
        let known = lineage.predecessors.iter().find(|it| it.cluster == source);
        let Some(known) = known.map(|it| it.revision).filter(|it| it.0 > 0) else { continue };
        // The lineage has only the revision that was known to be committed, which may be that of an old checkpoint. The
        // keys themselves show how far the state went: those that were written since have revisions above `last`.
        let oldest = Oldest { client, shard, at: Cell::new(known), timeout };
        let mut source = ImportSource::new(opened, file)?;
        let keys = std::iter::from_fn(|| source.next_key(file).transpose());
        let read = async |put: Result<Put, AdminError>| {
            Ok::<_, AdminError>(oldest.modified(put?.key).await?.filter(|it| *it <= last))
        };
        let found = stream::iter(keys).map(read).buffer_unordered(READS_MAX);
        return found.try_fold(Some(known), async |kept, it| Ok(kept.max(it))).await;
    }
    Ok(None)
}

/// Reads the oldest state that the history of a shard has.
struct Oldest<'a> {
    client: &'a Router,
    shard: Router,
    at: Cell<Revision>,
    timeout: Duration,
}

impl Oldest<'_> {
    /// Returns the revision of a key's last change. Reads the current state if the history moves on, or lacks the key's range.
    async fn modified(&self, key: Key) -> Result<Option<Revision>, Error> {
        let options = ReadOptions::default().timeout(self.timeout);
        let get = |at| Get { at, keys_only: true, ..Get::of(Range::Key(key.clone())) };
        let mut found = self.shard.get(get(Some(self.at.get())), options).await;
        if let Err(Error::Failed(CommandError::Compacted { oldest })) = found {
            self.at.set(oldest);
            found = self.shard.get(get(Some(oldest)), options).await;
        }
        if found.is_err() {
            found = self.client.get(get(None), options).await;
        }
        Ok(found?.0.items.first().map(|it| it.modified))
    }
}

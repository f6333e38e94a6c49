//! Deletes the objects that are no longer needed to restore any time in the period of retention.
//!
//! Retention uses only the bucket's timestamps, so a machine with a wrong clock cannot delete too much.

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use quorate_protocol::ids::Index;
use quorate_protocol::time::Millis;

use super::archive::{Archive, unless_damaged};
use super::bucket::Bucket;
use super::error::Error;
use super::name::{Object, SEGMENTS};

/// The number of deletions in flight.
const DELETIONS_MAX: usize = 8;

/// Deletes what is older than `keep`, counted from the snapshot that was read back and `verified`.
pub(super) async fn run<B: Bucket>(
    archive: &Archive<B>,
    snapshots: &[Object],
    verified: &Object,
    keep: Millis,
) -> Result<(), Error> {
    let new = verified.name;
    // The period begins within the segments that follow the newest old snapshot, so that one must be intact too.
    let is_old = |it: &&Object| it.name <= new && verified.modified.since(it.modified) >= keep;
    let mut oldest = None;
    for old in snapshots.iter().rev().filter(is_old) {
        if unless_damaged(archive.read_through(old).await)?.is_ok() {
            oldest = Some(old);
            break;
        }
    }
    let Some(oldest) = oldest else { return Ok(()) };
    // The names of all segments of a busy year would not fit into a machine's memory.
    let segments = archive.list(new.cluster, SEGMENTS, Index(0)..=oldest.name.index).await?;
    // The snapshots go first. Without its segments, a snapshot would look like the start of a gap.
    for objects in [snapshots, &segments] {
        let expired = objects.iter().filter(|it| it.name < oldest.name);
        let deletions =
            stream::iter(expired).map(async |it| archive.bucket.delete(&it.name.to_string()).await);
        deletions.buffered(DELETIONS_MAX).try_collect::<()>().await?;
    }
    Ok(())
}

//! Restores cursors, and makes spools wait until the restore has finished.
//!
//! The restore's own writes can fill the history many times over, and would push a spool's readings out of it. A
//! reserved cursor therefore holds back all paced writes from [`begin`] to [`finish`]. It remains if the restore is
//! interrupted. Afterwards, the restored cursors keep the readings until their sinks return. If the backup has
//! a spool but no pacing cursor for it, the restore creates one: see [`guard_spools`].

use std::time::Duration;

use quorate_client::router::command::{
    CommandError, CursorChange, CursorError, CursorName, Get, Range,
};
use quorate_client::router::{ChangeOptions, Cursors, ReadOptions, Refused, Router};
use quorate_client::{Error, Key, LeaseId, Revision};
use quorate_protocol::access::{Name, SystemKey};
use quorate_protocol::command::Cursor;
use quorate_protocol::units::counted;

use crate::backup::SavedCursor;
use crate::{Progress, shards};

/// The name of the cursor that [`guard_spools`] creates.
const SPOOL_GUARD: &str = "quorate.spools";

/// Holds back the paced writes to `range` in every shard that allows it.
pub(super) async fn begin(client: &Router, range: &Range, timeout: Duration) -> Result<(), Error> {
    for (_, shard) in shards::each(client, timeout).await? {
        if may_administer(&shard, timeout).await? {
            let change = CursorChange::BeginRestore { range: range.clone() };
            Cursors::new(&shard).administer(change, timeout).await?;
        }
    }
    Ok(())
}

/// Creates the saved cursors that lie within `range`, each in the shard that owns its keys.
pub(super) async fn write(
    client: &Router,
    (saved, range): (&[SavedCursor], &Range),
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let mut count = 0;
    let mut has_sinks = false;
    for SavedCursor { cursor, paces } in saved.iter().filter(|it| range.covers(&it.cursor.range)) {
        let shard = client.shard_of(cursor.range.first(), timeout).await?;
        if !may_administer(&shard, timeout).await? {
            progress.message(&format!(
                "warning: the cursor {} was not restored, because that needs root",
                cursor.name
            ));
            continue;
        }
        let change = CursorChange::Restore { cursor: cursor.clone(), paces: *paces };
        Cursors::new(&shard).administer(change, timeout).await?;
        count += 1;
        has_sinks |= paces;
    }
    if count > 0 {
        let next =
            if has_sinks { "; afterwards, start each sink with --adopt-cluster" } else { "" };
        progress.message(&format!("restored {}{next}", counted(count, "cursor")));
    }
    Ok(())
}

/// Creates a pacing cursor for `range` if the backup has none for one of its spools, which are given by their position
/// keys. Such a spool may still have a sink: a backup of release 1.0 has no cursors, and a sink may never have paced.
pub(super) async fn guard_spools(
    client: &Router,
    (spools, saved, range): (&[Key], &[SavedCursor], &Range),
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let is_paced = |key: &Key| {
        let paces = |it: &SavedCursor| it.paces && range.covers(&it.cursor.range);
        saved.iter().any(|it| paces(it) && it.cursor.range.contains(key))
    };
    let Some(spool) = spools.iter().find(|key| !is_paced(key)) else { return Ok(()) };
    let cursor = Cursor {
        name: SPOOL_GUARD.parse().expect("the name is valid"),
        range: range.clone(),
        revision: Revision(u64::MAX),
        holder: LeaseId::NONE,
        owner: Some(Name::root()),
    };
    for (_, shard) in shards::each(client, timeout).await? {
        if !may_administer(&shard, timeout).await? {
            progress
                .message("warning: spools will not wait for their sinks, because that needs root");
            return Ok(());
        }
        let change = CursorChange::Restore { cursor: cursor.clone(), paces: true };
        Cursors::new(&shard).administer(change, timeout).await?;
    }
    progress.message(&format!(
        "the backup has no pacing cursor for the spool of {spool}, so the new cursor {SPOOL_GUARD} \
         makes spools wait; once all sinks are running, or if there are none, run `quorate cursor \
         remove {SPOOL_GUARD}`"
    ));
    Ok(())
}

/// Lets paced writes continue, also if an earlier, interrupted restore has held them back.
pub(super) async fn finish(client: &Router, timeout: Duration) -> Result<(), Error> {
    for (_, shard) in shards::each(client, timeout).await? {
        let options = ChangeOptions::default().timeout(timeout);
        match Cursors::new(&shard).remove(&CursorName::of_restore(), options).await {
            Ok(_)
            | Err(
                Error::Failed(CommandError::Cursor(_, CursorError::Missing))
                | Error::Refused(Refused::Denied(_)),
            ) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns whether the user is an administrator, who alone may read system keys.
async fn may_administer(shard: &Router, timeout: Duration) -> Result<bool, Error> {
    let get = Get::system(Range::Key(SystemKey::Switch.key()));
    match shard.pinned().get(get, ReadOptions::default().timeout(timeout)).await {
        Err(Error::Refused(Refused::Denied(_))) => Ok(false),
        outcome => outcome.map(|_| true),
    }
}

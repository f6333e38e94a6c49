//! Restores cursors.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::command::Range;
use quorate_client::router::{Cursors, Refused, Router};
use quorate_protocol::command::Cursor;
use quorate_protocol::units::counted;

use crate::Progress;

/// Creates the saved cursors that lie within `range`, each in the shard that owns its keys.
pub(super) async fn write(
    client: &Router,
    (saved, range): (&[Cursor], &Range),
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let mut count = 0;
    for cursor in saved.iter().filter(|it| range.covers(&it.range)) {
        let shard = client.shard_of(cursor.range.first(), timeout).await?;
        match Cursors::new(&shard).restore(cursor.clone(), timeout).await {
            Ok(()) => count += 1,
            Err(Error::Refused(Refused::Denied(_))) => progress.message(&format!(
                "warning: the cursor {} was not restored, because that needs root",
                cursor.name
            )),
            Err(error) => return Err(error),
        }
    }
    if count > 0 {
        progress.message(&format!("restored {}", counted(count, "cursor")));
    }
    Ok(())
}

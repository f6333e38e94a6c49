//! Cursors: watches whose position is stored in the cluster, so that they can resume where they stopped, on any
//! machine.
//!
//! A reader holds its cursor with a lease, and moves it by compare-and-swap. Each move consumes a revision, so a reader
//! moves its cursor at most once per [`MOVE_INTERVAL`] unless the caller requests a move.

use std::collections::VecDeque;
use std::time::Duration;

use futures::FutureExt;
use quorate_protocol::command::{
    CommandError, CursorError, CursorName, KeyChange, Operation, Range, SetCursor,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::Level;
use tokio::time::{Instant, sleep, sleep_until};

use crate::data::Change;
use crate::error::Error;
use crate::lease::Lease;
use crate::requester::Requester;
use crate::router::{Changes, Cursors, POLL_TIMEOUT};
use crate::transaction::{self, Transaction};

/// The minimum time between two automatic moves.
const MOVE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of revisions that an idle cursor must fall behind before it moves. Each move creates a revision, so
/// without this threshold two idle cursors would trigger each other's moves forever.
const IDLE_REVISIONS_MIN: u64 = 100;

/// The interval at which a standby reader checks whether the cursor is free.
const STANDBY_INTERVAL: Duration = Duration::from_millis(500);

/// The exclusive reader of a cursor, returned by [`Client::cursor`](crate::Client::cursor). If it is dropped without
/// [`close`](Self::close), the next reader must wait until this reader's lease expires.
#[derive(Debug)]
pub struct CursorReader {
    requester: Requester,
    name: CursorName,
    range: Range,
    lease: Lease,
    changes: Changes,
    /// The changes that were fetched but not yet delivered. The last revision may be incomplete.
    fetched: VecDeque<KeyChange>,
    progress: ReaderProgress,
    moved_at: Instant,
    is_new: bool,
}

/// The result of [`CursorReader::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// All changes of the range at one revision.
    Changes { revision: Revision, changes: Vec<Change> },
    /// The history dropped these revisions, because of its size limit or a recovery. They may have contained changes to
    /// the range. The reader continues after them.
    Lost { first: Revision, last: Revision },
    /// The lease may have expired or been revoked, so another reader may hold the cursor. To continue, call
    /// [`CursorReader::reacquire`].
    Ended,
}

/// The progress of a reader.
#[derive(Clone, Copy, Debug)]
struct ReaderProgress {
    /// The last known position of the stored cursor. A move with an unknown outcome may have advanced it further.
    stored: Revision,
    /// The last delivery that the caller has marked as done.
    done: Revision,
    delivered: Revision,
    /// The range has no changes after `delivered` up to this revision.
    searched: Revision,
}

impl CursorReader {
    /// Acquires a cursor, waiting while another reader holds it. If the cursor is known to exist, `seen_at` is a guess of
    /// its position. Such a cursor is never created again, because a new one would silently skip changes.
    pub(crate) async fn take(
        requester: &Requester,
        name: &CursorName,
        range: &Range,
        ttl: Duration,
        mut seen_at: Option<Revision>,
    ) -> Result<Self, Error> {
        loop {
            match Self::try_take(requester, name, range, ttl, seen_at).await {
                Ok(Some(reader)) => return Ok(reader),
                Ok(None) => seen_at = Some(seen_at.unwrap_or_default()),
                Err(Error::Failed(CommandError::NoLease { .. })) => {}
                Err(error) if is_outage(&error) => {}
                Err(error) => {
                    seen_at = Some(moved_to(error)?);
                    continue;
                }
            }
            stand_by(requester, name, range).await?;
        }
    }

    pub(crate) async fn try_take(
        requester: &Requester,
        name: &CursorName,
        range: &Range,
        ttl: Duration,
        from: Option<Revision>,
    ) -> Result<Option<Self>, Error> {
        let lease = Lease::grant(requester, ttl, |_| Some(range.first().clone())).await?;
        let is_new = from.is_none() && !exists(requester, name, range).await?;
        let name = name.clone();
        let range = range.clone();
        let holder = lease.id();
        let take = SetCursor { name: name.clone(), range: range.clone(), holder, from, to: None };
        let take = Operation::SetCursor(Box::new(take));
        match Cursors::new(&requester.router).change(take, requester.change_options()).await {
            Ok(at) => Ok(Some(Self {
                requester: requester.clone(),
                changes: Changes::new(&requester.router, range.clone(), at),
                name,
                range,
                lease,
                fetched: VecDeque::new(),
                progress: ReaderProgress::at(at),
                moved_at: Instant::now(),
                is_new,
            })),
            Err(error) => {
                // If this fails, the lease expires by itself.
                let _ = lease.revoke().await;
                match error {
                    Error::Failed(CommandError::Cursor(_, CursorError::Held)) => Ok(None),
                    error => Err(error),
                }
            }
        }
    }

    /// Returns whether the cursor did not exist, so that this reader gets no earlier changes. If the program has run
    /// before, its cursor was removed or was lost in a recovery, and it must read the keys again.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Also delivers the events published in the range. By default, the cursor skips them.
    #[must_use]
    pub fn with_events(mut self) -> Self {
        self.changes = self.changes.with_events();
        self
    }

    /// Waits for the next revision with changes in the range. Keeps waiting through an outage for as long as the lease
    /// survives. This method is cancel safe.
    ///
    /// After each delivery, call [`done`](Self::done), [`commit`](Self::commit) or [`transaction`](Self::transaction).
    /// Otherwise the next reader receives the same delivery again.
    ///
    /// # Errors
    /// Fails with `Refused` if the user no longer has permission to read the range.
    pub async fn next(&mut self) -> Result<Delivery, Error> {
        loop {
            // Also check the clock, because timers fire late in a process that was paused.
            let is_expired = self.lease.alive_until() <= Instant::now();
            if is_expired || self.lease.ended().now_or_never().is_some() {
                return Ok(Delivery::Ended);
            }
            let wants_move = self.progress.wants_move();
            let due = self.moved_at + MOVE_INTERVAL;
            if wants_move && Instant::now() >= due {
                match self.move_to(self.progress.finished()).await {
                    Ok(()) => {}
                    Err(Error::Failed(_)) => return Ok(Delivery::Ended),
                    Err(error) if is_outage(&error) => {}
                    Err(error) => return Err(error),
                }
                continue;
            }
            if let Some(delivery) = self.take_revision() {
                return Ok(delivery);
            }
            let searched = self.changes.position().revision;
            let polled = tokio::select! {
                () = self.lease.ended() => return Ok(Delivery::Ended),
                () = sleep_until(due), if wants_move => continue,
                polled = self.changes.poll(POLL_TIMEOUT) => polled,
            };
            match polled {
                Ok(changes) => self.fetched.extend(changes),
                Err(Error::Compacted { oldest }) => {
                    self.fetched.clear();
                    self.changes.skip_to(oldest);
                    self.progress.deliver(oldest);
                    return Ok(Delivery::Lost { first: searched.next(), last: oldest });
                }
                Err(error) => return Err(error),
            }
            self.note_searched();
        }
    }

    /// Takes the first fetched revision, if it is complete.
    fn take_revision(&mut self) -> Option<Delivery> {
        let revision = self.fetched.front()?.revision;
        if revision > self.changes.position().revision {
            return None;
        }
        let count = self.fetched.partition_point(|change| change.revision == revision);
        let changes = self.fetched.drain(..count).map(Change::from).collect();
        self.progress.deliver(revision);
        self.note_searched();
        Some(Delivery::Changes { revision, changes })
    }

    fn note_searched(&mut self) {
        self.progress.searched = match self.fetched.front() {
            Some(next) => Revision(next.revision.0.saturating_sub(1)),
            None => self.changes.position().revision,
        };
    }

    /// Marks all deliveries as done. The stored cursor is moved within ten seconds during [`next`](Self::next), or at
    /// [`close`](Self::close). After a crash, the next reader receives everything since the last move again.
    pub fn done(&mut self) {
        self.progress.done = self.progress.delivered;
    }

    /// Like [`done`](Self::done), but also moves the cursor immediately.
    ///
    /// # Errors
    /// Fails with `Failed` if the lease has expired or was revoked. After any other error, it is safe to call this
    /// method again.
    pub async fn commit(&mut self) -> Result<(), Error> {
        self.done();
        self.move_to(self.progress.finished()).await
    }

    /// Runs code like [`Client::transaction`](crate::Client::transaction), and moves the cursor past all deliveries in
    /// the same transaction. The code's writes are therefore applied exactly once for those deliveries.
    ///
    /// After an unknown outcome, call this method again before [`next`](Self::next). It returns `None` if the first
    /// transaction was applied.
    ///
    /// # Errors
    /// Fails like [`Client::transaction`](crate::Client::transaction), and with `Failed` if the lease has expired or
    /// was revoked.
    pub async fn transaction<T, E, Running>(
        &mut self,
        run: impl Fn(Transaction) -> Running,
    ) -> Result<Option<T>, E>
    where
        E: From<Error>,
        Running: Future<Output = Result<T, E>>,
    {
        let to = self.progress.delivered;
        let mut result = None;
        while self.progress.stored < to {
            match transaction::run(&self.requester, &[self.move_operation(to)], &run).await? {
                Ok(applied) => {
                    result = Some(applied);
                    self.progress.stored = to;
                }
                Err(error) => self.progress.stored = moved_to(error)?,
            }
            self.moved_at = Instant::now();
        }
        self.done();
        Ok(result)
    }

    /// Waits until the lease has only `margin` left because keepalives are failing. Work on a delivery must stop by
    /// then.
    pub async fn ends_within(&mut self, margin: Duration) {
        self.lease.ends_within(margin).await;
    }

    /// Moves the cursor past the deliveries that are done, and releases it to the next reader.
    ///
    /// # Errors
    /// If this fails, the next reader may receive deliveries again, or may have to wait until the lease expires.
    pub async fn close(mut self) -> Result<(), Error> {
        if self.progress.wants_move() {
            self.move_to(self.progress.finished()).await?;
        }
        self.lease.revoke().await
    }

    /// Closes this reader after [`Delivery::Ended`], and acquires the same cursor with a new lease. Waits while another
    /// reader holds it.
    ///
    /// # Errors
    /// Fails with `Failed` if the cursor was removed, or was lost in a recovery. Changes may then have been missed.
    pub async fn reacquire(self, ttl: Duration) -> Result<Self, Error> {
        let requester = self.requester.clone();
        let name = self.name.clone();
        let range = self.range.clone();
        let seen_at = self.progress.stored;
        let has_events = self.changes.has_events();
        // This fails if the lease has already ended.
        let _ = self.close().await;
        let reader = Self::take(&requester, &name, &range, ttl, Some(seen_at)).await?;
        Ok(if has_events { reader.with_events() } else { reader })
    }

    async fn move_to(&mut self, to: Revision) -> Result<(), Error> {
        while self.progress.stored < to {
            self.moved_at = Instant::now();
            let operation = self.move_operation(to);
            let options = self.requester.change_options();
            let moved = Cursors::new(&self.requester.router).change(operation, options).await;
            self.progress.stored = moved.or_else(moved_to)?;
        }
        Ok(())
    }

    fn move_operation(&self, to: Revision) -> Operation {
        Operation::SetCursor(Box::new(SetCursor {
            name: self.name.clone(),
            range: self.range.clone(),
            holder: self.lease.id(),
            from: Some(self.progress.stored),
            to: Some(to),
        }))
    }
}

async fn exists(requester: &Requester, name: &CursorName, range: &Range) -> Result<bool, Error> {
    let owner = requester.router.known_owner(range.first())?;
    let all = Cursors::new(&owner).list_at(Level::Linearizable, requester.timeout).await?;
    Ok(all.iter().any(|it| it.cursor.name == *name))
}

/// Waits until a cursor seems to be free. Only reads, so that waiting adds nothing to the log.
async fn stand_by(requester: &Requester, name: &CursorName, range: &Range) -> Result<(), Error> {
    loop {
        sleep(STANDBY_INTERVAL).await;
        let owner = requester.router.known_owner(range.first())?;
        match Cursors::new(&owner).list(requester.timeout).await {
            Ok(all) if all.iter().any(|it| it.cursor.name == *name && it.is_held) => {}
            Ok(_) => return Ok(()),
            Err(error) if is_outage(&error) => requester.router.check_not_replaced().await?,
            Err(error) => return Err(error),
        }
    }
}

impl ReaderProgress {
    fn at(revision: Revision) -> Self {
        Self { stored: revision, done: revision, delivered: revision, searched: revision }
    }

    fn deliver(&mut self, revision: Revision) {
        self.delivered = revision;
        self.searched = revision;
    }

    /// Returns the highest revision to which the cursor can safely move.
    fn finished(&self) -> Revision {
        if self.done == self.delivered { self.searched } else { self.done }
    }

    /// Returns whether the progress justifies a move, which consumes a revision.
    fn wants_move(&self) -> bool {
        let behind = self.finished().0.saturating_sub(self.stored.0);
        self.done > self.stored || behind >= IDLE_REVISIONS_MIN
    }
}

/// Extracts the cursor's actual position from the error of a failed move. A move fails in this way if an earlier move
/// with an unknown outcome was in fact applied.
fn moved_to(error: Error) -> Result<Revision, Error> {
    match error {
        Error::Failed(CommandError::Cursor(_, CursorError::Moved(at))) => Ok(at),
        error => Err(error),
    }
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::Unknown { .. } | Error::Expired { .. })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_moves_for_work_or_when_far_behind_and_never_past_an_open_delivery() {
        let table = [
            // Each row has the stored, done, delivered and searched revisions, and the expected move.
            ([5, 5, 5, 5], None),
            ([5, 5, 5, 104], None),
            ([5, 5, 5, 105], Some(105)),
            ([5, 5, 6, 500], None),
            ([5, 6, 6, 9], Some(9)),
            ([5, 6, 7, 500], Some(6)),
            ([105, 6, 6, 106], None),
        ];
        for (revisions, expected) in table {
            let [stored, done, delivered, searched] = revisions.map(Revision);
            let progress = ReaderProgress { stored, done, delivered, searched };
            let target = progress.wants_move().then(|| progress.finished().0);
            assert_eq!(target, expected, "{progress:?}");
        }
    }
}

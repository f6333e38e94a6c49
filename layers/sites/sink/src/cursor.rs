//! The database's cursor in the cluster. Its only purpose is to keep the cluster from compacting changes that the
//! database does not have yet.
//!
//! The sink reads its position from the database, never from the cursor. It is therefore harmless if the cursor lags,
//! or if another sink holds it. If the database is rolled back, the cursor moves back too.
//!
//! The names of the cursors also show which sinks write receipts for which prefix.

use std::time::Duration;

use quorate_client::router::command::{
    CommandError, CursorError, CursorName, Operation, Range, SetCursor, Txn,
};
use quorate_client::router::{ChangeOptions, Cursors, Denial, Refused, Router};
use quorate_client::shards::core::common_keys;
use quorate_client::{Client, Error as ClientError, Lease, Revision};
use quorate_protocol::access::Forbidden;
use tokio::time::{Instant, timeout};

use crate::error::{Error, Fault};

/// The minimum interval between two moves of the cursor, unless the sink is busy. Each move creates a revision.
const MOVE_INTERVAL: Duration = Duration::from_secs(3);

/// The cursor moves at once after the sink has written this many bytes, so that it keeps little history needlessly.
const BUSY_BYTES: usize = 64 << 10;

/// The maximum time for the last move and the release of the cursor, so that a sink stops quickly during an outage.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The minimum lag, in revisions, at which the cursor moves even though no new rows were written. Each move creates a
/// revision, so without a minimum two sinks would keep triggering each other's moves.
const IDLE_REVISIONS_MIN: u64 = 100;

/// The maximum time for which a move of the cursor can block the sink.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The TTL of the cursor's lease. After a sink is killed, the next sink can move the cursor once this time has passed.
const LEASE_TTL: Duration = Duration::from_secs(15);

/// The start of the cursor's name for a sink that writes receipts. `database` makes such a name.
const WITH_RECEIPTS: &str = "sink.";

/// Returns the name of a sink's cursor, and the name that it would have with the other choice of `--no-receipts`.
pub(crate) fn names(
    stored: &CursorName,
    writes_receipts: bool,
) -> Result<(CursorName, CursorName), Fault> {
    let with = stored.clone();
    let without = format!("copy.{stored}").parse().map_err(Fault::Mismatch)?;
    Ok(if writes_receipts { (with, without) } else { (without, with) })
}

/// Returns whether the cluster has this cursor.
pub(crate) async fn exists(client: &Router, name: &CursorName) -> Result<bool, Fault> {
    Ok(Cursors::new(client).list(MOVE_TIMEOUT).await?.iter().any(|it| it.cursor.name == *name))
}

/// Refuses a new sink if another writes receipts for some of its keys, but has another prefix. A spool deletes its lines
/// after the first receipt, and only a database with the same prefix can pass them on.
pub(crate) async fn check_others(client: &Router, range: &Range) -> Result<(), Fault> {
    let all = Cursors::new(client).list(MOVE_TIMEOUT).await?;
    let mut sinks =
        all.iter().map(|it| &it.cursor).filter(|it| it.name.as_str().starts_with(WITH_RECEIPTS));
    match sinks.find(|it| it.range != *range && common_keys(&it.range, range).is_some()) {
        None => Ok(()),
        Some(other) => Err(Fault::Fatal(Error::Config(format!(
            "another sink confirms the lines of spools for {}, so each database could miss lines that the other has \
             confirmed. Add --no-receipts, or use the same --prefix. If that sink has stopped permanently, run `quorate \
             cursor remove {}`",
            other.range, other.name
        )))),
    }
}

pub(crate) struct Cursor {
    client: Router,
    pub(crate) name: CursorName,
    range: Range,
    lease: Option<Lease>,
    /// The revision to which this sink last moved the cursor, or `None` if that move failed.
    at: Option<Revision>,
    wanted: Revision,
    /// The approximate size of the changes that the sink has written since the last move.
    written_bytes: usize,
    may_move_at: Instant,
    /// The time since which another reader has held the cursor.
    refused_since: Option<Instant>,
    has_warned: bool,
}

impl Cursor {
    pub(crate) fn new(client: Router, name: CursorName, range: Range) -> Self {
        Self {
            client,
            name,
            range,
            lease: None,
            at: None,
            wanted: Revision(0),
            written_bytes: 0,
            may_move_at: Instant::now(),
            refused_since: None,
            has_warned: false,
        }
    }

    /// Records that the database needs the changes after revision `to`, and moves the cursor there if a move is due.
    /// `written_bytes` is the size of the changes written since the last call.
    pub(crate) async fn follow(&mut self, to: Revision, written_bytes: usize) -> Result<(), Fault> {
        self.wanted = to;
        self.written_bytes += written_bytes;
        if self.is_move_due() {
            self.move_now().await?;
        }
        Ok(())
    }

    /// Returns the time at which the cursor should move past the changes that the sink has already written, if any.
    pub(crate) fn move_at(&self) -> Option<Instant> {
        (self.written_bytes > 0).then_some(self.may_move_at)
    }

    fn is_move_due(&self) -> bool {
        let to = self.wanted;
        let is_held = self.lease.as_ref().is_some_and(|it| it.alive_until() > Instant::now());
        let is_near = |at: Revision| at <= to && to.0 - at.0 < IDLE_REVISIONS_MIN;
        let may_stay = is_held && self.written_bytes == 0 && self.at.is_some_and(is_near);
        // The sink moves its cursor back when it starts over, and the history must then keep those changes at once.
        let is_urgent = self.at.is_some_and(|at| to < at || self.written_bytes >= BUSY_BYTES);
        is_urgent || (!may_stay && Instant::now() >= self.may_move_at)
    }

    async fn move_now(&mut self) -> Result<(), Fault> {
        match self.set().await {
            Ok(()) => {
                self.has_warned = false;
                self.refused_since = None;
            }
            Err(ClientError::Refused(Refused::Denied(Denial::NoPermission {
                user,
                what: what @ Forbidden::ForeignCursor { .. },
            }))) => {
                return Err(Fault::Fatal(Error::Refused(format!(
                    "user {user} may not {what}; start the sink as the same user as before, or \
                     give the database another name in the column `cursor` of its table `sink`"
                ))));
            }
            // The cluster's revision is lower than the database's position. End this attempt, so that the next attempt
            // determines the cause.
            Err(ClientError::Failed(CommandError::Future { .. })) => return Err(Fault::Overtaken),
            Err(error @ ClientError::Refused(Refused::Denied(_))) => {
                return Err(Fault::Fatal(Error::Refused(format!(
                    "{error}; a sink holds its cursor with a lease, so its user needs permission \
                     to write its receipts, under `receipts/`. With --no-receipts, any other prefix will do"
                ))));
            }
            // A sink that was killed holds the cursor until its lease expires.
            Err(ClientError::Failed(CommandError::Cursor(_, CursorError::Held)))
                if self.refused_since.get_or_insert_with(Instant::now).elapsed()
                    < 2 * LEASE_TTL => {}
            // The sink's reads report an outage.
            Err(ClientError::Failed(CommandError::NoLease { .. }))
            | Err(ClientError::Unavailable { .. } | ClientError::Unknown { .. }) => {}
            Err(error) if !self.has_warned => {
                self.has_warned = true;
                tracing::warn!(cursor = %self.name, %error, "cannot update the cursor; continuing without it");
            }
            Err(_) => {}
        }
        self.may_move_at = Instant::now() + MOVE_INTERVAL;
        Ok(())
    }

    /// Moves the cursor a final time, and releases it for the next sink. If that fails, the lease expires by itself.
    pub(crate) async fn close(mut self) {
        let closing = async {
            if self.at != Some(self.wanted) {
                let _ = self.set().await;
            }
            if let Some(lease) = self.lease {
                let _ = lease.revoke().await;
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, closing).await;
    }

    /// Removes the cursor of a sink that is refused.
    pub(crate) async fn remove(self) {
        let (client, name) = (self.client.clone(), self.name.clone());
        self.close().await;
        let _ = Cursors::new(&client)
            .remove(&name, ChangeOptions::default().timeout(MOVE_TIMEOUT))
            .await;
    }

    async fn set(&mut self) -> Result<(), ClientError> {
        self.at = None;
        let holder = match &self.lease {
            Some(lease) => lease.id(),
            None => {
                self.lease.insert(Client::from(self.client.clone()).lease(LEASE_TTL).await?).id()
            }
        };
        let name = self.name.clone();
        let range = self.range.clone();
        let set = SetCursor { name, range, holder, from: None, to: Some(self.wanted) };
        let txn = Txn::of([Operation::SetCursor(Box::new(set))]);
        let moved = self.client.txn_with(txn, ChangeOptions::default().timeout(MOVE_TIMEOUT)).await;
        if matches!(moved, Err(ClientError::Failed(CommandError::NoLease { .. }))) {
            self.lease = None;
        }
        moved?;
        self.at = Some(self.wanted);
        self.written_bytes = 0;
        Ok(())
    }
}

//! The database's cursor in the cluster. Its only purpose is to keep the cluster from compacting changes that the
//! database does not have yet.
//!
//! The sink reads its position from the database, never from the cursor. It is therefore harmless if the cursor lags,
//! or if another sink holds it. If the database is rolled back, the cursor moves back too.

use std::time::Duration;

use quorate_client::router::command::{
    CommandError, CursorError, CursorName, Operation, Range, SetCursor, Txn,
};
use quorate_client::router::{ChangeOptions, Denial, Refused, Router};
use quorate_client::{Client, Error as ClientError, Lease, Revision};
use quorate_protocol::access::Forbidden;
use tokio::time::{Instant, timeout};

use crate::error::{Error, Fault};

/// The minimum interval between two moves of the cursor. Each move creates a revision.
const MOVE_INTERVAL: Duration = Duration::from_secs(10);

/// The minimum lag, in revisions, at which the cursor moves even though no new rows were written. Each move creates a
/// revision, so without a minimum two sinks would keep triggering each other's moves.
const IDLE_REVISIONS_MIN: u64 = 100;

/// The maximum time for which a move of the cursor can block the sink.
const MOVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The TTL of the cursor's lease. After a sink is killed, the next sink can move the cursor once this time has passed.
const LEASE_TTL: Duration = Duration::from_secs(15);

pub(crate) struct Cursor {
    client: Router,
    pub(crate) name: CursorName,
    range: Range,
    lease: Option<Lease>,
    /// The revision to which this sink last moved the cursor, or `None` if that move failed.
    at: Option<Revision>,
    wanted: Revision,
    has_new_rows: bool,
    may_move_at: Instant,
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
            has_new_rows: false,
            may_move_at: Instant::now(),
            has_warned: false,
        }
    }

    /// Records that the database needs the changes after revision `to`, and moves the cursor there if a move is due.
    pub(crate) async fn follow(&mut self, to: Revision, has_new_rows: bool) -> Result<(), Fault> {
        self.wanted = to;
        self.has_new_rows |= has_new_rows;
        let is_held = self.lease.as_ref().is_some_and(|it| it.alive_until() > Instant::now());
        let is_near = |at: Revision| at <= to && to.0 - at.0 < IDLE_REVISIONS_MIN;
        let may_stay = is_held && !self.has_new_rows && self.at.is_some_and(is_near);
        if may_stay || Instant::now() < self.may_move_at {
            return Ok(());
        }
        match self.set().await {
            Ok(()) => self.has_warned = false,
            Err(ClientError::Refused(Refused::Denied(Denial::NoRight {
                user,
                what: what @ Forbidden::ForeignCursor { .. },
            }))) => {
                return Err(Fault::Fatal(Error::Refused(format!(
                    "user {user} may not {what}; start the sink as the same user as before, or \
                     ask root to run `quorate cursor remove {}`",
                    self.name
                ))));
            }
            // The cluster's revision is lower than the database's position. End this attempt, so that the next attempt
            // determines the cause.
            Err(ClientError::Failed(CommandError::Future { .. })) => return Err(Fault::Overtaken),
            Err(error @ ClientError::Refused(Refused::Denied(_))) => {
                return Err(Fault::Fatal(Error::Refused(format!(
                    "{error}; a sink holds its cursor with a lease, so its user needs permission \
                     to write at least one key"
                ))));
            }
            // Ignore these errors: either another sink holds the cursor, or there is an outage that the sink's reads
            // will report.
            Err(ClientError::Failed(CommandError::Cursor(_, CursorError::Held)))
            | Err(ClientError::Failed(CommandError::NoLease { .. }))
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
        if self.at != Some(self.wanted) {
            let _ = self.set().await;
        }
        if let Some(lease) = self.lease {
            let _ = timeout(MOVE_TIMEOUT, lease.revoke()).await;
        }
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
        self.has_new_rows = false;
        Ok(())
    }
}

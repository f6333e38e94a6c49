//! Reads that take several requests: lists and watches.

use std::time::Duration;

use quorate_protocol::command::{
    CommandError, Get, Item, KeyChange, Operation, OperationResult, Range, Txn, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Millis;

use super::{Error, Ledger, Options};
use crate::caller::{CallError, CallResult, Task};
use crate::format::{Found, PAGE_BYTES, WatchQuery};

/// The maximum time that a machine waits for new changes before it responds to a long poll.
const POLL_WAIT: Millis = Millis(10_000);

/// A paginated list, with all pages read at the same revision. See [`Ledger::list`].
#[derive(Debug)]
pub struct Listing {
    ledger: Ledger,
    options: Options,
    /// The request for the next page; `None` after the last one.
    get: Option<Get>,
    revision: Option<Revision>,
}

impl Listing {
    pub(super) fn new(ledger: Ledger, get: Get, options: Options) -> Self {
        Self { ledger, options, get: Some(get), revision: None }
    }

    /// The revision of the list, once the first page has arrived.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        self.revision
    }

    /// Returns the next page, or `None` after the last page. A page may be empty.
    pub async fn next(&mut self) -> Result<Option<Vec<Item>>, Error> {
        let Some(get) = self.get.clone() else { return Ok(None) };
        let paged = Get { bytes_max: get.bytes_max.or(Some(PAGE_BYTES)), ..get.clone() };
        let mut result = self.ledger.query(Txn::of([Operation::Get(paged)]), self.options).await?;
        let Some(OperationResult::Get(page)) = result.results.pop() else {
            return Err(Error::mismatch());
        };
        let at = Some(get.at.unwrap_or(result.revision));
        let limit = get.limit.map(|limit| limit.saturating_sub(page.items.len() as u32));
        self.revision = at;
        self.get = page.next.map(|next| Get {
            range: get.range.remaining(next, get.reverse),
            at,
            limit,
            ..get
        });
        Ok(Some(page.items))
    }
}

/// A watch: see [`Ledger::changes`].
#[derive(Debug)]
pub struct Changes {
    ledger: Ledger,
    query: WatchQuery,
}

impl Changes {
    pub(super) fn new(ledger: Ledger, range: Range, after: Revision) -> Self {
        let after = WatchPosition { revision: after, changes: 0 };
        let query =
            WatchQuery { range, after, with_previous: false, with_events: false, wait: Millis(0) };
        Self { ledger, query }
    }

    /// Also returns the events of the range: see [`KeyChange::is_event`].
    #[must_use]
    pub fn with_events(mut self) -> Self {
        self.query.with_events = true;
        self
    }

    /// Waits for the next changes, and keeps retrying during outages. Cancel safe.
    ///
    /// # Errors
    /// Fails with [`Error::Unreadable`] and [`CommandError::Compacted`] if the history no longer contains the next
    /// changes.
    pub async fn next(&mut self) -> Result<Vec<KeyChange>, Error> {
        // Allow twice the poll time, so that there is time to ask again if the machines disagree.
        let timeout = Duration::from_millis(POLL_WAIT.0 * 2);
        loop {
            match self.poll(POLL_WAIT, timeout).await {
                Ok(changes) if changes.is_empty() => {}
                Err(Error::NotApplied(CallError::Unavailable(_))) => {}
                ended => return ended,
            }
        }
    }

    /// Returns the next changes up to revision `last`, or `None` once all of those changes have been returned. Revision
    /// `last` must exist. Later changes are left for the next call. `timeout` applies to each request.
    pub async fn next_until(
        &mut self,
        last: Revision,
        timeout: Duration,
    ) -> Result<Option<Vec<KeyChange>>, Error> {
        let end = WatchPosition { revision: last, changes: 0 };
        while self.query.after < end {
            let mut changes = self.poll(Millis(0), timeout).await?;
            changes.retain(|change| change.revision <= last);
            self.query.after = self.query.after.min(end);
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }

    async fn poll(&mut self, wait: Millis, timeout: Duration) -> Result<Vec<KeyChange>, Error> {
        let task = Task::Watch(WatchQuery { wait, ..self.query.clone() });
        match self.ledger.run(task, timeout).await? {
            CallResult::Found(Found::Changes(changes, up_to), _) => {
                self.query.after = up_to;
                Ok(changes)
            }
            CallResult::Found(Found::Compacted(oldest), _) => {
                Err(Error::Unreadable(CommandError::Compacted { oldest }))
            }
            _ => Err(Error::mismatch()),
        }
    }
}

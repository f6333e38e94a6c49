//! Watches: every change of some keys, in order, also through failovers.

use std::time::Duration;

use quorate_protocol::command::TxnResult;
use quorate_protocol::command::{Get, Item, KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_transport::stub::until;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;
use crate::options::ReadOptions;
use crate::route::Route;

/// The timeout of a long poll. The node answers by then, even if nothing has changed.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// The same for changes in the past, which need no waiting.
const HISTORY_POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// A watch: see [`Client::changes`].
#[derive(Debug)]
pub struct Changes {
    client: Client,
    watch: Watch,
}

/// The answer to one poll: see [`WatchReply::Changes`].
#[derive(Clone, Debug)]
pub struct Polled {
    pub changes: Vec<KeyChange>,
    pub up_to: WatchPosition,
    pub access_changed: Revision,
}

impl Client {
    /// One long poll, for gateways. It gives each node `timeout` to answer. Others use [`Client::changes`].
    pub async fn poll(&self, watch: Watch, timeout: Duration) -> Result<Polled, Error> {
        let node = Route::AnyNode { finder: self.finder(), timeout, max_age: None }.client();
        match node.watch(until(Instant::now() + timeout * 2), watch, self.acts_for()).await? {
            WatchReply::Changes { changes, up_to, access_changed } => {
                Ok(Polled { changes, up_to, access_changed })
            }
            WatchReply::Compacted { oldest } => Err(Error::Compacted { oldest }),
            WatchReply::Refused(why) => Err(Error::Refused(why)),
        }
    }

    /// Calls `each` with the changes of a key, and returns the oldest revision that is kept if older ones were dropped.
    /// `now` is a read of the key: it has the last change even if the history no longer does.
    pub async fn history<E: From<Error>>(
        &self,
        key: &str,
        now: &TxnResult,
        mut each: impl FnMut(Vec<KeyChange>) -> Result<(), E>,
    ) -> Result<Option<Revision>, E> {
        let range = || Range::Key(key.into());
        // Revision 1 is the empty state, so there are no changes before it.
        let mut changes = self.changes(range(), Revision(1));
        let (mut dropped, mut last) = (None, Revision(0));
        loop {
            match changes.next_until(now.revision).await {
                Ok(None) => break,
                Ok(Some(changes)) => {
                    last = changes.last().map_or(last, |change| change.revision);
                    each(changes)?;
                }
                Err(Error::Compacted { oldest }) => {
                    dropped = Some(oldest);
                    changes = self.changes(range(), oldest);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(item) = now.item().filter(|item| item.modified > last) {
            // A record does not say who wrote it.
            let (revision, time, key) = (item.modified, item.time, item.key.clone());
            each(vec![KeyChange {
                revision,
                time,
                user: None,
                key,
                item: Some(item.clone()),
                previous: None,
                is_event: false,
            }])?;
        }
        Ok(dropped)
    }

    /// Watches a range: returns each change after a revision exactly once, in order. A failed node only
    /// delays changes.
    ///
    /// To keep a copy of a range, read it, and watch it from the revision of that answer.
    #[must_use]
    pub fn changes(&self, range: Range, after: Revision) -> Changes {
        let after = WatchPosition { revision: after, changes: 0 };
        Changes {
            client: self.clone(),
            watch: Watch {
                range,
                after,
                previous: false,
                eager: false,
                scope: WatchScope::Changes,
            },
        }
    }

    /// Waits until `test` returns something for a key, which may be missing. Goes on through outages.
    ///
    /// # Errors
    /// `Refused` if the key cannot be read.
    pub async fn wait_for_key<T>(
        &self,
        key: &Key,
        test: impl Fn(Option<&Item>) -> Option<T>,
    ) -> Result<T, Error> {
        loop {
            let get = Get::of(Range::Key(key.clone()));
            let (got, found) = match self.get(get, ReadOptions::default()).await {
                Err(Error::Unavailable { .. }) => continue,
                read => read?,
            };
            if let Some(result) = test(got.items.first()) {
                return Ok(result);
            }
            self.wait_for_change(key, found.result.revision).await?;
        }
    }

    /// Waits until a key may have changed after a revision.
    pub(crate) async fn wait_for_change(&self, key: &Key, after: Revision) -> Result<(), Error> {
        match self.changes(Range::Key(key.clone()), after).next().await {
            Ok(_) | Err(Error::Compacted { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

impl Changes {
    /// Also returns the old value of each change.
    #[must_use]
    pub fn with_previous(mut self) -> Self {
        self.watch.previous = true;
        self
    }

    /// Also returns the events of the range: see [`KeyChange::is_event`].
    #[must_use]
    pub fn with_events(mut self) -> Self {
        self.watch.scope = WatchScope::Events;
        self
    }

    /// The position up to which all changes were returned.
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        self.watch.after
    }

    /// Waits for the next changes. Cancel safe: if the future is dropped, the next call returns them.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the history no longer has the next changes: read the range, and watch it
    /// from the revision of that answer. `Refused` if the range cannot be watched.
    pub async fn next(&mut self) -> Result<Vec<KeyChange>, Error> {
        loop {
            let changes = self.poll(POLL_TIMEOUT).await?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// The next changes up to the revision `last`; `None` once all were returned.
    pub async fn next_until(&mut self, last: Revision) -> Result<Option<Vec<KeyChange>>, Error> {
        let end = WatchPosition { revision: last, changes: 0 };
        while self.watch.after < end {
            let mut changes = self.poll(HISTORY_POLL_TIMEOUT).await?;
            if self.watch.after > end {
                // Later changes are fetched again by the next call.
                self.watch.after = end;
                changes.retain(|change| change.revision <= last);
            }
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }

    /// Goes on after this revision.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        self.watch.after = WatchPosition { revision, changes: 0 };
    }

    /// Polls the nodes until one answers, perhaps without changes.
    pub(crate) async fn poll(&mut self, mut timeout: Duration) -> Result<Vec<KeyChange>, Error> {
        loop {
            match self.client.poll(self.watch.clone(), timeout).await {
                Ok(Polled { changes, up_to, .. }) => {
                    self.watch.after = up_to;
                    return Ok(changes);
                }
                // The nodes are down, or they need more time for the answer.
                Err(Error::Unavailable { .. }) => timeout = (timeout * 2).min(POLL_TIMEOUT),
                Err(error) => return Err(error),
            }
        }
    }
}

//! Watches: every change of some keys, in order, also through failovers.

use std::time::Duration;

use quorate_protocol::command::{Get, Item, KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::command::{ShardError, TxnResult};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_transport::boxed;
use quorate_transport::stub::until;
use tokio::time::Instant;

use crate::client::Client;
use crate::error::Error;
use crate::options::ReadOptions;
use crate::route::Route;
use crate::shards::{Cut, Polls};

/// The timeout of a long poll. The node answers by then, even if nothing has changed.
pub const POLL_TIMEOUT: Duration = Duration::from_secs(20);

/// The same for changes in the past, which need no waiting.
const HISTORY_POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// A watch: see [`Client::changes`].
#[derive(Debug)]
pub struct Changes {
    client: Client,
    watch: Watch,
    /// Its position is a revision of the cluster of the client's addresses.
    is_local: bool,
    /// Once the range has had to do with another shard, these have the position.
    polls: Option<Box<Polls>>,
    /// Changes that were fetched, and are beyond what the caller has asked for.
    held: Vec<KeyChange>,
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
        match self.poll_reply(watch, timeout).await? {
            WatchReply::Changes { changes, up_to, access_changed } => {
                Ok(Polled { changes, up_to, access_changed })
            }
            WatchReply::Compacted { oldest } => Err(Error::Compacted { oldest }),
            WatchReply::Refused(why) => Err(Error::Refused(why)),
            WatchReply::Tenures { .. } => {
                let why = "a part of the watched keys has moved to another shard".to_owned();
                Err(Error::Failed(ShardError::Invalid(why).into()))
            }
        }
    }

    /// The same with the node's reply as it is, for a watch that asks for tenures.
    pub async fn poll_reply(&self, watch: Watch, timeout: Duration) -> Result<WatchReply, Error> {
        let node = Route::AnyNode { finder: self.finder(), timeout, max_age: None }.client();
        Ok(node.watch(until(Instant::now() + timeout * 2), watch, self.acts_for()).await?)
    }

    /// Polls the nodes until one answers, perhaps without changes.
    #[boxed]
    pub(crate) async fn poll_until_answered(
        &self,
        watch: &Watch,
        mut timeout: Duration,
    ) -> Result<WatchReply, Error> {
        loop {
            match self.poll_reply(watch.clone(), timeout).await {
                // The nodes are down, or they need more time for the answer.
                Err(Error::Unavailable { .. }) => timeout = (timeout * 2).min(POLL_TIMEOUT),
                answer => return answer,
            }
        }
    }

    /// Watches a range from now on, also one that spans shards.
    pub async fn changes_from_now(
        &self,
        range: Range,
        options: ReadOptions,
    ) -> Result<Changes, Error> {
        let mut listing = self.list(Get { limit: Some(0), ..Get::of(range) }, options);
        listing.next().await?;
        Ok(listing.changes().expect("a page was read"))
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
    /// To keep a copy of a range, read it, and watch it from the revision of that answer. A revision is of one shard, so
    /// a range that spans shards needs [`Listing::changes`](crate::Listing::changes). Its changes are in order for each key.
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
                tenures_seen: Some(Revision(0)),
            },
            is_local: false,
            polls: None,
            held: Vec::new(),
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
    pub(crate) fn after_cut(self, cut: &Cut) -> Self {
        Self { polls: Some(Polls::after_cut(cut)), ..self }
    }

    pub(crate) fn of_own_cluster(self) -> Self {
        Self { is_local: true, ..self }
    }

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
        let before_held = self
            .held
            .first()
            .map(|it| WatchPosition { revision: Revision(it.revision.0 - 1), changes: 0 });
        before_held.unwrap_or_else(|| {
            self.polls.as_ref().map_or(self.watch.after, |polls| polls.position())
        })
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
        while self.position() < end {
            let mut changes = self.poll(HISTORY_POLL_TIMEOUT).await?;
            self.held = changes.extract_if(.., |change| change.revision > last).collect();
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }

    /// The remaining changes of the revision that [`next`](Self::next) has returned last, or of an earlier one; `None` once
    /// it is complete. Unlike [`next_until`](Self::next_until), this works over several shards.
    pub async fn rest_of(&mut self, revision: Revision) -> Result<Option<Vec<KeyChange>>, Error> {
        let Some(polls) = &mut self.polls else { return self.next_until(revision).await };
        while let Some(shard) = polls.shard_within(revision) {
            let polled = polls.poll(&self.client, &self.watch, Some(shard), HISTORY_POLL_TIMEOUT);
            let mut changes = Box::pin(polled).await?;
            self.held.extend(changes.extract_if(.., |change| change.revision > revision));
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }

    /// Goes on after this revision.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        self.watch.after = WatchPosition { revision, changes: 0 };
        (self.polls, self.held) = (None, Vec::new());
    }

    /// Polls the nodes until one answers, perhaps without changes.
    pub(crate) async fn poll(&mut self, timeout: Duration) -> Result<Vec<KeyChange>, Error> {
        if !self.held.is_empty() {
            return Ok(std::mem::take(&mut self.held));
        }
        if self.polls.is_none() && (self.is_local || !self.client.is_sharded()) {
            match self.client.poll_until_answered(&self.watch, timeout).await? {
                WatchReply::Changes { changes, up_to, .. } => {
                    (self.watch.after, self.is_local) = (up_to, true);
                    return Ok(changes);
                }
                WatchReply::Tenures { up_to, .. } => {
                    (self.watch.after, self.is_local) = (up_to, true);
                }
                WatchReply::Compacted { oldest } => return Err(Error::Compacted { oldest }),
                WatchReply::Refused(why) => return Err(Error::Refused(why)),
            }
        }
        let polls = match &mut self.polls {
            Some(polls) => polls,
            none => none.insert(Polls::after(&self.client, &self.watch, self.is_local).await?),
        };
        polls.poll(&self.client, &self.watch, None, timeout).await
    }
}

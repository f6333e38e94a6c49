//! Watches, which return every change to a range of keys in order, even across failovers.

use std::time::Duration;

use quorate_protocol::command::{
    Get, Item, KeyChange, Range, TxnResult, WatchPosition, WatchScope,
};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{Watch, WatchReply};

use super::handle::Router;
use super::options::ReadOptions;
use super::poll::{POLL_TIMEOUT, poll_until_answered};
use super::shard_polls::Polls;
use crate::error::Error;
use crate::shards::core::Cut;

/// The timeout of a poll for past changes, which the node can return without waiting.
pub(super) const HISTORY_POLL_TIMEOUT: Duration = Duration::from_millis(250);

/// A watch that returns its changes in batches.
#[derive(Debug)]
pub struct Changes {
    router: Router,
    watch: Watch,
    /// Whether the position is a revision of the cluster at the router's addresses.
    is_local: bool,
    /// The per-shard polls. Set once the range involves another shard, after which they hold the position.
    polls: Option<Box<Polls>>,
    /// Fetched changes beyond the revision that the caller asked for.
    held: Vec<KeyChange>,
}

impl Changes {
    /// Watches a range: returns each change after a revision exactly once, in order. A failed node only delays changes.
    ///
    /// Revisions are specific to a shard, so use [`Listing::changes`](super::Listing::changes) for a range that spans
    /// shards. Changes are then ordered per key.
    #[must_use]
    pub fn new(router: &Router, range: Range, after: Revision) -> Self {
        let watch = Watch {
            range,
            after: WatchPosition { revision: after, changes: 0 },
            previous: false,
            eager: false,
            scope: WatchScope::Changes,
            tenures_seen: Some(Revision(0)),
        };
        Self { router: router.clone(), watch, is_local: false, polls: None, held: Vec::new() }
    }

    /// Calls `each` with the past changes of a key. If older revisions were compacted, returns the oldest retained
    /// revision. `now` is a current read of the key, which supplies the last change even if the history no longer has
    /// it.
    pub async fn history<E: From<Error>>(
        router: &Router,
        key: &Key,
        now: &TxnResult,
        mut each: impl FnMut(Vec<KeyChange>) -> Result<(), E>,
    ) -> Result<Option<Revision>, E> {
        let range = || Range::Key(key.clone());
        // Revision 1 is the empty state, so there are no changes before it.
        let mut changes = Self::new(router, range(), Revision(1));
        let mut dropped = None;
        let mut last = Revision(0);
        loop {
            match changes.next_until(now.revision).await {
                Ok(None) => break,
                Ok(Some(changes)) => {
                    last = changes.last().map_or(last, |change| change.revision);
                    each(changes)?;
                }
                Err(Error::Compacted { oldest }) => {
                    dropped = Some(oldest);
                    changes = Self::new(router, range(), oldest);
                }
                Err(error) => return Err(error.into()),
            }
        }
        if let Some(item) = now.item().filter(|item| item.modified > last) {
            // The stored record does not include the user who wrote it.
            let revision = item.modified;
            let time = item.time;
            let key = item.key.clone();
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

    /// Starts after a cut that covers the range, instead of after a single revision. The router must be sharded.
    #[must_use]
    pub fn after_cut(self, cut: &Cut) -> Self {
        Self { polls: Some(Polls::after_cut(cut)), ..self }
    }

    /// Declares that the start revision belongs to the cluster at the router's addresses, which was not sharded at that
    /// time.
    #[must_use]
    pub fn of_own_cluster(self) -> Self {
        Self { is_local: true, ..self }
    }

    /// Returns, for each part of the range, its shard and the last revision that [`poll`](Self::poll) has returned
    /// completely. An unsharded cluster is reported as the first shard, which it may later become.
    #[must_use]
    pub fn cut(&self) -> Cut {
        let Watch { range, after, .. } = &self.watch;
        match &self.polls {
            Some(polls) => polls.cut(),
            None => Cut(vec![(range.clone(), ShardId::FIRST, after.revision)]),
        }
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

    pub(crate) fn has_events(&self) -> bool {
        self.watch.scope == WatchScope::Events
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
    /// Fails with [`Error::Compacted`] if the history no longer has the next changes. In that case, read the range and
    /// watch from the revision of that read. Fails with `Refused` if the range cannot be watched, or if another cluster
    /// has replaced this one.
    pub async fn next(&mut self) -> Result<Vec<KeyChange>, Error> {
        loop {
            let changes = self.poll(POLL_TIMEOUT).await?;
            if !changes.is_empty() {
                return Ok(changes);
            }
        }
    }

    /// Returns the next changes up to the revision `last`, or `None` once all have been returned.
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

    /// Returns the remaining changes of `revision`, or `None` once that revision is complete. `revision` must be the
    /// one that [`next`](Self::next) returned last, or an earlier one. Unlike [`next_until`](Self::next_until), this
    /// works across shards.
    pub async fn rest_of(&mut self, revision: Revision) -> Result<Option<Vec<KeyChange>>, Error> {
        let Some(polls) = &mut self.polls else { return self.next_until(revision).await };
        while let Some(shard) = polls.shard_within(revision) {
            let polled = polls.poll(&self.router, &self.watch, Some(shard), HISTORY_POLL_TIMEOUT);
            let mut changes = Box::pin(polled).await?;
            self.held.extend(changes.extract_if(.., |change| change.revision > revision));
            if !changes.is_empty() {
                return Ok(Some(changes));
            }
        }
        Ok(None)
    }

    /// Continues the watch after this revision.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        self.watch.after = WatchPosition { revision, changes: 0 };
        self.polls = None;
        self.held = Vec::new();
    }

    /// Polls the nodes until one of them responds. The result can be empty. All changes that one call returns come from
    /// the same shard.
    pub async fn poll(&mut self, timeout: Duration) -> Result<Vec<KeyChange>, Error> {
        if !self.held.is_empty() {
            return Ok(std::mem::take(&mut self.held));
        }
        let is_in_one_cluster = || self.is_local || !self.router.is_sharded();
        if self.polls.is_none() && is_in_one_cluster() {
            match poll_until_answered(&self.router, &self.watch, timeout).await? {
                WatchReply::Changes { changes, up_to, .. } => {
                    self.watch.after = up_to;
                    self.is_local = true;
                    return Ok(changes);
                }
                WatchReply::Tenures { up_to, .. } => {
                    self.watch.after = up_to;
                    self.is_local = true;
                }
                WatchReply::Compacted { oldest } => return Err(Error::Compacted { oldest }),
                WatchReply::Refused(why) => return Err(Error::Refused(why)),
            }
        }
        let polls = match &mut self.polls {
            Some(polls) => polls,
            none => none.insert(Polls::after(&self.router, &self.watch, self.is_local).await?),
        };
        polls.poll(&self.router, &self.watch, None, timeout).await
    }
}

/// Waits until `test` returns `Some` for the current item of a key. `test` receives `None` if the key does not exist.
/// Keeps waiting through outages.
///
/// # Errors
/// Fails with `Refused` if the key cannot be read.
pub async fn wait_for_key<T>(
    router: &Router,
    key: &Key,
    test: impl Fn(Option<&Item>) -> Option<T>,
) -> Result<T, Error> {
    loop {
        let get = Get::of(Range::Key(key.clone()));
        let (got, found) = match router.get(get, ReadOptions::default()).await {
            Err(Error::Unavailable { .. }) => {
                router.check_not_replaced().await?;
                continue;
            }
            read => read?,
        };
        if let Some(result) = test(got.items.first()) {
            return Ok(result);
        }
        wait_for_change(router, key, found.result.revision).await?;
    }
}

/// Waits until a key might have changed after the revision `after`. Returns a revision that includes the change.
pub(super) async fn wait_for_change(
    router: &Router,
    key: &Key,
    after: Revision,
) -> Result<Revision, Error> {
    match Changes::new(router, Range::Key(key.clone()), after).next().await {
        Ok(changes) => Ok(changes.last().expect("a batch has changes").revision),
        Err(Error::Compacted { oldest }) => Ok(oldest.max(after.next())),
        Err(error) => Err(error),
    }
}

//! The watches of one consumer, and the progress of each watch.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::WatchScope;
use quorate_protocol::command::{
    CommandError, Get, OPERATIONS_MAX, Operation, Range, Txn, WatchPosition,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::{Level, Watch, WatchReply};
use quorate_protocol::shard::{Tenure, is_in_no_map};
use quorate_transport::admission::budget::{Budget, Held};
use quorate_transport::admission::limits::limits;
use tokio::sync::Notify;

use super::dispatch::{Feed, FeedItem, Lags, MailboxId, WatchChanges, WatchId};
use crate::ticket::PAGE_BYTES;
use quorate_client::Error;
use quorate_client::router::{ReadOptions, Router, poll_reply};

/// The timeout of one call to the node. After a timeout, control returns to the consumer, and the call is retried
/// later.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The approximate maximum size of the ranges whose permissions are checked in one read.
const CHECKED_BYTES_MAX: usize = 1 << 20;

/// The memory for one page of the history. Short changes need several times their encoded size.
const HISTORY_PAGE_BYTES: usize = 8 * PAGE_BYTES;

/// An item that a subscriber delivers to its consumer.
#[derive(Debug)]
pub enum Delivery<Encoded> {
    /// The next changes of a watch: one or more complete revisions, in order.
    Changes(WatchId, Vec<Arc<FeedItem<Encoded>>>),
    /// The watch has ended. If the error is `Compacted`, a new watch can start at revision `oldest`.
    Ended(WatchId, Error),
}

impl<Encoded: Default> Delivery<Encoded> {
    /// Returns the approximate memory of the changes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let Self::Changes(_, changes) = self else { return 0 };
        changes.iter().map(|fed| fed.bytes()).sum()
    }
}

/// The watches of one consumer, which run with the permissions of its client. Dropping the subscriber cancels them.
#[derive(Debug)]
pub struct Subscriber<Encoded: Default> {
    feed: Arc<Feed<Encoded>>,
    mailbox: MailboxId,
    wake: Arc<Notify>,
    client: Router,
    watches: BTreeMap<WatchId, Watched>,
    /// The watches that are not live. They take turns reading the history.
    lagging: VecDeque<WatchId>,
    /// The memory that a lagging watch may use for one revision. It grows when a revision turns out to be larger.
    revision_bytes_max: usize,
    /// The watches that start in the future: the node had not reached their start revision when they were added.
    ahead: BTreeSet<(Revision, WatchId)>,
    /// The budget reservations for the last delivered changes. They are held until the consumer is ready for more.
    handed_out: Vec<Arc<Held>>,
    /// All changes up to this revision have been delivered to the live watches.
    fed_through: Revision,
    /// The newest revision delivered to the consumer, either in a change or as a progress report.
    newest: Revision,
    /// The permissions of all watches were last checked at this revision or a later one.
    checked_at: Revision,
}

#[derive(Debug)]
struct Watched {
    range: Range,
    /// The watch needs only changes after this revision. A live watch has also received all changes up to
    /// `fed_through`.
    after: Revision,
    /// Up to this revision, no part of the watched range has left this shard.
    tenures_seen: Revision,
    is_live: bool,
}

impl<Encoded: Default> Subscriber<Encoded> {
    /// Creates a subscriber. Undelivered changes count against `budget`.
    #[must_use]
    pub fn new(feed: Arc<Feed<Encoded>>, client: Router, budget: &Arc<Budget>) -> Self {
        let wake = Arc::new(Notify::new());
        let mailbox = feed.lock().open(budget, wake.clone());
        Self {
            feed,
            mailbox,
            wake,
            client,
            watches: BTreeMap::new(),
            lagging: VecDeque::new(),
            revision_bytes_max: HISTORY_PAGE_BYTES,
            ahead: BTreeSet::new(),
            handed_out: Vec::new(),
            fed_through: Revision(0),
            newest: Revision(0),
            checked_at: Revision(0),
        }
    }

    /// Adds a watch that starts with the changes of revision `start`. If `start` is `None`, the watch starts after the
    /// state that a read with `options` sees. Returns the revision of that state.
    ///
    /// # Errors
    /// Fails with `Refused` if the client has no permission to read the range, and with `Compacted` if `start` is
    /// before the oldest revision.
    ///
    /// # Panics
    /// Panics if a watch with this id already exists.
    pub async fn add(
        &mut self,
        id: WatchId,
        range: Range,
        start: Option<Revision>,
        options: ReadOptions,
    ) -> Result<Revision, Error> {
        assert!(!self.watches.contains_key(&id), "each watch has its own id");
        let at_start = Get { at: start, ..look_at(Range::Key(range.first().clone())) };
        let looks = [look_at(range.clone()), at_start].map(Operation::Get);
        let now = match self.client.query(Txn::of(looks), options).await {
            Ok(found) => found.result.revision,
            Err(Error::Failed(CommandError::Future { newest })) => newest,
            Err(Error::Failed(CommandError::Compacted { oldest })) => {
                return Err(Error::Compacted { oldest });
            }
            Err(error) => return Err(error),
        };
        if self.watches.is_empty() {
            self.checked_at = now;
        }
        self.newest = self.newest.max(now);
        let after = start.map_or(now, |start| Revision(start.0.saturating_sub(1)));
        if after > now {
            self.ahead.insert((after, id));
        }
        // Keys outside the shard map exist separately on each shard, so range moves do not affect a watch on them.
        let tenures_seen = if is_in_no_map(&range) { Revision(u64::MAX) } else { after.min(now) };
        self.watches.insert(id, Watched { range, after, tenures_seen, is_live: false });
        if self.join(id, now).is_err() {
            self.lagging.push_back(id);
        }
        Ok(now)
    }

    /// Cancels a watch. No more changes are delivered for it.
    pub fn remove(&mut self, id: WatchId) {
        let Some(watched) = self.watches.remove(&id) else { return };
        self.ahead.remove(&(watched.after, id));
        if watched.is_live {
            return self.feed.lock().leave(self.mailbox, id);
        }
        if self.lagging.front() == Some(&id) {
            // Do not search the queue in this branch. A compaction ends every lagging watch through this branch, so a
            // search would take quadratic time.
            self.lagging.pop_front();
        } else {
            self.lagging.retain(|lagging| *lagging != id);
        }
    }

    /// Waits until it is worth calling [`take`](Self::take) again. Spurious wakeups are possible. Cancel safe.
    pub async fn ready(&mut self) {
        self.handed_out = Vec::new();
        if self.lagging.is_empty() {
            self.wake.notified().await;
        }
    }

    /// Returns the approximate size of the changes that [`take`](Self::take) would return now, counting each once per
    /// watch. The consumer reserves room for its output by this number.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        let of_history = if self.lagging.is_empty() { 0 } else { self.revision_bytes_max };
        of_history + self.feed.lock().mailbox(self.mailbox).delivered_bytes()
    }

    /// Returns the next changes, if any. Not cancel safe.
    ///
    /// Changes that [`pending_bytes`](Self::pending_bytes) could not count before this call are left for the next one.
    pub async fn take(&mut self) -> Vec<Delivery<Encoded>> {
        let mut deliveries = Vec::new();
        let collected = {
            let mut state = self.feed.lock();
            (state.access_changed <= self.checked_at || self.watches.is_empty()).then(|| {
                let lost_after = state.mailbox(self.mailbox).lost_after.take();
                (state.collect(self.mailbox), state.position.revision, lost_after)
            })
        };
        let Some(((letters, held), through, lost_after)) = collected else {
            // The next call repeats a check that has failed.
            let _ = self.check_permissions(&mut deliveries).await;
            self.wake.notify_one();
            return deliveries;
        };
        self.handed_out.extend(held);
        let first_lagging = self.lagging.front().copied();
        if let Some(lost_after) = lost_after {
            for (id, watched) in self.watches.iter_mut().filter(|(_, it)| it.is_live) {
                watched.after = watched.after.max(lost_after);
                watched.is_live = false;
                self.lagging.push_back(*id);
            }
        }
        self.fed_through = through;
        while self.ahead.first().is_some_and(|(after, _)| *after <= through) {
            self.ahead.pop_first();
        }
        self.newest = self.newest.max(through);
        self.hand_out(letters, &mut deliveries);
        if let Some(id) = first_lagging {
            deliveries.extend(self.catch_up(id).await);
        }
        if self.lagging.is_empty() {
            self.revision_bytes_max = HISTORY_PAGE_BYTES;
        }
        deliveries
    }

    /// Returns the revision for a progress report. Every watch has received all of its changes up to that revision, and
    /// no later change.
    ///
    /// Returns `None` if there is no such revision at or after `at_least` yet. In that case, wait for
    /// [`ready`](Self::ready) and try again.
    pub fn progress(&mut self, at_least: Revision) -> Option<Revision> {
        if self.watches.is_empty() {
            self.newest = self.newest.max(at_least);
            return Some(self.newest);
        }
        // A watch that starts in the future must not be given a progress revision before its own start.
        let last_start = self.ahead.last().map(|(after, _)| *after).unwrap_or_default();
        let needed = at_least.max(self.newest).max(last_start);
        if self.lagging.is_empty() && self.fed_through >= needed {
            return Some(self.fed_through);
        }
        let mut state = self.feed.lock();
        if state.position.revision > self.fed_through {
            self.wake.notify_one();
        } else {
            state.wake_when_moved(self.mailbox);
        }
        None
    }

    /// Like `progress`, but for one watch, and as of the last [`take`](Self::take).
    #[must_use]
    pub fn progress_of(&self, id: WatchId) -> Option<Revision> {
        let watched = self.watches.get(&id)?;
        (watched.is_live && watched.after <= self.fed_through).then_some(self.fed_through)
    }

    /// Makes a watch live, unless the feed is ahead of the watch. `now` is the node's revision.
    fn join(&mut self, id: WatchId, now: Revision) -> Result<(), Lags> {
        let watched = self.watches.get_mut(&id).expect("only a watch that exists joins");
        self.feed.join(
            (self.mailbox, id),
            &watched.range,
            (watched.after, now),
            watched.tenures_seen,
        )?;
        watched.is_live = true;
        Ok(())
    }

    /// Groups the changes from the mailbox by watch, and adds them to `deliveries`.
    fn hand_out(
        &self,
        mut letters: WatchChanges<Encoded>,
        deliveries: &mut Vec<Delivery<Encoded>>,
    ) {
        // The sort is stable, so the changes of each watch keep their order.
        letters.sort_by_key(|(id, _)| *id);
        let mut letters = letters.into_iter().peekable();
        while let Some(&(id, _)) = letters.peek() {
            let own = std::iter::from_fn(|| letters.next_if(|(to, _)| *to == id));
            let after = self.watches[&id].after;
            let changes: Vec<_> =
                own.map(|(_, fed)| fed).filter(|fed| fed.change.revision > after).collect();
            if !changes.is_empty() {
                deliveries.push(Delivery::Changes(id, changes));
            }
        }
    }

    /// Reads the history for the first lagging watch: one page, or more if that page has no complete revision.
    async fn catch_up(&mut self, id: WatchId) -> Option<Delivery<Encoded>> {
        // Try to join the feed first. If the watch has missed nothing, a poll would block until the next revision.
        if self.join(id, self.fed_through).is_ok() {
            self.lagging.pop_front();
            return None;
        }
        let &Watched { ref range, after, tenures_seen, .. } = &self.watches[&id];
        let known_to_feed = self.feed.lock().tenures_seen;
        let mut watch = Watch {
            range: range.clone(),
            after: WatchPosition { revision: after, changes: 0 },
            previous: true,
            eager: true,
            scope: WatchScope::Changes,
            tenures_seen: Some(tenures_seen),
        };
        let mut changes = Vec::new();
        let through = loop {
            match poll_reply(&self.client, watch.clone(), CALL_TIMEOUT).await {
                Ok(WatchReply::Changes { changes: page, up_to, .. }) => {
                    changes.extend(page.into_iter().map(FeedItem::new));
                    watch.after = up_to;
                }
                Ok(WatchReply::Tenures { tenures, .. }) => return self.note_moves(id, &tenures),
                Ok(WatchReply::Refused(why)) => return Some(self.end(id, Error::Refused(why))),
                Err(Error::Unavailable { .. }) => return None,
                Ok(WatchReply::Compacted { oldest }) => return Some(self.skip(id, oldest)),
                Err(error) => return Some(self.end(id, error)),
            }
            if watch.after.revision > after || watch.after.changes == 0 {
                break watch.after.revision;
            }
            // Do not count the values, because the history already holds them in memory.
            if changes.len() * size_of::<FeedItem<Encoded>>() > self.revision_bytes_max {
                return self.make_room_for_revision(id);
            }
        };
        changes.truncate(changes.partition_point(|fed| fed.change.revision <= through));
        let watched = self.watches.get_mut(&id)?;
        watched.after = through;
        watched.tenures_seen = tenures_seen.max(known_to_feed);
        self.newest = self.newest.max(through);
        self.lagging.pop_front();
        if self.join(id, through).is_err() {
            self.lagging.push_back(id);
        }
        (!changes.is_empty()).then_some(Delivery::Changes(id, changes))
    }

    /// Lets the next call of `take` read a revision again, with more room. Streams that kept their parts meanwhile
    /// would all grow together. Ends the watch if the revision does not fit into the memory for all clients.
    fn make_room_for_revision(&mut self, id: WatchId) -> Option<Delivery<Encoded>> {
        if self.revision_bytes_max >= limits().client_bytes {
            return Some(self.skip(id, Revision(0)));
        }
        self.revision_bytes_max = limits().client_bytes.min(4 * self.revision_bytes_max);
        None
    }

    /// Ends a watch that cannot get its next changes, and tells it to start again at `oldest`.
    fn skip(&mut self, id: WatchId, oldest: Revision) -> Delivery<Encoded> {
        // The watch may need the changes of revision `oldest` itself, so make sure that the reported revision is later
        // than the watch's start.
        let oldest = oldest.max(self.watches[&id].after.next().next());
        self.end(id, Error::Compacted { oldest })
    }

    /// Ends a watch if a range move has left some of the changes that the watch needs on another shard.
    fn note_moves(
        &mut self,
        id: WatchId,
        tenures: &[(Range, Tenure)],
    ) -> Option<Delivery<Encoded>> {
        let watched = self.watches.get_mut(&id)?;
        let start = watched.after.next();
        let changed = tenures.iter().map(|(_, tenure)| tenure.changed).max()?;
        if tenures.iter().all(|(_, tenure)| tenure.is_open() && tenure.from <= start) {
            watched.tenures_seen = changed;
            return None;
        }
        Some(self.end(id, Error::Compacted { oldest: changed.max(start) }))
    }

    /// Ends the watches whose ranges the client is no longer permitted to read.
    async fn check_permissions(&mut self, ended: &mut Vec<Delivery<Encoded>>) -> Result<(), Error> {
        let access_changed = self.feed.lock().access_changed;
        let options = ReadOptions::default().level(Level::Stale).at_least(access_changed);
        let ids: Vec<_> = self.watches.keys().copied().collect();
        let longest = self.watches.values().map(|it| it.range.bytes()).max().unwrap_or(0);
        let count = (CHECKED_BYTES_MAX / longest.max(1)).clamp(1, OPERATIONS_MAX);
        let mut groups: Vec<_> = ids.chunks(count).collect();
        while let Some(group) = groups.pop() {
            let looks = group.iter().map(|id| look_at(self.watches[id].range.clone()));
            // Put the reads in `otherwise`. The store checks the permissions of both branches, but never executes
            // `otherwise`, because the transaction has no conditions.
            let txn = Txn { otherwise: looks.map(Operation::Get).collect(), ..Txn::default() };
            match (self.client.query(txn, options.timeout(CALL_TIMEOUT)).await, group) {
                (Ok(_), _) => {}
                (Err(denied @ Error::Refused(_)), &[id]) => ended.push(self.end(id, denied)),
                (Err(Error::Refused(_)), _) => groups.extend(group.chunks(group.len().div_ceil(2))),
                (Err(error), _) => return Err(error),
            }
        }
        self.checked_at = access_changed;
        Ok(())
    }

    fn end(&mut self, id: WatchId, why: Error) -> Delivery<Encoded> {
        self.remove(id);
        Delivery::Ended(id, why)
    }
}

impl<Encoded: Default> Drop for Subscriber<Encoded> {
    fn drop(&mut self) {
        self.feed.lock().close(self.mailbox);
    }
}

/// Returns a read that requires permission for `range` but returns no items.
fn look_at(range: Range) -> Get {
    Get { limit: Some(0), ..Get::of(range) }
}

//! Polls the node, and puts each change into the mailboxes of the subscribers that watch its key.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::WatchScope;
use quorate_protocol::command::{Item, KeyChange, Range, WatchPosition};
use quorate_protocol::ids::Revision;
use quorate_protocol::range_index::RangeIndex;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_protocol::shard::Tenure;
use quorate_transport::admission::budget::{Budget, Held};
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::sleep;

use quorate_client::router::{POLL_TIMEOUT, Polled, Router, poll_reply};

/// The maximum size of a mailbox. A mailbox that exceeds this size overflows. Each change adds its own length once,
/// plus [`LETTER_BYTES`] for each watch that receives the change.
const MAILBOX_BYTES_MAX: usize = 8 << 20;
const LETTER_BYTES: usize = 32;

/// The pause after a poll that returned only unwatched changes. The pause keeps a feed with idle watches from making
/// many calls to a busy node.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

/// Identifies a watch within its subscriber.
pub type WatchId = i64;

/// A change, shared by all watches that receive it.
#[derive(Debug)]
pub struct FeedItem<Encoded> {
    /// The change, including the previous item.
    pub change: KeyChange,
    /// A cache for the gateway's encoding of the change, so that the change is encoded only once.
    pub encoded: Encoded,
}

impl<Encoded: Default> FeedItem<Encoded> {
    pub(super) fn new(change: KeyChange) -> Arc<Self> {
        Arc::new(Self { change, encoded: Encoded::default() })
    }

    /// Returns the approximate number of bytes that this change keeps in memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let items = self.change.item.iter().chain(&self.change.previous);
        size_of::<Self>() + items.map(Item::bytes).sum::<usize>()
    }
}

/// The change feed of a gateway's node. Changes arrive only while [`run`](Self::run) is running.
#[derive(Debug)]
pub struct Feed<Encoded> {
    client: Router,
    state: Mutex<State<Encoded>>,
    /// Notified when the first watch becomes live.
    wanted: Notify,
}

#[derive(Debug)]
pub(super) struct State<Encoded> {
    /// All changes up to this position have been put into the mailboxes of the live watches.
    pub(super) position: WatchPosition,
    /// No user or role has changed between this revision and `position`.
    pub(super) access_changed: Revision,
    /// The last known revision at which a range moved to or from this shard.
    pub(super) tenures_seen: Revision,
    index: RangeIndex<(MailboxId, WatchId)>,
    mailboxes: HashMap<MailboxId, Mailbox<Encoded>>,
    next_mailbox: MailboxId,
    /// The mailboxes to wake when `position` advances. Each of these mailboxes either holds part of a revision, or
    /// waits for the feed to reach a revision.
    waiting: Vec<MailboxId>,
}

pub(super) type MailboxId = u64;

/// A list of changes, each with the watch that receives it.
pub(super) type WatchChanges<Encoded> = Vec<(WatchId, Arc<FeedItem<Encoded>>)>;

/// The reservations for one change, keyed by budget. The change is reserved only once in each user's budget, because
/// all subscribers share one copy of the change.
type Reservations = HashMap<*const Budget, Arc<Held>>;

#[derive(Debug)]
pub(super) struct Mailbox<Encoded> {
    /// The watches that are in the index.
    live: BTreeMap<WatchId, Range>,
    /// The undelivered changes, in history order.
    letters: WatchChanges<Encoded>,
    bytes: usize,
    /// The memory budget of the subscriber's user.
    budget: Arc<Budget>,
    /// The budget reserved for the entries of `letters`. `shares` holds the reservations for the changes themselves.
    held: Held,
    shares: Vec<Arc<Held>>,
    /// Set if the mailbox overflowed. Its watches are then no longer live, and are missing the changes after this
    /// revision.
    pub(super) lost_after: Option<Revision>,
    /// Whether this mailbox is listed in [`State::waiting`].
    is_waiting: bool,
    wake: Arc<Notify>,
}

impl<Encoded: Default> Feed<Encoded> {
    /// Creates a feed. `client` is the gateway's own client, which has a machine's permissions.
    #[must_use]
    pub fn new(client: Router) -> Arc<Self> {
        Arc::new(Self { client, state: Mutex::new(State::new()), wanted: Notify::new() })
    }

    /// Polls the node for as long as there are live watches.
    pub async fn run(&self) -> ! {
        loop {
            while self.lock().index.is_empty() {
                self.wanted.notified().await;
            }
            let after = self.lock().position;
            let tenures_seen = Some(self.lock().tenures_seen);
            let watch = Watch {
                range: Range::all(),
                after,
                previous: true,
                eager: true,
                scope: WatchScope::Changes,
                tenures_seen,
            };
            let polled = poll_reply(&self.client, watch, POLL_TIMEOUT).await;
            let woken = match (self.lock(), polled) {
                // The result is stale, because all watches ended during the poll and a new watch started at a later
                // position.
                (state, _) if state.position != after => continue,
                (mut state, Ok(WatchReply::Changes { changes, up_to, access_changed })) => {
                    state.dispatch(Polled { changes, up_to, access_changed })
                }
                (mut state, Ok(WatchReply::Compacted { oldest })) => state.skip_to(oldest),
                (mut state, Ok(WatchReply::Tenures { tenures, .. })) => state.note_moves(&tenures),
                // The node is starting, or is receiving a snapshot transfer.
                (_, Ok(WatchReply::Refused(_)) | Err(_)) => 0,
            };
            if woken == 0 {
                sleep(IDLE_PAUSE).await;
            }
        }
    }

    /// Returns the number of live watches.
    #[must_use]
    pub fn watches(&self) -> usize {
        self.lock().mailboxes.values().map(|mailbox| mailbox.live.len()).sum()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State<Encoded>> {
        self.state.lock()
    }

    /// Makes a watch live, unless the feed is ahead of the watch. The watch must already have received all changes up
    /// to `after`, and seen all range moves up to `tenures_seen`. `now` is the node's revision.
    pub(super) fn join(
        &self,
        (mailbox, watch): (MailboxId, WatchId),
        range: &Range,
        (after, now): (Revision, Revision),
        tenures_seen: Revision,
    ) -> Result<(), Lags> {
        let mut state = self.lock();
        if state.index.is_empty() {
            // There are no live watches, so the feed can skip the changes since its last poll.
            state.position = state.position.max(WatchPosition { revision: now, changes: 0 });
            self.wanted.notify_one();
        }
        let is_behind = WatchPosition { revision: after, changes: 0 } < state.position;
        let may_have_moved = tenures_seen < state.tenures_seen;
        if is_behind || may_have_moved || state.mailbox(mailbox).lost_after.is_some() {
            return Err(Lags);
        }
        state.index.insert(range.clone(), (mailbox, watch));
        state.mailbox(mailbox).live.insert(watch, range.clone());
        Ok(())
    }
}

impl<Encoded: Default> Mailbox<Encoded> {
    /// Returns the size of the changes if each watch gets its own copy, up to the size of a full mailbox.
    pub(super) fn delivered_bytes(&self) -> usize {
        self.letters.iter().map(|(_, fed)| fed.bytes()).sum::<usize>().min(MAILBOX_BYTES_MAX)
    }
    /// Reserves memory for one more change in the mailbox. Returns `None` if the mailbox or the budget is full.
    fn make_room(&mut self, fed: &Arc<FeedItem<Encoded>>, shares: &mut Reservations) -> Option<()> {
        let is_known = self.letters.last().is_some_and(|(_, last)| Arc::ptr_eq(last, fed));
        if !is_known {
            let share = match shares.entry(Arc::as_ptr(&self.budget)) {
                Entry::Occupied(share) => share.into_mut(),
                Entry::Vacant(none) => none.insert(Arc::new(self.budget.try_hold(fed.bytes())?)),
            };
            self.shares.push(share.clone());
            self.bytes += fed.bytes();
        }
        self.bytes += LETTER_BYTES;
        let has_room = self.held.grow_to((self.letters.len() + 1) * LETTER_BYTES);
        (has_room && self.bytes <= MAILBOX_BYTES_MAX).then_some(())
    }
}

/// The error for a watch that must catch up before it can become live.
#[derive(Debug)]
pub(super) struct Lags;

impl<Encoded: Default> State<Encoded> {
    fn new() -> Self {
        Self {
            position: WatchPosition::default(),
            access_changed: Revision(0),
            tenures_seen: Revision(0),
            index: RangeIndex::default(),
            mailboxes: HashMap::new(),
            next_mailbox: 0,
            waiting: Vec::new(),
        }
    }

    pub(super) fn open(&mut self, budget: &Arc<Budget>, wake: Arc<Notify>) -> MailboxId {
        self.next_mailbox += 1;
        let mailbox = Mailbox {
            live: BTreeMap::new(),
            letters: Vec::new(),
            bytes: 0,
            budget: budget.clone(),
            held: budget.hold(0),
            shares: Vec::new(),
            lost_after: None,
            is_waiting: false,
            wake,
        };
        self.mailboxes.insert(self.next_mailbox, mailbox);
        self.next_mailbox
    }

    pub(super) fn close(&mut self, id: MailboxId) {
        self.overflow(id, Revision(0));
        self.mailboxes.remove(&id);
    }

    pub(super) fn mailbox(&mut self, id: MailboxId) -> &mut Mailbox<Encoded> {
        self.mailboxes.get_mut(&id).expect("it is open as long as its subscriber lives")
    }

    /// Removes a watch from the index. Also removes the watch's changes from the mailbox, because a later watch can
    /// reuse the same id.
    pub(super) fn leave(&mut self, id: MailboxId, watch: WatchId) {
        if let Some(range) = self.mailbox(id).live.remove(&watch) {
            self.index.remove(&range, (id, watch));
            self.mailbox(id).letters.retain(|(to, _)| *to != watch);
        }
    }

    /// Removes the changes of complete revisions from a mailbox, and returns them with their budget reservations.
    pub(super) fn collect(&mut self, id: MailboxId) -> (WatchChanges<Encoded>, Vec<Arc<Held>>) {
        let complete = self.position.revision;
        let mailbox = self.mailbox(id);
        let count = mailbox.letters.partition_point(|(_, it)| it.change.revision <= complete);
        let incomplete = mailbox.letters.split_off(count);
        let letters = std::mem::replace(&mut mailbox.letters, incomplete);
        if !mailbox.letters.is_empty() {
            self.wake_when_moved(id);
            return (letters, Vec::new());
        }
        let mut held = std::mem::take(&mut mailbox.shares);
        held.push(Arc::new(std::mem::replace(&mut mailbox.held, mailbox.budget.hold(0))));
        mailbox.bytes = 0;
        (letters, held)
    }

    pub(super) fn wake_when_moved(&mut self, id: MailboxId) {
        if !std::mem::replace(&mut self.mailbox(id).is_waiting, true) {
            self.waiting.push(id);
        }
    }

    /// Puts the polled changes into the mailboxes. Returns the number of subscribers woken.
    fn dispatch(&mut self, polled: Polled) -> usize {
        let mut found = Vec::new();
        let mut shares = Reservations::new();
        for change in polled.changes {
            self.index.find(&change.key, |watch| found.push(watch));
            if found.is_empty() {
                continue;
            }
            let fed = FeedItem::new(change);
            for (id, watch) in found.drain(..) {
                self.deliver(id, watch, &fed, &mut shares);
            }
            shares.clear();
        }
        self.position = polled.up_to;
        if polled.access_changed > self.access_changed {
            self.access_changed = polled.access_changed;
            self.mailboxes.values().for_each(|mailbox| mailbox.wake.notify_one());
        }
        self.wake_waiting()
    }

    fn deliver(
        &mut self,
        id: MailboxId,
        watch: WatchId,
        fed: &Arc<FeedItem<Encoded>>,
        shares: &mut Reservations,
    ) {
        let mailbox = self.mailbox(id);
        if mailbox.lost_after.is_some() {
            return;
        }
        if mailbox.make_room(fed, shares).is_none() {
            return self.overflow(id, Revision(fed.change.revision.0 - 1));
        }
        mailbox.letters.push((watch, fed.clone()));
        if mailbox.letters.len() == 1 {
            self.wake_when_moved(id);
        }
    }

    /// Empties a mailbox and marks its watches as no longer live. Every change up to `reached` must already have been
    /// delivered or put into the mailbox.
    fn overflow(&mut self, id: MailboxId, reached: Revision) {
        let mailbox = self.mailbox(id);
        let first = std::mem::take(&mut mailbox.letters).first().map(|(_, it)| it.change.revision);
        let after = first.map_or(reached, |first| Revision(first.0 - 1));
        mailbox.lost_after.get_or_insert(after);
        mailbox.bytes = 0;
        mailbox.held.release();
        mailbox.shares = Vec::new();
        mailbox.wake.notify_one();
        for (watch, range) in std::mem::take(&mut mailbox.live) {
            self.index.remove(&range, (id, watch));
        }
    }

    /// Advances the feed past changes that the node has compacted. Each watch then checks whether it needed any of the
    /// skipped changes.
    fn skip_to(&mut self, oldest: Revision) -> usize {
        for id in self.mailboxes.keys().copied().collect::<Vec<_>>() {
            self.overflow(id, self.position.revision);
        }
        self.position = WatchPosition { revision: oldest, changes: 0 };
        self.wake_waiting()
    }

    /// Handles ranges that moved to or from this shard. Overflows the mailboxes that watch those ranges, so that each
    /// watch checks whether the move affects it.
    fn note_moves(&mut self, tenures: &[(Range, Tenure)]) -> usize {
        let seen = self.tenures_seen;
        let moved: Vec<_> = tenures.iter().filter(|(_, tenure)| tenure.changed > seen).collect();
        let has_moved = |range: &Range| moved.iter().any(|(piece, _)| piece.overlaps(range));
        let concerned = self.mailboxes.iter().filter(|(_, it)| it.live.values().any(has_moved));
        for id in concerned.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.overflow(id, self.position.revision);
        }
        self.tenures_seen = moved.iter().map(|(_, tenure)| tenure.changed).fold(seen, Ord::max);
        self.wake_waiting()
    }

    fn wake_waiting(&mut self) -> usize {
        let count = self.waiting.len();
        for id in self.waiting.drain(..) {
            if let Some(mailbox) = self.mailboxes.get_mut(&id) {
                mailbox.is_waiting = false;
                mailbox.wake.notify_one();
            }
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn a_change_counts_once_for_a_user_until_its_last_subscriber_is_done() {
        let mut state = State::<()>::new();
        let budgets = [(); 2].map(|()| Arc::new(Budget::new(1 << 20)));
        let ids = [0, 0, 0, 1].map(|user| state.open(&budgets[user], Arc::default()));
        for id in ids {
            state.index.insert(Range::all(), (id, 0));
        }
        let change = KeyChange {
            revision: Revision(2),
            time: Timestamp(0),
            user: None,
            key: "k".into(),
            item: None,
            previous: None,
            is_event: false,
        };
        let bytes = FeedItem::<()>::new(change.clone()).bytes();
        let up_to = WatchPosition { revision: Revision(2), changes: 0 };
        state.dispatch(Polled { changes: vec![change], up_to, access_changed: Revision(0) });
        let held = || budgets.each_ref().map(|budget| budget.held());
        assert_eq!(held(), [bytes + 3 * LETTER_BYTES, bytes + LETTER_BYTES]);

        let handed_out = state.collect(ids[0]);
        state.close(ids[1]);
        state.close(ids[2]);
        assert_eq!(held(), [bytes + LETTER_BYTES; 2]);
        drop(handed_out);
        assert_eq!(held(), [0, bytes + LETTER_BYTES]);
    }
}

//! Polls the node, and puts each change into the mailboxes of those who watch its key.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::WatchScope;
use quorate_protocol::command::{Item, KeyChange, Range, WatchPosition};
use quorate_protocol::ids::Revision;
use quorate_protocol::range_index::RangeIndex;
use quorate_protocol::rpc::kv::{Watch, WatchReply};
use quorate_protocol::shard::Tenure;
use quorate_transport::budget::{Budget, Held};
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::sleep;

use quorate_client::router::{POLL_TIMEOUT, Polled, Router, poll_reply};

/// A mailbox with more than this overflows. A change counts its length once, and [`LETTER_BYTES`] for each watch.
pub(super) const MAILBOX_BYTES_MAX: usize = 8 << 20;
const LETTER_BYTES: usize = 32;

/// The pause after changes that nobody watches. So the feed of idle watches costs a busy node few calls.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

/// Names a watch among those of its subscriber.
pub type WatchId = i64;

/// A change, shared by all who watch it.
#[derive(Debug)]
pub struct FeedItem<Encoded> {
    /// With the previous item.
    pub change: KeyChange,
    /// For what a gateway makes of the change, so that it does that once.
    pub encoded: Encoded,
}

impl<Encoded: Default> FeedItem<Encoded> {
    pub(super) fn new(change: KeyChange) -> Arc<Self> {
        Arc::new(Self { change, encoded: Encoded::default() })
    }

    /// About how much memory it keeps alive.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let items = self.change.item.iter().chain(&self.change.previous);
        size_of::<Self>() + items.map(Item::bytes).sum::<usize>()
    }
}

/// The changes of a gateway's node. Nothing arrives unless [`run`](Self::run) runs.
#[derive(Debug)]
pub struct Feed<Encoded> {
    client: Router,
    state: Mutex<State<Encoded>>,
    /// Notified when there is a first live watch.
    wanted: Notify,
}

#[derive(Debug)]
pub(super) struct State<Encoded> {
    /// The live watches have all their changes up to here in their mailboxes.
    pub(super) position: WatchPosition,
    /// No user or role has changed between this revision and `position`.
    pub(super) access_changed: Revision,
    /// The last revision at which a range has come to this shard or left it, as far as the feed knows.
    pub(super) tenures_seen: Revision,
    index: RangeIndex<(MailboxId, WatchId)>,
    mailboxes: HashMap<MailboxId, Mailbox<Encoded>>,
    next_mailbox: MailboxId,
    /// Whom to wake when `position` moves: they have part of a revision, or wait for the feed to reach one.
    waiting: Vec<MailboxId>,
}

pub(super) type MailboxId = u64;

/// Changes, each with the watch that it is for.
pub(super) type WatchChanges<Encoded> = Vec<(WatchId, Arc<FeedItem<Encoded>>)>;

/// What one change counts in each budget. It is in memory once, however many subscribers of a user wait for it.
type Shares = HashMap<*const Budget, Arc<Held>>;

#[derive(Debug)]
pub(super) struct Mailbox<Encoded> {
    /// The watches that are in the index.
    live: BTreeMap<WatchId, Range>,
    /// In the order of the history.
    letters: WatchChanges<Encoded>,
    bytes: usize,
    /// That of its user.
    budget: Arc<Budget>,
    /// What the letters count there, and what their changes count.
    held: Held,
    shares: Vec<Arc<Held>>,
    /// It overflowed: its watches are no longer live, and lack the changes after this revision.
    pub(super) lost_after: Option<Revision>,
    /// It is in [`State::waiting`].
    is_waiting: bool,
    wake: Arc<Notify>,
}

impl<Encoded: Default> Feed<Encoded> {
    /// `client` is that of the gateway, with the rights of a machine.
    #[must_use]
    pub fn new(client: Router) -> Arc<Self> {
        Arc::new(Self { client, state: Mutex::new(State::new()), wanted: Notify::new() })
    }

    /// Polls the node for as long as there are live watches.
    pub async fn run(&self) -> Infallible {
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
                // All watches had ended, and a new one began further on.
                (state, _) if state.position != after => continue,
                (mut state, Ok(WatchReply::Changes { changes, up_to, access_changed })) => {
                    state.dispatch(Polled { changes, up_to, access_changed })
                }
                (mut state, Ok(WatchReply::Compacted { oldest })) => state.skip_to(oldest),
                (mut state, Ok(WatchReply::Tenures { tenures, .. })) => state.note_moves(&tenures),
                // The node is starting, or copies a state.
                (_, Ok(WatchReply::Refused(_)) | Err(_)) => 0,
            };
            if woken == 0 {
                sleep(IDLE_PAUSE).await;
            }
        }
    }

    /// How many watches are live.
    #[must_use]
    pub fn watches(&self) -> usize {
        self.lock().mailboxes.values().map(|mailbox| mailbox.live.len()).sum()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State<Encoded>> {
        self.state.lock()
    }

    /// Makes a watch live that has all changes up to `after`, unless the feed is further. The node has the revision `now`.
    /// The watch knows of all moves up to `tenures_seen`.
    pub(super) fn join(
        &self,
        (mailbox, watch): (MailboxId, WatchId),
        range: &Range,
        (after, now): (Revision, Revision),
        tenures_seen: Revision,
    ) -> Result<(), Lags> {
        let mut state = self.lock();
        if state.index.is_empty() {
            // Nobody needs what has happened meanwhile.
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
    /// Counts one more letter. `None` if the mailbox or the budget is full.
    fn make_room(&mut self, fed: &Arc<FeedItem<Encoded>>, shares: &mut Shares) -> Option<()> {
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

/// A watch cannot be live yet.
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

    /// Takes a watch out of the index, and its changes out of the mailbox: another watch may get its id.
    pub(super) fn leave(&mut self, id: MailboxId, watch: WatchId) {
        if let Some(range) = self.mailbox(id).live.remove(&watch) {
            self.index.remove(&range, (id, watch));
            self.mailbox(id).letters.retain(|(to, _)| *to != watch);
        }
    }

    /// Takes the changes of complete revisions out of a mailbox. Also returns their parts of the budget.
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

    /// Returns how many subscribers it has woken.
    fn dispatch(&mut self, polled: Polled) -> usize {
        let mut found = Vec::new();
        let mut shares = Shares::new();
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
        shares: &mut Shares,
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

    /// The watches of a mailbox are no longer live. They got their changes up to `reached`, if only into the mailbox.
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

    /// The node no longer has the next changes. Each watch finds out for itself whether it needs them.
    fn skip_to(&mut self, oldest: Revision) -> usize {
        for id in self.mailboxes.keys().copied().collect::<Vec<_>>() {
            self.overflow(id, self.position.revision);
        }
        self.position = WatchPosition { revision: oldest, changes: 0 };
        self.wake_waiting()
    }

    /// Ranges have come to this shard or left it. The mailboxes that watch them find out what that means.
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

//! One gateway: its connections, its mirror, and its role as the router.
//!
//! A step gives one turn to the feed, then turns to the accounts that have work, and then a few to the router. Work
//! that does not fit continues in the next step, so the shell can serve the sockets and the lease in between.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_protocol::command::{KeyChange, Range, Txn};
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::rpc::kv::PRINCIPALS_MAX;
use quorate_protocol::time::Moment;
use rmqtt_codec::v5::DisconnectReasonCode;

use super::account::{Account, AccountId, Accounts, Offer, OfferKind, Task};
use super::connection::{Connection, Entry, refusal};
use super::counts::{Counts, Gauges};
use super::filter_index::Tally;
use super::io::{
    Clock, ConnectionId, Effect, Failure, Hello, Input, Limits, Reply, Request, Requester,
};
use super::mirror::{Mirror, Update};
use super::readers::Readers;
use super::records::{self, SessionId, SessionPart};
use super::router::Router;
use super::shared::{BrokerState, before};
use super::shedder::Shedder;
use super::work::{ITEM_NS, LOOKUP_NS, Work};

/// The length of the feed's turn, in ordinary turns. The feed gets most of a step, because every user waits for it, and
/// because nothing slows down a publisher at another gateway when this gateway's feed falls behind.
const FEED_TURNS: u64 = 25;

/// The total length of the accounts' turns in one step, in ordinary turns.
const ACCOUNT_TURNS: u64 = 8;

/// The length of an account's turn for its inbox, in ordinary turns. Offering several messages before a connection runs
/// lets the connection write them together.
const INBOX_TURNS: u64 = 5;

/// The state of a gateway for the lifetime of one lease and one feed.
#[derive(Debug)]
pub struct Broker {
    shared: BrokerState,
    router: Router,
    connections: BTreeMap<ConnectionId, Entry>,
    /// For each session on this gateway, its current connection and the connection that waits to replace it.
    owners: BTreeMap<SessionId, SessionOwner>,
    timers: BTreeSet<(Moment, ConnectionId)>,
    /// The changes that the mirror has not applied yet, and the revision that it reaches with the last of them.
    changes: VecDeque<KeyChange>,
    changes_through: Option<Revision>,
    is_fetching_permissions: bool,
    shedder: Shedder,
}

#[derive(Clone, Copy, Debug)]
struct SessionOwner {
    current: ConnectionId,
    next: Option<ConnectionId>,
}

impl Broker {
    /// Creates a broker. The feed must continue from the revision of `mirror`. `counts` are the totals of the previous
    /// broker.
    #[must_use]
    pub fn new(
        node: NodeId,
        lease: LeaseId,
        mirror: Mirror,
        limits: Limits,
        counts: Counts,
    ) -> Self {
        let shared = BrokerState {
            node,
            lease,
            clock: Clock::default(),
            limits,
            work: Work::default(),
            mirror,
            readers: Readers::default(),
            accounts: Accounts::default(),
            inboxes: BTreeSet::new(),
            awaiting_permissions: BTreeSet::new(),
            reads: Tally::default(),
            counts,
            effects: Vec::new(),
        };
        Self {
            shared,
            router: Router::default(),
            connections: BTreeMap::new(),
            owners: BTreeMap::new(),
            timers: BTreeSet::new(),
            changes: VecDeque::new(),
            changes_through: None,
            is_fetching_permissions: false,
            shedder: Shedder::default(),
        }
    }

    /// Sets the estimated length of a turn, instead of [`TURN_NS`](super::TURN_NS). Every length gives correct results.
    #[must_use]
    pub fn with_turn(mut self, nanoseconds: u64) -> Self {
        self.shared.work.turn_ns = nanoseconds;
        self
    }

    /// Accepts an input. The input has no effect until the next [`advance`](Self::advance), so that packets that arrive
    /// together share a transaction.
    pub fn take(&mut self, clock: Clock, input: Input) {
        self.shared.clock = clock;
        match input {
            Input::Connected(id, hello) => self.connected(id, *hello),
            Input::Packet(id, packet) => self.with(id, |it, shared| it.take_packet(packet, shared)),
            Input::Drained(id) => self.with(id, |it, _| it.drained()),
            Input::Closed(id, reason) => self.with(id, |it, shared| it.close(reason, shared)),
            Input::Changes { changes, through, access_changed } => {
                self.changes.extend(changes);
                self.changes_through = Some(through);
                self.note_access_change(access_changed);
            }
            Input::Reply(caller, outcome) => self.reply(caller, outcome),
            Input::CursorLags => self.router.is_cursor_due = true,
            Input::Limits(limits) => {
                self.shared.limits = limits;
                self.shared.accounts.end_waiting();
            }
        }
    }

    /// Runs one step, and returns the effects. A step takes a few milliseconds at most.
    pub fn advance(&mut self, clock: Clock) -> Vec<Effect> {
        self.shared.clock = clock;
        while let Some(&(at, id)) = self.timers.first()
            && at <= clock.now
        {
            self.timers.pop_first();
            self.connections.entry(id).and_modify(|entry| entry.timer = None);
            self.wake(id);
        }
        self.apply_changes();
        self.shedder.advance(&mut self.connections, &mut self.shared);
        let ends_at_ns = self.shared.work.spent_ns() + ACCOUNT_TURNS * self.shared.work.turn_ns;
        while self.shared.work.spent_ns() < ends_at_ns
            && let Some(account) = self.shared.accounts.turns.pop()
        {
            self.run_turn(&account);
        }
        self.shared.remove_closed_accounts();
        self.fetch_permissions();
        self.router.advance(&mut self.shared);
        self.shared.effects.extend(self.shared.readers.fetch().map(Effect::Call));
        std::mem::take(&mut self.shared.effects)
    }

    /// Returns the time at which to call [`advance`](Self::advance) if no input arrives first. If the last step has
    /// left work, that is the time of that step.
    #[must_use]
    pub fn next_timer(&self) -> Option<Moment> {
        if self.has_changes() || !self.shared.accounts.turns.is_empty() {
            return Some(self.shared.clock.now);
        }
        let of_connections = self.timers.first().map(|(at, _)| *at);
        let of_router = self.router.next_timer(&self.shared);
        [of_connections, of_router, self.shedder.next_timer(&self.shared)]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns whether the broker has accepted changes from the feed that it has not applied yet.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.changes_through.is_some()
    }

    /// Returns the size of a connection's packets that wait for the store, or `None` if the connection accepts no
    /// packets until [`Effect::Resume`].
    #[must_use]
    pub fn backlog(&self, id: ConnectionId) -> Option<usize> {
        self.connections.get(&id)?.connection.backlog()
    }

    #[must_use]
    pub fn mirror(&self) -> &Mirror {
        &self.shared.mirror
    }

    /// See [`Mirror::skip_to`].
    #[must_use]
    pub fn skip_to(&mut self, oldest: Revision) -> bool {
        self.shared.mirror.skip_to(oldest)
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        self.shared.counts
    }

    #[must_use]
    pub fn gauges(&self) -> Gauges {
        let mirror = &self.shared.mirror;
        let head = mirror.head().copied().unwrap_or_default();
        let (log_messages, log_bytes) = mirror.log_size();
        let ends = mirror.unrouted().front().zip(mirror.unrouted().back());
        Gauges {
            connections: self.connections.len(),
            queued_bytes: mirror.queued_bytes(),
            is_router: self.router.is_elected(),
            sessions: mirror.sessions().len(),
            unrouted: mirror.unrouted().len(),
            unrouted_revisions: ends.map(|(first, last)| [first, last].map(|it| it.place.revision)),
            log_messages,
            log_bytes,
            log_bytes_max: self.shared.limits.log_bytes_max as u64,
            cut: head.cut,
            gaps: head.gaps,
        }
    }

    /// Calls `take` on a connection and wakes the connection, if it still exists.
    fn with(&mut self, id: ConnectionId, take: impl FnOnce(&mut Connection, &mut BrokerState)) {
        if let Some(entry) = self.connections.get_mut(&id) {
            take(&mut entry.connection, &mut self.shared);
            self.shared.accounts.add_task(entry.connection.account(), Task::Advance(id));
        }
    }

    fn wake(&mut self, id: ConnectionId) {
        self.with(id, |_, _| {});
    }

    /// Adds a new connection. If the same session already has a connection on this gateway, the old connection is
    /// closed first, so that its last packets and its progress are stored.
    fn connected(&mut self, id: ConnectionId, hello: Hello) {
        let account = hello.who.account();
        let new_account =
            || Account::new(self.shared.mirror.memory(), hello.subscription_memory.clone());
        self.shared
            .accounts
            .all
            .entry(account.clone())
            .or_insert_with(new_account)
            .connections
            .insert(id);
        let connection = match Connection::new(id, hello, &self.shared) {
            Ok(connection) => Box::new(connection),
            Err(reason) => {
                self.shared.leave_account(&account, id);
                self.shared.counts.refused += 1;
                self.shared.effects.extend([Effect::Send(id, refusal(reason)), Effect::Close(id)]);
                return;
            }
        };
        let owner = self
            .owners
            .entry(connection.session().clone())
            .or_insert(SessionOwner { current: id, next: None });
        self.connections.insert(id, Entry { connection, timer: None });
        if owner.current == id {
            return self.with(id, |it, _| it.begin());
        }
        for earlier in [Some(owner.current), owner.next.replace(id)].into_iter().flatten() {
            self.with(earlier, |it, shared| {
                it.close(Some(DisconnectReasonCode::SessionTakenOver), shared);
            });
        }
    }

    fn note_access_change(&mut self, revision: Revision) {
        if revision > self.shared.readers.access_changed {
            self.shared.readers.access_changed = revision;
            let open =
                self.connections.iter().filter(|(_, entry)| entry.connection.needs_permissions());
            self.shared.awaiting_permissions.extend(open.map(|(id, _)| *id));
        }
    }

    /// Gives the feed its turn.
    fn apply_changes(&mut self) {
        let Some(through) = self.changes_through else { return };
        self.shared.work.begin_turn(FEED_TURNS);
        while let Some(change) = self.changes.pop_front() {
            let revision = change.revision;
            if let Some(update) = self.shared.mirror.apply(change, &self.shared.work) {
                self.router.note(&update, &self.shared);
                self.distribute(update, revision);
            }
            if self.shared.work.is_turn_over() {
                break;
            }
        }
        self.changes_through = (!self.changes.is_empty()).then_some(through);
        self.shared
            .mirror
            .reach(self.changes.front().map_or(through, |next| before(next.revision)));
        self.shared.accounts.end_waiting();
    }

    /// Passes an update of the mirror to the accounts and connections that it concerns.
    fn distribute(&mut self, update: Update, revision: Revision) {
        let shared = &mut self.shared;
        let now = shared.clock.now;
        match update {
            Update::Message(message) => {
                for account in
                    shared.accounts.subscribers.find(&message.content.topic, &shared.work)
                {
                    let charged = shared.accounts.of(&account).charge(&message, now);
                    shared.push_offer(&account, revision, OfferKind::Message(charged.into()));
                }
            }
            Update::Logged(number, message) => {
                // Copy the topic, so that an offer does not keep a deleted message in memory.
                let topic = &message.content.topic;
                let mut copy = None;
                for account in shared.accounts.subscribers.find(topic, &shared.work) {
                    let topic = copy.get_or_insert_with(|| Arc::<str>::from(&**topic)).clone();
                    shared.push_offer(&account, revision, OfferKind::Logged(number, topic));
                }
            }
            Update::Session(session) => {
                if let Some(owner) = self.owners.get(&session) {
                    self.with(owner.current, Connection::check_generation);
                }
                self.remove_orphan(&session);
            }
            _ => {}
        }
    }

    /// Runs the tasks of an account for one turn.
    fn run_turn(&mut self, id: &AccountId) {
        self.shared.work.begin_turn(1);
        while let Some(task) = self.shared.accounts.all.get_mut(id).and_then(|it| it.tasks.pop()) {
            self.shared.work.spend(ITEM_NS);
            match task {
                Task::Dispatch => self.dispatch(id),
                Task::EndWaiting => {
                    let account = self.shared.accounts.of(id);
                    while let Some(connection) = account.waiting.pop() {
                        self.shared.work.spend(LOOKUP_NS);
                        account.tasks.push(&Task::Advance(connection));
                    }
                }
                Task::Advance(connection) => self.advance_connection(connection),
            }
            if self.shared.work.is_turn_over() {
                break;
            }
        }
        if self.shared.accounts.all.get(id).is_some_and(|it| !it.tasks.is_empty()) {
            self.shared.accounts.turns.push(id);
        }
    }

    /// Offers the messages in an account's inbox to its connections.
    fn dispatch(&mut self, id: &AccountId) {
        self.shared.work.begin_turn(INBOX_TURNS);
        self.shared.change_inbox(id, |account, work| {
            while let Some(Offer { kind, .. }) = account.pop_offer() {
                let recipients = match &kind {
                    OfferKind::Message(it) => {
                        account.subscribers.find(&it.message.content.topic, work)
                    }
                    OfferKind::Logged(_, topic) => account.subscribers.find(topic, work),
                };
                work.spend((2 + recipients.len() as u64) * LOOKUP_NS);
                for recipient in recipients {
                    let Some(Entry { connection, .. }) = self.connections.get_mut(&recipient)
                    else {
                        continue;
                    };
                    match &kind {
                        OfferKind::Message(it) => connection.offer(it.clone(), work),
                        OfferKind::Logged(number, _) => connection.offer_logged(*number),
                    }
                    account.tasks.push(&Task::Advance(recipient));
                }
                if work.is_turn_over() {
                    return;
                }
            }
        });
    }

    /// Deletes the online record of a session, if the record belongs to this gateway but its connection no longer
    /// exists. Such a record appears when a CONNECT transaction with an unknown outcome is applied later.
    fn remove_orphan(&mut self, session: &SessionId) {
        let Some(online) = self.shared.mirror.session(session).and_then(|it| it.online.as_ref())
        else {
            return;
        };
        if online.lease != self.shared.lease
            || self.connections.contains_key(&ConnectionId(online.record.connection))
        {
            return;
        }
        let key = session.key(&SessionPart::Online);
        let compares = vec![records::unchanged(key.clone(), online.revision)];
        let txn = Txn { compares, ..Txn::of([records::delete(Range::Key(key))]) };
        self.shared.change(Requester::Orphan(session.clone()), txn);
    }

    fn reply(&mut self, caller: Requester, outcome: Result<Reply, Failure>) {
        match caller {
            Requester::Connection(id) => self.with(id, |it, shared| it.take_reply(outcome, shared)),
            Requester::Retained(account, id) => {
                self.shared.reads.count(account, false);
                self.with(id, |it, shared| it.take_page(outcome, shared));
            }
            Requester::Permissions(ids) => {
                self.is_fetching_permissions = false;
                let Ok(Reply::Permissions(found)) = outcome else {
                    return self.shared.awaiting_permissions.extend(ids);
                };
                for (id, permissions) in ids.into_iter().zip(found.permissions) {
                    if found.revision >= self.shared.readers.access_changed {
                        self.shared.awaiting_permissions.remove(&id);
                    }
                    self.with(id, |it, shared| {
                        it.set_permissions(permissions, found.revision, shared);
                    });
                }
            }
            Requester::Readers(users) => {
                let found =
                    if let Ok(Reply::Permissions(found)) = outcome { Some(found) } else { None };
                self.shared.readers.fetched(&users, found);
            }
            Requester::Orphan(session) if outcome.is_err() => self.remove_orphan(&session),
            Requester::Orphan(_) => {}
            Requester::Router => self.router.routed(&outcome),
            Requester::Offline { session, revision, will_weight } => {
                self.router.settled((session, revision, will_weight), outcome, &mut self.shared);
            }
        }
    }

    fn fetch_permissions(&mut self) {
        if self.is_fetching_permissions {
            return;
        }
        let awaiting = std::iter::from_fn(|| self.shared.awaiting_permissions.pop_first());
        let users = awaiting
            .filter_map(|id| Some((id, self.connections.get(&id)?.connection.who().clone())));
        let (ids, users): (Vec<_>, Vec<_>) = users.take(PRINCIPALS_MAX).unzip();
        if !ids.is_empty() {
            self.is_fetching_permissions = true;
            self.shared.call(Requester::Permissions(ids), Request::Permissions(users));
        }
    }

    fn advance_connection(&mut self, id: ConnectionId) {
        let Some(entry) = self.connections.get_mut(&id) else { return };
        entry.connection.advance(&mut self.shared);
        if entry.connection.is_gone() {
            entry.connection.clean_up(&mut self.shared);
            match entry.connection.is_cleaned_up() {
                true => self.remove(id),
                false => self.wake(id),
            }
        } else if let Some(at) = entry.connection.next_timer()
            && entry.timer.is_none_or(|set| at < set)
        {
            if let Some(set) = entry.timer.replace(at) {
                self.timers.remove(&(set, id));
            }
            self.timers.insert((at, id));
        }
    }

    fn remove(&mut self, id: ConnectionId) {
        let Entry { connection, timer } =
            self.connections.remove(&id).expect("the caller has found it");
        if let Some(at) = timer {
            self.timers.remove(&(at, id));
        }
        let session = connection.session().clone();
        self.shared.leave_account(connection.account(), id);
        self.remove_orphan(&session);
        let Some(owner) = self.owners.get_mut(&session) else { return };
        if owner.next == Some(id) {
            owner.next = None;
        } else if owner.current == id {
            match owner.next.take() {
                Some(next) => {
                    owner.current = next;
                    self.with(next, |it, _| it.begin());
                }
                None => drop(self.owners.remove(&session)),
            }
        }
    }
}

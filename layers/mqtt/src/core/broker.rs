//! One gateway: its connections, its mirror, and its role as the router.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{KeyChange, Range, Txn};
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::rpc::kv::PRINCIPALS_MAX;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::budget::PerKey;
use rmqtt_codec::v5::DisconnectReasonCode;

use super::connection::{Connection, refusal};
use super::counts::{Counts, Gauges};
use super::filter_index::FilterIndex;
use super::io::{
    Caller, Clock, ConnectionId, Effect, Failure, Hello, Input, LogLimits, Reply, Request,
};
use super::mirror::{Mirror, Update};
use super::records::{self, SessionId, SessionPart};
use super::router::Router;
use super::shared::Shared;

/// The maximum memory for messages queued for slow devices, excluding the message log. When the limit is exceeded, the
/// broker frees half of this memory, starting with the longest queues. If a queue holds only QoS 0 messages, they are
/// dropped. Otherwise the device is disconnected.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// A device with fewer queued bytes than this does not count as slow.
const SLOW_BYTES_MIN: usize = 32 << 10;

/// The minimum interval between two searches for slow devices.
const SHED_INTERVAL: Millis = Millis(20);

/// The state of a gateway for the lifetime of one lease and one feed.
#[derive(Debug)]
pub struct Broker {
    shared: Shared,
    router: Router,
    connections: BTreeMap<ConnectionId, Entry>,
    /// For each session on this gateway, its current connection and the connection that waits to replace it.
    owners: BTreeMap<SessionId, SessionOwner>,
    timers: BTreeSet<(Moment, ConnectionId)>,
    /// The connections that may have work to do in this step.
    woken: BTreeSet<ConnectionId>,
    is_fetching_permissions: bool,
    shed_at: Moment,
}

#[derive(Debug)]
struct Entry {
    connection: Box<Connection>,
    /// The time under which the connection is listed in `timers`. This time can be earlier than the connection's actual
    /// next deadline.
    timer: Option<Moment>,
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
        limits: LogLimits,
        counts: Counts,
    ) -> Self {
        let shared = Shared {
            node,
            lease,
            clock: Clock::default(),
            mirror,
            access_changed: Revision(0),
            subscribers: FilterIndex::default(),
            awaiting_feed: BTreeSet::new(),
            awaiting_permissions: BTreeSet::new(),
            reads: 0,
            subscription_budgets: PerKey::default(),
            retained_budgets: PerKey::default(),
            counts,
            effects: Vec::new(),
        };
        Self {
            shared,
            router: Router::new(limits),
            connections: BTreeMap::new(),
            owners: BTreeMap::new(),
            timers: BTreeSet::new(),
            woken: BTreeSet::new(),
            is_fetching_permissions: false,
            shed_at: Moment(0),
        }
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
                self.changes(changes, through, access_changed);
            }
            Input::Reply(caller, outcome) => self.reply(caller, outcome),
            Input::Limits(limits) => self.router.limits = limits,
        }
    }

    /// Processes the accepted inputs and the expired timers, and returns the effects.
    pub fn advance(&mut self, clock: Clock) -> Vec<Effect> {
        self.shared.clock = clock;
        while let Some(&(at, id)) = self.timers.first()
            && at <= clock.now
        {
            self.timers.pop_first();
            self.connections.entry(id).and_modify(|entry| entry.timer = None);
            self.woken.insert(id);
        }
        self.advance_woken();
        if self.shared.mirror.queued_bytes() > QUEUED_BYTES_MAX && clock.now >= self.shed_at {
            self.shed();
            self.advance_woken();
        }
        self.fetch_permissions();
        self.router.advance(&mut self.shared);
        std::mem::take(&mut self.shared.effects)
    }

    /// Returns the time at which to call [`advance`](Self::advance) if no input arrives first.
    #[must_use]
    pub fn next_timer(&self) -> Option<Moment> {
        let of_connections = self.timers.first().map(|(at, _)| *at);
        of_connections.into_iter().chain(self.router.next_timer(&self.shared)).min()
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
        Gauges {
            connections: self.connections.len(),
            queued_bytes: mirror.queued_bytes(),
            is_router: self.router.is_elected(),
            sessions: mirror.sessions().count(),
            unrouted: mirror.unrouted().len(),
            log_messages,
            log_bytes,
            log_bytes_max: self.router.limits.bytes_max,
            cut: head.cut,
            gaps: head.gaps,
        }
    }

    /// Calls `take` on a connection and wakes the connection, if it still exists.
    fn with(&mut self, id: ConnectionId, take: impl FnOnce(&mut Connection, &mut Shared)) {
        if let Some(entry) = self.connections.get_mut(&id) {
            take(&mut entry.connection, &mut self.shared);
            self.woken.insert(id);
        }
    }

    /// Adds a new connection. If the same session already has a connection on this gateway, the old connection is
    /// closed first, so that its last packets and its progress are stored.
    fn connected(&mut self, id: ConnectionId, hello: Hello) {
        let connection = match Connection::new(id, hello, &self.shared) {
            Ok(connection) => Box::new(connection),
            Err(reason) => {
                self.shared.counts.refused += 1;
                return self
                    .shared
                    .effects
                    .extend([Effect::Send(id, refusal(reason)), Effect::Close(id)]);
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

    fn changes(&mut self, changes: Vec<KeyChange>, through: Revision, access_changed: Revision) {
        if access_changed > self.shared.access_changed {
            self.shared.access_changed = access_changed;
            let open =
                self.connections.iter().filter(|(_, entry)| entry.connection.needs_permissions());
            self.shared.awaiting_permissions.extend(open.map(|(id, _)| *id));
        }
        for change in changes {
            let Some(update) = self.shared.mirror.apply(change) else { continue };
            self.router.note(&update, &self.shared.mirror);
            match &update {
                Update::Message(message) | Update::Logged(_, message) => {
                    for id in self.shared.subscribers.find(&message.content.topic) {
                        let connection = &mut self
                            .connections
                            .get_mut(id)
                            .expect("it leaves the index first")
                            .connection;
                        match update {
                            Update::Logged(number, _) => connection.offer_logged(number),
                            _ => connection.offer(message),
                        }
                        self.woken.insert(*id);
                    }
                }
                Update::Session(session) => {
                    if let Some(owner) = self.owners.get(session) {
                        self.with(owner.current, Connection::check_generation);
                    }
                    self.remove_orphan(session);
                }
                Update::Progress(_) | Update::Subscriptions(_) => {}
            }
        }
        self.shared.mirror.reach(through);
        self.woken.extend(std::mem::take(&mut self.shared.awaiting_feed));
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
        self.shared.change(Caller::Orphan(session.clone()), txn);
    }

    fn reply(&mut self, caller: Caller, outcome: Result<Reply, Failure>) {
        match caller {
            Caller::Connection(id) => self.with(id, |it, shared| it.take_reply(outcome, shared)),
            Caller::Retained(id) => {
                self.shared.reads -= 1;
                self.with(id, |it, shared| it.take_page(outcome, shared));
            }
            Caller::Rights(ids) => {
                self.is_fetching_permissions = false;
                let Ok(Reply::Rights(found)) = outcome else {
                    return self.shared.awaiting_permissions.extend(ids);
                };
                for (id, rights) in ids.into_iter().zip(found.rights) {
                    if found.revision >= self.shared.access_changed {
                        self.shared.awaiting_permissions.remove(&id);
                    }
                    self.with(id, |it, shared| it.set_permissions(rights, found.revision, shared));
                }
            }
            Caller::Orphan(session) if outcome.is_err() => self.remove_orphan(&session),
            Caller::Orphan(_) => {}
            Caller::Router => self.router.routed(&outcome),
            Caller::Offline { session, revision, has_will } => {
                self.router.settled((session, revision, has_will), outcome, &mut self.shared);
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
            self.shared.call(Caller::Rights(ids), Request::Rights(users));
        }
    }

    fn advance_woken(&mut self) {
        while let Some(id) = self.woken.pop_first() {
            let Some(entry) = self.connections.get_mut(&id) else { continue };
            entry.connection.advance(&mut self.shared);
            if entry.connection.is_gone() {
                self.remove(id);
            } else if let Some(at) = entry.connection.next_timer()
                && entry.timer.is_none_or(|set| at < set)
            {
                if let Some(set) = entry.timer.replace(at) {
                    self.timers.remove(&(set, id));
                }
                self.timers.insert((at, id));
            }
        }
    }

    fn remove(&mut self, id: ConnectionId) {
        let Entry { connection, timer } =
            self.connections.remove(&id).expect("the caller has found it");
        if let Some(at) = timer {
            self.timers.remove(&(at, id));
        }
        let session = connection.session().clone();
        connection.forget(&mut self.shared);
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

    /// Frees memory by dropping messages or connections of the devices with the longest queues.
    fn shed(&mut self) {
        self.shed_at = self.shared.clock.now + SHED_INTERVAL;
        let sizes = self
            .connections
            .iter()
            .map(|(id, entry)| (Reverse(entry.connection.queued_bytes()), *id));
        let mut slow: Vec<_> =
            sizes.filter(|(Reverse(bytes), _)| *bytes >= SLOW_BYTES_MIN).collect();
        slow.sort_unstable();
        // Count the bytes that the shell will free separately, because the shell drops unwritten output only after this
        // step.
        let mut being_freed = 0;
        for (_, id) in slow {
            if self.shared.mirror.queued_bytes().saturating_sub(being_freed) <= QUEUED_BYTES_MAX / 2
            {
                return;
            }
            self.with(id, |it, shared| being_freed += it.shed(shared));
        }
    }
}

//! Limits across all connections of a process: the number of connections, and the size of their unanswered requests.
//!
//! Each connection holds a slot from its hello until it closes, and is counted against its user. All unauthenticated
//! clients count as one user. If all client slots are in use, a new connection evicts a connection of the user who has
//! the most connections. The connection that has been idle the longest is evicted, or a busy connection if none is
//! idle. No user can therefore lock out other users.
//!
//! Connections from other processes of the cluster have separate slots. The same eviction rule applies among the
//! connections through one relay, once they reach this process's share of that relay.
//!
//! A slot counts the bytes of its connection's unanswered requests, and of a large frame that is being read. When a
//! service holds [`SERVICE_BYTES_MAX`], it reads only from connections that hold less than [`SHARE_BYTES`]. Clients
//! with large requests then wait, while other clients continue. A [limited](Principal::is_limited) user holds at most
//! [`USER_BYTES_MAX`] across all connections.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Instant;

use quorate_protocol::access::{Name, Principal};

use crate::admission::budget::{Budget, Held};
use crate::service::Service;
use crate::sync::{Mutex, MutexGuard};

/// The maximum number of client connections.
pub const CLIENT_CONNECTIONS_MAX: usize = 512;

/// The maximum number of connections from other processes of the cluster. This limit is separate so that clients cannot
/// lock those processes out. Further connections are refused as busy.
pub const PEER_CONNECTIONS_MAX: usize = 256;

/// The maximum total size of the unanswered requests for one service. Beyond that, the service reads only from
/// connections below [`SHARE_BYTES`].
pub const SERVICE_BYTES_MAX: usize = 256 << 20;

/// The maximum total size of the unanswered requests of one limited user.
pub const USER_BYTES_MAX: usize = 64 << 20;

/// The number of bytes that each connection is always allowed to hold. All connections of a limited user share one such
/// allowance. The memory for the requests of one service is bounded by these allowances, plus [`SERVICE_BYTES_MAX`],
/// plus one frame of up to [`READ_CHUNK_BYTES`](crate::wire::connection::READ_CHUNK_BYTES) per connection.
pub const SHARE_BYTES: usize = 128 << 10;

/// The maximum number of bytes that an unauthenticated client's connection may hold. It is enough to ask for the
/// status.
const UNAUTHENTICATED_BYTES_MAX: usize = 8 << 10;

/// The maximum total size of the responses queued for one connection. For a limited user, this applies to all
/// connections together. It also applies to all unauthenticated clients together, and the connection with the most
/// unread responses is then closed. Without this limit, a client could request thousands of large values with small requests, read
/// none of them, and exhaust memory.
pub const QUEUED_ANSWER_BYTES_MAX: usize = 64 << 20;

/// The relay through which a connection arrives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ViaRelay {
    pub(crate) address: SocketAddr,
    /// The number of connections that the relay allots to this process. This process stays below that number, because
    /// the relay cannot choose which connection to close. Half of the number is for established connections, a quarter
    /// for handshakes, and a quarter for the relay's dials.
    pub(crate) share: usize,
}

impl ViaRelay {
    fn connections_max(self) -> usize {
        self.share / 2
    }

    pub(crate) fn handshakes_max(self) -> usize {
        self.share / 4
    }
}

/// A limit on one class of connections: those from clients, or those from other processes of the cluster.
#[derive(Debug)]
pub(crate) struct ConnectionLimit {
    connections_max: usize,
    /// Whether a new connection is allowed to evict an existing connection.
    evicts: bool,
    connections: Mutex<Connections>,
}

/// The owner against whom a connection is counted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ConnectionOwner {
    Unauthenticated,
    /// An unauthenticated client on a port without TLS.
    Unknown,
    Machine,
    Observer,
    Root,
    Limited(Name),
}

impl ConnectionOwner {
    fn of(who: &Principal) -> Self {
        match who {
            Principal::Unauthenticated => Self::Unauthenticated,
            Principal::Unknown => Self::Unknown,
            Principal::Machine => Self::Machine,
            Principal::Observer => Self::Observer,
            Principal::User(user) if who.is_limited() => Self::Limited(user.name.clone()),
            Principal::User(_) => Self::Root,
        }
    }
}

/// The resources used by the connections of one owner.
#[derive(Debug)]
struct OwnerUsage {
    connections: usize,
    held_bytes: usize,
    /// Whether a connection of this owner might be waiting for capacity. The flag avoids searching for waiting
    /// connections after every response.
    waits: bool,
    answers: Arc<Budget>,
}

#[derive(Debug, Default)]
struct Connections {
    next: u64,
    open: BTreeMap<u64, Usage>,
    /// Contains exactly the owners of the open connections.
    accounts: BTreeMap<ConnectionOwner, OwnerUsage>,
    /// Bytes held for each service.
    held_bytes: BTreeMap<Service, usize>,
    /// Whether any connection may be waiting for capacity in its service.
    waits: bool,
}

#[derive(Debug)]
struct Usage {
    service: Service,
    owner: ConnectionOwner,
    /// The machine that relays the connection, if any.
    relay: Option<IpAddr>,
    /// Unanswered calls.
    calls: usize,
    held_bytes: usize,
    /// The time when the last call was answered or, before the first call, when the connection was accepted.
    idle_since: Instant,
    /// Woken when the connection is evicted, and when the capacity that it waits for may be available.
    waker: Option<Waker>,
    waits_for: Option<LimitScope>,
    /// The unread responses of an unauthenticated client.
    unread: Option<Arc<Budget>>,
}

/// The limit that a waiting connection has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LimitScope {
    /// The connection's own limit. Sending its responses wakes the connection.
    Connection,
    Account,
    Service,
}

impl ConnectionLimit {
    pub(crate) fn new(connections_max: usize, evicts: bool) -> Arc<Self> {
        Arc::new(Self { connections_max, evicts, connections: Mutex::default() })
    }

    /// Takes a slot for a connection to `service`. Returns `None` if all slots are in use and no connection can be
    /// evicted.
    pub(crate) fn take(
        self: &Arc<Self>,
        service: Service,
        who: &Principal,
    ) -> Option<ConnectionSlot> {
        self.take_via(service, who, None)
    }

    /// Like [`take`](Self::take), but for a connection that may be relayed.
    pub(crate) fn take_via(
        self: &Arc<Self>,
        service: Service,
        who: &Principal,
        relay: Option<ViaRelay>,
    ) -> Option<ConnectionSlot> {
        let mut connections = self.connections();
        let owner = ConnectionOwner::of(who);
        if let Some(relay) = relay {
            let is_of_relay = |usage: &Usage| usage.relay == Some(relay.address.ip());
            // Our share of a relay shrinks when the cluster grows, so several connections may have to be evicted.
            let of_relay = connections.open.values().filter(|usage| is_of_relay(usage)).count();
            for _ in relay.connections_max()..=of_relay {
                let evicted = connections.to_evict_for(&owner, is_of_relay)?;
                connections.remove(evicted);
            }
        }
        if connections.open.len() >= self.connections_max {
            let evicted = connections.to_evict_for(&owner, |_| true).filter(|_| self.evicts)?;
            connections.remove(evicted);
        }
        connections.next += 1;
        let id = connections.next;
        let idle_since = Instant::now();
        let usage = Usage {
            service,
            owner,
            relay: relay.map(|relay| relay.address.ip()),
            calls: 0,
            held_bytes: 0,
            idle_since,
            waker: None,
            waits_for: None,
            unread: None,
        };
        connections.insert(id, usage);
        Some(ConnectionSlot { limit: Arc::clone(self), id })
    }

    /// Evicts the unauthenticated clients with the most unread responses, until another response of `bytes` fits.
    fn make_room_for_unauthenticated(&self, bytes: usize) {
        let mut connections = self.connections();
        let unread = |(id, usage): (&u64, &Usage)| Some((usage.unread.as_ref()?.held(), *id));
        let mut holders: Vec<_> = connections.open.iter().filter_map(unread).collect();
        let mut total = bytes + holders.iter().map(|(held, _)| held).sum::<usize>();
        while total > QUEUED_ANSWER_BYTES_MAX {
            // Among equal holders, evict the oldest.
            let largest = holders.iter_mut().max_by_key(|(held, id)| (*held, Reverse(*id)));
            let Some((held, id)) = largest.filter(|(held, _)| *held > 0) else { return };
            total -= std::mem::take(held);
            connections.remove(*id);
        }
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        // No code panics while holding this lock, so the state is never left half updated.
        self.connections.lock()
    }
}

impl Connections {
    /// Chooses the connection to evict for a new connection of this owner. Only connections that pass the filter are
    /// considered.
    fn to_evict_for(
        &self,
        owner: &ConnectionOwner,
        filter: impl Fn(&Usage) -> bool,
    ) -> Option<u64> {
        let open = self.open.iter().filter(|(_, usage)| filter(usage));
        let mut counts = BTreeMap::<&ConnectionOwner, usize>::new();
        for (_, usage) in open.clone() {
            *counts.entry(&usage.owner).or_default() += 1;
        }
        let count = |owner: &ConnectionOwner| counts.get(owner).copied().unwrap_or_default();
        let own = count(owner);
        let may_go = |usage: &Usage| {
            let theirs = count(&usage.owner);
            let is_idle = usage.calls == 0;
            let has_too_many = if is_idle { theirs >= own } else { theirs > own + 1 };
            usage.owner == ConnectionOwner::Unauthenticated || has_too_many
        };
        let rank =
            |usage: &Usage| (count(&usage.owner), usage.calls == 0, Reverse(usage.idle_since));
        let candidates = open.filter(|(_, usage)| may_go(usage));
        candidates.max_by_key(|(_, usage)| rank(usage)).map(|(id, _)| *id)
    }

    fn insert(&mut self, id: u64, usage: Usage) {
        let account = self.accounts.entry(usage.owner.clone()).or_insert_with(|| OwnerUsage {
            connections: 0,
            held_bytes: 0,
            waits: false,
            answers: Arc::new(Budget::new(QUEUED_ANSWER_BYTES_MAX)),
        });
        account.connections += 1;
        self.open.insert(id, usage);
    }

    /// Removes a connection, releases its bytes, and wakes its task.
    fn remove(&mut self, id: u64) -> Option<Usage> {
        self.change(id, |usage| usage.held_bytes = 0);
        let mut removed = self.open.remove(&id)?;
        removed.wake();
        let account = self.accounts.get_mut(&removed.owner)?;
        account.connections -= 1;
        if account.connections == 0 {
            self.accounts.remove(&removed.owner);
        }
        Some(removed)
    }

    /// Returns the limit, if any, that would be exceeded if the connection held `more` additional bytes.
    fn lacks(&self, usage: &Usage, more: usize) -> Option<LimitScope> {
        let own = match &usage.owner {
            ConnectionOwner::Unauthenticated => {
                return (usage.held_bytes + more > UNAUTHENTICATED_BYTES_MAX)
                    .then_some(LimitScope::Connection);
            }
            ConnectionOwner::Limited(_) => self.accounts[&usage.owner].held_bytes + more,
            _ => usage.held_bytes + more,
        };
        if matches!(usage.owner, ConnectionOwner::Limited(_)) && own > USER_BYTES_MAX {
            return Some(LimitScope::Account);
        }
        let of_service = self.held_bytes.get(&usage.service).copied().unwrap_or_default();
        (own > SHARE_BYTES && of_service + more > SERVICE_BYTES_MAX).then_some(LimitScope::Service)
    }

    /// Updates a connection's usage, and wakes the connections for which capacity may now be available.
    fn change(&mut self, id: u64, change: impl FnOnce(&mut Usage)) {
        let Some(usage) = self.open.get_mut(&id) else { return };
        let before = usage.held_bytes;
        change(usage);
        let after = usage.held_bytes;
        let owner = usage.owner.clone();
        let Some(account) = self.accounts.get_mut(&owner) else { return };
        let of_service = self.held_bytes.entry(usage.service).or_default();
        *of_service = *of_service + after - before;
        account.held_bytes = account.held_bytes + after - before;
        if after >= before {
            return;
        }
        let in_account = account.held_bytes < USER_BYTES_MAX && std::mem::take(&mut account.waits);
        let in_service = *of_service < SERVICE_BYTES_MAX && std::mem::take(&mut self.waits);
        if !in_account && !in_service {
            return;
        }
        for usage in self.open.values_mut() {
            match usage.waits_for {
                Some(LimitScope::Service) if in_service => usage.wake(),
                Some(LimitScope::Account | LimitScope::Service)
                    if in_account && usage.owner == owner =>
                {
                    usage.wake();
                }
                _ => {}
            }
        }
    }
}

/// Limits the total size of a connection's unread responses.
#[derive(Debug)]
pub(crate) struct AnswerBudget {
    pub(crate) own: Arc<Budget>,
    /// The limit that an unauthenticated client shares with all others.
    unauthenticated: Option<Arc<ConnectionLimit>>,
}

impl AnswerBudget {
    pub(crate) fn new(own: Arc<Budget>) -> Self {
        Self { own, unauthenticated: None }
    }

    pub(crate) fn try_hold(&self, bytes: usize) -> Option<Held> {
        if let Some(limit) = &self.unauthenticated {
            limit.make_room_for_unauthenticated(bytes);
        }
        self.own.try_hold(bytes)
    }
}

/// The slot of one connection. The slot is freed when this value is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionSlot {
    limit: Arc<ConnectionLimit>,
    id: u64,
}

impl ConnectionSlot {
    /// Returns whether the connection was evicted. If not, the task is woken if the connection is evicted later.
    pub(crate) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        let mut connections = self.limit.connections();
        let Some(usage) = connections.open.get_mut(&self.id) else { return true };
        usage.wake_by(cx);
        false
    }

    /// Marks a gateway's connection as active, and counts it against this user from now on. This limit does not track
    /// the request bytes of gateway connections.
    pub(crate) fn used_by(&self, who: &Principal) {
        let mut connections = self.limit.connections();
        let owner = ConnectionOwner::of(who);
        let Some(usage) = connections.open.get_mut(&self.id) else { return };
        usage.idle_since = Instant::now();
        if usage.owner != owner
            && let Some(usage) = connections.remove(self.id)
        {
            connections.insert(self.id, Usage { owner, ..usage });
        }
    }

    /// Returns the budget for this connection's unread responses.
    pub(crate) fn answer_budget(&self) -> AnswerBudget {
        let connections = &mut *self.limit.connections();
        let mut answers = AnswerBudget::new(Arc::new(Budget::new(QUEUED_ANSWER_BYTES_MAX)));
        let Some(usage) = connections.open.get_mut(&self.id) else { return answers };
        match &usage.owner {
            ConnectionOwner::Limited(_) => {
                answers.own = Arc::clone(&connections.accounts[&usage.owner].answers);
            }
            ConnectionOwner::Unauthenticated => {
                usage.unread = Some(Arc::clone(&answers.own));
                answers.unauthenticated = Some(Arc::clone(&self.limit));
            }
            _ => {}
        }
        answers
    }

    /// Returns whether the connection is allowed to hold `more_bytes` additional bytes. If not, the task is woken when
    /// capacity might have become available.
    pub(crate) fn may_hold(&self, more_bytes: usize, cx: &Context<'_>) -> bool {
        let connections = &mut *self.limit.connections();
        let Some(usage) = connections.open.get(&self.id) else { return true };
        let Some(room) = connections.lacks(usage, more_bytes) else { return true };
        let Some(usage) = connections.open.get_mut(&self.id) else { return true };
        usage.waits_for = Some(room);
        usage.wake_by(cx);
        connections.waits |= room == LimitScope::Service;
        connections.accounts.entry(usage.owner.clone()).and_modify(|account| account.waits = true);
        false
    }

    /// Reserves bytes for a frame that is being read.
    pub(crate) fn hold(&self, bytes: usize) {
        self.limit.connections().change(self.id, |usage| usage.held_bytes += bytes);
    }

    /// Frees bytes that [`hold`](Self::hold) reserved.
    pub(crate) fn release(&self, bytes: usize) {
        self.limit.connections().change(self.id, |usage| usage.held_bytes -= bytes);
    }

    /// Counts a new request. Returns `true` if the connection may still hold at least one more byte. Otherwise call
    /// [`may_hold`](Self::may_hold) before reading further.
    pub(crate) fn begin_call(&self, bytes: usize) -> bool {
        let mut connections = self.limit.connections();
        connections.change(self.id, |usage| {
            usage.calls += 1;
            usage.held_bytes += bytes;
        });
        connections.open.get(&self.id).is_none_or(|usage| connections.lacks(usage, 1).is_none())
    }

    /// Counts answered requests.
    pub(crate) fn end_calls(&self, calls: usize, bytes: usize, now: Instant) {
        self.limit.connections().change(self.id, |usage| {
            usage.calls -= calls;
            usage.held_bytes -= bytes;
            usage.idle_since = now;
        });
    }
}

impl Usage {
    fn wake_by(&mut self, cx: &Context<'_>) {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }

    fn wake(&mut self) {
        self.waits_for = None;
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.limit.connections().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::task::noop_waker_ref;

    use super::*;

    fn context() -> Context<'static> {
        Context::from_waker(noop_waker_ref())
    }

    #[test]
    fn the_connection_idle_longest_is_evicted_and_never_a_busy_one() {
        let limit = ConnectionLimit::new(3, true);
        let take = || limit.take(Service::Kv, &Principal::Unknown);
        let busy = take().unwrap();
        let idle = take().unwrap();
        let woken = take().unwrap();
        busy.begin_call(1);
        woken.begin_call(1);
        woken.end_calls(1, 1, Instant::now());
        let newcomer = take().unwrap();
        let evicted = [&busy, &idle, &woken].map(|slot| slot.is_evicted(&context()));
        assert_eq!(evicted, [false, true, false]);
        // Using or dropping an evicted slot does not affect the counts.
        idle.begin_call(7);
        drop(idle);
        woken.begin_call(1);
        newcomer.begin_call(1);
        assert!(take().is_none(), "each waits for an answer");
        drop(woken);
        assert!(take().is_some());
    }

    fn user(name: &str) -> Principal {
        let proof = quorate_protocol::access::Proof::Password(Default::default());
        Principal::user(name.parse().unwrap(), proof)
    }

    #[test]
    fn the_user_with_most_connections_loses_one_even_if_it_is_busy() {
        let limit = ConnectionLimit::new(4, true);
        let busy = |who: &Principal| {
            let slot = limit.take(Service::Kv, who)?;
            slot.begin_call(1);
            Some(slot)
        };
        let idle_root = limit.take(Service::Kv, &user("root")).unwrap();
        let greedy: Vec<_> = (0..9).filter_map(|_| busy(&user("ann"))).collect();
        assert_eq!(greedy.len(), 3, "she takes nobody's slot");
        let bob = busy(&user("bob")).unwrap();
        assert!(greedy[0].is_evicted(&context()) && busy(&user("ann")).is_none());
        assert!(!idle_root.is_evicted(&context()) && !bob.is_evicted(&context()));
    }

    #[test]
    fn a_user_holds_only_so_much_in_all_connections() {
        let limit = ConnectionLimit::new(9, true);
        let take = |who: Principal| limit.take(Service::Kv, &who).unwrap();
        let first = take(user("ann"));
        let second = take(user("ann"));
        let bob = take(user("bob"));
        assert!(!first.begin_call(USER_BYTES_MAX));
        assert!(!second.may_hold(1, &context()) && bob.may_hold(USER_BYTES_MAX, &context()));
        drop(first);
        assert!(second.may_hold(USER_BYTES_MAX, &context()));
        assert!(!take(Principal::Unauthenticated).may_hold(SHARE_BYTES, &context()));
    }

    #[test]
    fn the_unauthenticated_client_with_the_most_unread_responses_is_evicted() {
        let limit = ConnectionLimit::new(9, true);
        let slots = [(); 3].map(|()| limit.take(Service::Kv, &Principal::Unauthenticated).unwrap());
        let quarter = QUEUED_ANSWER_BYTES_MAX / 4;
        let sizes = slots.iter().zip([quarter, 3 * quarter, 1]);
        let _held =
            Vec::from_iter(sizes.map(|(it, size)| it.answer_budget().try_hold(size).unwrap()));
        assert_eq!(slots.each_ref().map(|it| it.is_evicted(&context())), [false, true, false]);
    }

    #[test]
    fn peers_are_never_evicted() {
        let limit = ConnectionLimit::new(1, false);
        let peer = limit.take(Service::Heartbeat, &Principal::Unknown).unwrap();
        assert!(limit.take(Service::Heartbeat, &Principal::Unknown).is_none());
        assert!(!peer.is_evicted(&context()));
    }

    #[test]
    fn large_clients_wait_and_small_ones_go_on() {
        let limit = ConnectionLimit::new(9, true);
        let [greedy, modest] =
            [(); 2].map(|()| limit.take(Service::Kv, &Principal::Unknown).unwrap());
        let other = limit.take(Service::Registry, &Principal::Unknown).unwrap();
        let cx = context();
        greedy.begin_call(SERVICE_BYTES_MAX);
        assert!(!greedy.may_hold(1, &cx));
        assert!(modest.may_hold(SHARE_BYTES, &cx) && !modest.may_hold(SHARE_BYTES + 1, &cx));
        assert!(other.may_hold(SHARE_BYTES + 1, &cx), "another service has bytes of its own");
        greedy.end_calls(1, SERVICE_BYTES_MAX, Instant::now());
        assert!(modest.may_hold(SHARE_BYTES + 1, &cx));
        // A dropped slot frees its bytes.
        greedy.hold(SERVICE_BYTES_MAX);
        drop(greedy);
        assert!(modest.may_hold(SERVICE_BYTES_MAX, &cx));
    }
}

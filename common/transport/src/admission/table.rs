//! The connections of one port, and the choice of the one to close when the port is full.
//!
//! A connection is a *handshake* until its client has logged in, and counts against its source address. When there are
//! too many, a new one evicts the oldest handshake of the source that has the most. A flood from one address therefore
//! harms only that address.
//!
//! There is one exception. If more slow clients arrive than the port can hold, and each evicted the oldest, no
//! handshake would last long enough to finish. A handshake within the port's [grace](PortLimits::grace) is therefore
//! evicted only if that makes the shares more even. Otherwise the new connection is closed.
//!
//! After its login, a connection counts against its user. If there are too many, another login evicts one: the user with the most
//! connections then loses the oldest idle one. A busy one is evicted only if that makes the shares more even.
//!
//! A port is also full if its handshakes, or its connections, have [grown](Slot::grow_by) too much. The owner with the most
//! growth then loses its largest, and an idle one first.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Instant;

use futures::task::AtomicWaker;
use quorate_protocol::access::Principal;

use super::audit::{self, Origin};
use super::budget::Budget;
use super::limits::PortLimits;
use super::owner::{Owner, SourceAddress};
use crate::sync::Mutex;

/// Growth is counted in whole steps, because each step visits all slots.
const GROWTH_STEP_BYTES: usize = 16 << 10;

/// The slots of one port. A new handshake takes logarithmic time, also when the port is full.
#[derive(Debug)]
pub struct Table(Mutex<State>);

#[derive(Debug)]
struct State {
    limits: PortLimits,
    last: SlotId,
    handshakes: SlotsByOwner,
    connections: SlotsByOwner,
}

/// Identifies a slot. Older slots have lower ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotId(u64);

#[derive(Debug)]
struct Occupant {
    origin: Origin,
    accepted: Instant,
    /// The number of requests in flight.
    requests: AtomicUsize,
    /// The responses that the client has not read, if the port counts them for each connection.
    unread: OnceLock<Arc<Budget>>,
    growth_bytes: AtomicUsize,
    is_evicted: AtomicBool,
    task: AtomicWaker,
}

impl Occupant {
    fn evict(&self) {
        self.is_evicted.store(true, Ordering::Release);
        self.task.wake();
    }

    fn growth_bytes(&self) -> usize {
        self.growth_bytes.load(Ordering::Relaxed) / GROWTH_STEP_BYTES * GROWTH_STEP_BYTES
    }

    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }
}

/// The error for a client that finds no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there are too many connections")]
pub struct Full;

/// The result of [`Slot::log_in`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginCount {
    First,
    Later,
}

impl Table {
    #[must_use]
    pub fn new(limits: PortLimits) -> Self {
        let handshakes = SlotsByOwner::default();
        let connections = SlotsByOwner::default();
        Self(Mutex::new(State { limits, last: SlotId(0), handshakes, connections }))
    }

    /// Changes the limits. If they are lower, the next clients evict the surplus.
    pub(crate) fn set_limits(&self, limits: PortLimits) {
        self.0.lock().limits = limits;
    }

    /// Returns the number of connections whose client has logged in, and the limit on that number.
    pub(crate) fn connections(&self) -> (usize, usize) {
        let state = self.0.lock();
        (state.connections.len(), state.limits.connections)
    }

    /// Takes a slot for a new connection.
    ///
    /// # Errors
    /// Fails if the connection must be closed instead.
    pub fn take(self: &Arc<Self>, origin: Origin, now: Instant) -> Result<Slot, Full> {
        let occupant = Arc::new(Occupant {
            origin,
            accepted: now,
            requests: AtomicUsize::new(0),
            unread: OnceLock::new(),
            growth_bytes: AtomicUsize::new(0),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let mut slot = Slot { occupant, places: Vec::with_capacity(1) };
        slot.join(self).map(|()| slot)
    }
}

impl State {
    fn add_handshake(&mut self, new: &Arc<Occupant>) -> Result<SlotId, Full> {
        let owner = Owner::Source(SourceAddress::of(new.origin.ip()));
        // Handshakes may use the sockets that connections do not need.
        let spare = self.limits.sockets.saturating_sub(self.connections.len());
        while self.handshakes.len() >= self.limits.handshakes.min(spare) {
            let (most, id) = self.handshakes.largest().next().ok_or(Full)?;
            let oldest = self.handshakes.occupant(id);
            let is_young = new.accepted < oldest.accepted + self.limits.grace;
            let evens_shares = self.handshakes.count(&owner) + 1 < most;
            let is_refused = is_young && !evens_shares;
            let loser = if is_refused { &new.origin } else { &oldest.origin };
            let why = "rejected a connection: too many handshakes are in progress";
            audit::refusal(loser, &Principal::Unauthenticated, why);
            if is_refused {
                return Err(Full);
            }
            self.handshakes.evict(id);
        }
        self.last.0 += 1;
        self.handshakes.insert(owner, self.last, Arc::clone(new));
        Ok(self.last)
    }

    fn log_in(
        &mut self,
        id: SlotId,
        owner: Owner,
        source: SourceAddress,
    ) -> Result<LoginCount, Full> {
        if let Some((known, _)) = self.connections.slots.get(&id) {
            // A connection that carries several users at once belongs to a proxy. None of them must lose it for the others.
            // One that carries them in turn, as in a pool for HTTP/1, belongs to its current user.
            let proxy = Owner::Source(source);
            if *known != owner
                && *known != proxy
                && let Some(occupant) = self.connections.remove(id)
            {
                let is_shared = occupant.requests.load(Ordering::Relaxed) > 1;
                self.connections.insert(if is_shared { proxy } else { owner }, id, occupant);
            }
            return Ok(LoginCount::Later);
        }
        if !self.handshakes.slots.contains_key(&id) {
            return Err(Full);
        }
        while self.connections.len() >= self.limits.connections {
            let loser = self.connections.loser_to(&owner).ok_or(Full)?;
            self.connections.evict(loser);
        }
        let occupant = self.handshakes.remove(id).expect("just checked");
        let has_grown = occupant.growth_bytes() > 0;
        self.connections.insert(owner, id, occupant);
        if has_grown {
            self.limit_growth();
        }
        Ok(LoginCount::First)
    }

    fn limit_growth(&mut self) {
        self.handshakes.limit_growth(self.limits.handshake_growth_bytes);
        self.connections.limit_growth(self.limits.connection_growth_bytes);
    }
}

/// The slot of one connection. The slot is freed when this value is dropped.
#[derive(Debug)]
pub struct Slot {
    occupant: Arc<Occupant>,
    places: Vec<(Arc<Table>, SlotId)>,
}

impl Slot {
    /// Counts a handshake in a further table. Each of its tables can evict it.
    pub(crate) fn join(&mut self, table: &Arc<Table>) -> Result<(), Full> {
        let id = table.0.lock().add_handshake(&self.occupant)?;
        self.places.push((Arc::clone(table), id));
        Ok(())
    }

    /// Counts the connection against `who` from now on, so that no unauthenticated client can evict it.
    ///
    /// # Errors
    /// Fails if the port is full, and the owner has no idle connection to give up.
    pub fn log_in(&self, who: &Principal) -> Result<LoginCount, Full> {
        let source = SourceAddress::of(self.occupant.origin.ip());
        let mut count = LoginCount::Later;
        for (table, id) in &self.places {
            count = table.0.lock().log_in(*id, Owner::of(who, source), source)?;
        }
        Ok(count)
    }

    /// Lets the handshakes of this connection's source evict it while it holds `unread`. Returns those handshakes.
    pub(crate) fn compete(&self, unread: &Arc<Budget>) -> Rivals {
        self.occupant.unread.get_or_init(|| Arc::clone(unread));
        let source = Owner::Source(SourceAddress::of(self.occupant.origin.ip()));
        Rivals { table: Arc::clone(&self.places[0].0), source }
    }

    /// Counts requests that have begun. The connection is busy until they have ended.
    pub fn begin_requests(&self, count: usize) {
        self.occupant.requests.fetch_add(count, Ordering::Relaxed);
    }

    pub fn end_requests(&self, count: usize) {
        self.occupant.requests.fetch_sub(count, Ordering::Relaxed);
    }

    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.occupant.is_idle()
    }

    /// Returns the number of requests in flight.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.occupant.requests.load(Ordering::Relaxed)
    }

    /// Adds to the memory beyond its typical size that the connection keeps until it closes. This may evict it, or others.
    pub fn grow_by(&self, bytes: usize) {
        let before = self.occupant.growth_bytes.fetch_add(bytes, Ordering::Relaxed);
        if before % GROWTH_STEP_BYTES + bytes >= GROWTH_STEP_BYTES {
            self.places.iter().for_each(|(table, _)| table.0.lock().limit_growth());
        }
    }

    /// Makes the connection close.
    pub fn evict(&self) {
        self.occupant.evict();
    }

    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.occupant.is_evicted.load(Ordering::Acquire)
    }

    /// Returns `Ready` if the connection must close. Only one task at a time may wait for that.
    pub(crate) fn poll_evicted(&self, cx: &Context<'_>) -> Poll<()> {
        self.occupant.task.register(cx.waker());
        if self.is_evicted() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Completes when the connection must close. The future does not keep the slot.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + Send + use<> {
        let watcher = Self { occupant: Arc::clone(&self.occupant), places: Vec::new() };
        poll_fn(move |cx| watcher.poll_evicted(cx))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        for (table, id) in &self.places {
            let mut state = table.0.lock();
            state.handshakes.remove(*id);
            state.connections.remove(*id);
        }
    }
}

/// The unauthenticated clients of one port at one source address. They share an account, but may be strangers.
#[derive(Debug)]
pub(crate) struct Rivals {
    table: Arc<Table>,
    source: Owner,
}

impl Rivals {
    /// Evicts the connection that holds the most unread output.
    pub(crate) fn evict_slowest_reader(&self) {
        let handshakes = &mut self.table.0.lock().handshakes;
        let unread = |id: &SlotId| Some((handshakes.occupant(*id).unread.get()?.held(), *id));
        let ids = handshakes.of_owner.get(&self.source).into_iter().flatten();
        if let Some((1.., id)) = ids.filter_map(unread).max() {
            handshakes.evict(id);
        }
    }
}

/// Slots, grouped by their owner.
#[derive(Debug, Default)]
struct SlotsByOwner {
    slots: BTreeMap<SlotId, (Owner, Arc<Occupant>)>,
    /// Contains no empty sets.
    of_owner: BTreeMap<Owner, BTreeSet<SlotId>>,
    /// For each owner, the number of its slots and its oldest slot.
    ranking: BTreeSet<(usize, Reverse<SlotId>)>,
}

impl SlotsByOwner {
    fn len(&self) -> usize {
        self.slots.len()
    }

    fn count(&self, owner: &Owner) -> usize {
        self.of_owner.get(owner).map_or(0, BTreeSet::len)
    }

    fn occupant(&self, id: SlotId) -> &Occupant {
        &self.slots[&id].1
    }

    /// Returns the size of each share and its oldest slot, starting with the largest share.
    fn largest(&self) -> impl Iterator<Item = (usize, SlotId)> {
        self.ranking.iter().rev().map(|(count, Reverse(id))| (*count, *id))
    }

    /// Chooses the connection that makes room for a new one of this owner.
    fn loser_to(&self, newcomer: &Owner) -> Option<SlotId> {
        let own = self.count(newcomer);
        self.largest().take_while(|(count, _)| *count >= own).find_map(|(count, oldest)| {
            let mut ids = self.of_owner[&self.slots[&oldest].0].iter().copied();
            ids.find(|id| self.occupant(*id).is_idle()).or((own + 1 < count).then_some(oldest))
        })
    }

    fn limit_growth(&mut self, bytes_max: usize) {
        while self.slots.values().map(|(_, it)| it.growth_bytes()).sum::<usize>() > bytes_max {
            let growth = |id: &SlotId| self.occupant(*id).growth_bytes();
            let share =
                self.of_owner.values().max_by_key(|ids| ids.iter().map(growth).sum::<usize>());
            let grown = share.into_iter().flatten().copied().filter(|id| growth(id) > 0);
            let id = grown.max_by_key(|id| (self.occupant(*id).is_idle(), growth(id)));
            let id = id.expect("the sum is not zero");
            let why = "closed a connection: the connections of its port hold too much memory";
            audit::refusal(&self.occupant(id).origin, &Principal::Unauthenticated, why);
            self.evict(id);
        }
    }

    fn insert(&mut self, owner: Owner, id: SlotId, occupant: Arc<Occupant>) {
        self.change(owner.clone(), |ids| assert!(ids.insert(id)));
        self.slots.insert(id, (owner, occupant));
    }

    fn evict(&mut self, id: SlotId) {
        self.remove(id).expect("the slot was just chosen").evict();
    }

    fn remove(&mut self, id: SlotId) -> Option<Arc<Occupant>> {
        let (owner, occupant) = self.slots.remove(&id)?;
        self.change(owner, |ids| assert!(ids.remove(&id)));
        Some(occupant)
    }

    /// Changes an owner's slots, and updates the ranking.
    fn change(&mut self, owner: Owner, change: impl FnOnce(&mut BTreeSet<SlotId>)) {
        let rank = |ids: &BTreeSet<SlotId>| Some((ids.len(), Reverse(*ids.first()?)));
        let mut ids = self.of_owner.remove(&owner).unwrap_or_default();
        if let Some(before) = rank(&ids) {
            self.ranking.remove(&before);
        }
        change(&mut ids);
        if let Some(after) = rank(&ids) {
            self.ranking.insert(after);
            self.of_owner.insert(owner, ids);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use quorate_protocol::access::Proof;

    use super::*;

    const GRACE: Duration = Duration::from_secs(5);

    fn at(ip: &str) -> Origin {
        Origin::at(SocketAddr::new(ip.parse().unwrap(), 1))
    }

    fn user(name: &str) -> Principal {
        Principal::user(name.parse().unwrap(), Proof::Password(Default::default()))
    }

    fn table(sockets: usize) -> Arc<Table> {
        Arc::new(Table::new(PortLimits { grace: GRACE, ..PortLimits::new(99, 99) }.within(sockets)))
    }

    fn connect(table: &Arc<Table>, name: &str) -> Result<Slot, Full> {
        let slot = table.take(at("10.0.0.1"), Instant::now() + 9 * GRACE)?;
        slot.log_in(&user(name)).map(|_| slot)
    }

    /// Returns the positions of the evicted connections.
    fn evicted(taken: &[Slot]) -> Vec<usize> {
        (0..taken.len()).filter(|it| taken[*it].is_evicted()).collect()
    }

    #[test]
    fn the_source_with_the_most_handshakes_loses_its_oldest() {
        let table = table(4);
        let now = Instant::now();
        let take = |ip| table.take(at(ip), now).unwrap();
        let taken = ["10.0.0.1", "1::1", "1::2", "1::3", "10.0.0.2"].map(take);
        assert_eq!(evicted(&taken), [1]);
        let _later = table.take(at("1::4"), now + GRACE).unwrap();
        assert_eq!(evicted(&taken), [1, 2]);
    }

    #[test]
    fn the_owner_with_the_most_growth_loses_its_largest_connection() {
        let bytes = 10 * GROWTH_STEP_BYTES;
        let limits = PortLimits {
            handshake_growth_bytes: bytes,
            connection_growth_bytes: bytes,
            ..PortLimits::new(9, 9)
        };
        let table = Arc::new(Table::new(limits));
        let taken = ["bob", "eve", "eve", "eve"].map(|name| connect(&table, name).unwrap());
        for (slot, steps) in taken.iter().zip([4, 2, 3, 1]) {
            slot.grow_by(steps * GROWTH_STEP_BYTES);
        }
        let strangers = [2, 9].map(|steps| {
            let slot = table.take(at("10.0.0.1"), Instant::now()).unwrap();
            slot.grow_by(steps * GROWTH_STEP_BYTES);
            slot
        });
        assert_eq!((evicted(&taken), evicted(&strangers)), (vec![], vec![1]));
        strangers[0].log_in(&user("carol")).unwrap();
        assert_eq!(evicted(&taken), [2]);
        taken[1].begin_requests(1);
        taken[1].grow_by(2 * GROWTH_STEP_BYTES);
        assert_eq!(evicted(&taken), [2, 3]);
    }

    #[test]
    fn a_crowd_that_does_not_fit_lets_its_first_handshakes_finish() {
        for ips in [["10.0.0.1"; 3], ["10.0.0.1", "10.0.0.2", "10.0.0.3"]] {
            let table = table(2);
            let now = Instant::now();
            let taken = [ips[0], ips[1]].map(|ip| table.take(at(ip), now).unwrap());
            assert!(table.take(at(ips[2]), now + GRACE / 2).is_err());
            assert_eq!(evicted(&taken), [0; 0]);
            assert!(table.take(at(ips[2]), now + GRACE).is_ok());
            assert_eq!(evicted(&taken), [0]);
        }
    }

    #[test]
    fn only_a_login_evicts_a_connection_and_the_user_with_the_most_loses_it() {
        let table = table(4);
        let now = Instant::now();
        let taken = ["ann", "bob", "bob"].map(|name| connect(&table, name).unwrap());
        let flood = [0, 1, 2].map(|step| table.take(at("10.0.0.1"), now + step * GRACE).unwrap());
        assert_eq!(evicted(&taken), [0; 0]);
        let last = connect(&table, "carol");
        assert_eq!(evicted(&taken), [1]);

        drop((taken, flood, last));
        let state = table.0.lock();
        assert!(state.connections.of_owner.is_empty() && state.connections.ranking.is_empty());
        assert!(state.handshakes.of_owner.is_empty() && state.handshakes.ranking.is_empty());
    }

    #[test]
    fn a_busy_connection_is_evicted_only_for_a_user_who_has_fewer() {
        let table = Arc::new(Table::new(PortLimits::new(9, 4)));
        let taken = ["root", "ann", "ann", "ann"].map(|name| connect(&table, name).unwrap());
        taken[1].begin_requests(1);
        taken[3].begin_requests(1);
        let third = connect(&table, "ann").unwrap();
        assert_eq!(evicted(&taken), [2]);
        third.begin_requests(1);
        assert_eq!(connect(&table, "ann").unwrap_err(), Full, "she takes nobody's slot");
        let _bob = connect(&table, "bob").unwrap();
        assert_eq!(evicted(&taken), [1, 2]);
    }

    #[test]
    fn a_user_cannot_lose_the_connection_of_a_proxy() {
        let table = Arc::new(Table::new(PortLimits::new(9, 3)));
        let proxy = connect(&table, "bob").unwrap();
        proxy.begin_requests(2);
        assert_eq!(proxy.log_in(&user("ann")), Ok(LoginCount::Later));
        proxy.end_requests(2);
        let _own: Vec<_> = (0..9).map(|_| connect(&table, "ann")).collect();
        assert!(!proxy.is_evicted());
    }

    #[test]
    fn the_pooled_connections_of_a_proxy_count_against_their_current_users() {
        let table = Arc::new(Table::new(PortLimits::new(9, 4)));
        let pool = ["bob", "ann", "ann", "ann"].map(|name| {
            let slot = connect(&table, "earlier").unwrap();
            slot.begin_requests(1);
            slot.log_in(&user(name)).map(|_| slot).unwrap()
        });
        let _next = connect(&table, "carol").unwrap();
        assert_eq!(evicted(&pool), [1]);
    }

    #[test]
    fn either_of_two_tables_evicts_a_slot() {
        let port = Arc::new(Table::new(PortLimits::new(9, 9)));
        let relay = Arc::new(Table::new(PortLimits::new(1, 1)));
        let taken = [(); 2].map(|()| {
            let mut slot = port.take(at("10.0.0.1"), Instant::now()).unwrap();
            slot.join(&relay).map(|()| slot).unwrap()
        });
        assert_eq!(evicted(&taken), [0]);
        drop(taken);
        assert_eq!([port, relay].map(|table| table.0.lock().handshakes.len()), [0; 2]);
    }
}

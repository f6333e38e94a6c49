//! The connections of all ports, and what happens when there is no room for another.
//!
//! A connection is a *handshake* until its client has logged in. Handshakes have their own room, and borrow what is
//! unused, so they never displace a login. At their limit, the port with the most handshakes gives one up, and in it the source address with the most. A
//! flood from one address therefore harms only that address.
//!
//! If more slow clients arrive than fit, and each evicted the oldest, no handshake would last long enough to finish. A
//! handshake within its port's [grace](PortKind::grace) therefore keeps its place, while the newest handshakes of the
//! largest shares make way for each other. A fast client, such as a health check, finishes before it is pushed out. If
//! none of those can go, an older one is evicted only if that makes the shares more even.
//!
//! After its login, a connection is charged to its user. A full table refuses new logins, because evicting one client for
//! the next would disconnect a whole crowd in turn. There are two exceptions:
//!
//! * A client replaces a connection that it has given up: one with its own name, or an idle one on the HTTP port.
//! * An owner with less than a sixteenth of the table displaces the newest connection of one with more. So a client that
//!   comes and goes takes the same place each time. An administrator's short command displaces nobody.
//!
//! Native clients have a reserve beyond the table's limit. A client without a place can still make urgent requests, and
//! then counts among the handshakes, as one more port.
//!
//! The table is also full if its handshakes, or its connections, have [grown](Slot::grow_by) too much. The owner with the most
//! growth then loses its largest, and an idle one first.

mod by_owner;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::task::AtomicWaker;
use quorate_protocol::access::Principal;
use quorate_protocol::finding::{Finding, kinds};

use self::by_owner::{SlotsByOwner, Weighted};
use super::audit::{self, Origin};
use super::budget::Budget;
use super::limits::{PortKind, TableLimits, limits, open_files_max};
use super::owner::{Owner, SourceAddress};
use crate::sync::Mutex;

/// Growth is counted in whole steps, because each step visits all slots.
const GROWTH_STEP_BYTES: usize = 16 << 10;

/// An owner with less than this part of a table, or with fewer than [`FAIR_CONNECTIONS`], displaces one with more.
const FAIR_PART: usize = 16;
const FAIR_CONNECTIONS: usize = 4;

/// The number of an owner's slots among which an eviction looks for an idle one.
const SEARCHED_MAX: usize = 64;

/// An administrator is served from the place of its handshake for this long, before it displaces anybody.
const COMMAND_TIME: Duration = Duration::from_secs(10);

/// The unplaced connections that have made an urgent request count as a port of their own, so a flood leaves them a share.
const URGENT: &str = "urgent";

/// A refusal is reported for this long.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// Returns the table that all ports of this process share.
#[must_use]
pub fn pool() -> &'static Arc<Table> {
    static POOL: LazyLock<Arc<Table>> =
        LazyLock::new(|| Arc::new(Table::new(limits().pool(open_files_max()))));
    &POOL
}

/// Slots for connections. A new handshake takes logarithmic time, also when the table is full.
#[derive(Debug)]
pub struct Table(Mutex<State>);

#[derive(Debug)]
struct State {
    limits: TableLimits,
    last: SlotId,
    /// For each kind of port. Each handshake weighs 1.
    handshakes: BTreeMap<&'static str, SlotsByOwner>,
    /// Each connection weighs its charge.
    connections: SlotsByOwner,
    /// The newest connection with each name.
    named: BTreeMap<u64, SlotId>,
    /// The search for an idle connection continues here, because the oldest ones may all be watches.
    searched: SlotId,
    refusals: u64,
    /// When a login has last found no room, and what was lacking.
    last_refusal: Option<(Instant, &'static str)>,
}

/// The state of a [`Table`].
#[derive(Clone, Copy, Debug)]
pub struct TableUsage {
    pub limits: TableLimits,
    /// The number of clients that have logged in, and their charge.
    pub connections: usize,
    pub connection_bytes: usize,
    /// The number of logins that have found no room.
    pub refusals: u64,
}

/// Identifies a slot. Older slots have lower ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotId(u64);

#[derive(Debug)]
struct Occupant {
    origin: Origin,
    kind: &'static PortKind,
    accepted: Instant,
    /// The hash of the name by which a client takes over its earlier connection.
    name: OnceLock<u64>,
    /// The number of requests in flight.
    requests: AtomicUsize,
    /// The responses that the client has not read, if the port counts them for each connection.
    unread: OnceLock<Arc<Budget>>,
    growth_bytes: AtomicUsize,
    /// The handshake is complete, but its user has found no room. It needs no grace while it is idle.
    was_refused: AtomicBool,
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

    /// Returns the part of this weight that may use the reserve.
    fn reserved(&self, weight: usize) -> usize {
        if self.kind.has_reserve { weight } else { 0 }
    }

    fn is_idle(&self) -> bool {
        self.requests.load(Ordering::Relaxed) == 0
    }

    fn source(&self) -> SourceAddress {
        SourceAddress::of(self.origin.ip())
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
    /// The client is served from the place of its handshake.
    Unplaced,
}

impl Table {
    #[must_use]
    pub fn new(limits: TableLimits) -> Self {
        Self(Mutex::new(State {
            limits,
            last: SlotId(0),
            handshakes: BTreeMap::new(),
            connections: SlotsByOwner::default(),
            named: BTreeMap::new(),
            searched: SlotId(0),
            refusals: 0,
            last_refusal: None,
        }))
    }

    /// Changes the limits. Lower ones affect only the next clients.
    pub(crate) fn set_limits(&self, limits: TableLimits) {
        self.0.lock().limits = limits;
    }

    #[must_use]
    pub fn usage(&self) -> TableUsage {
        let State { limits, connections, refusals, .. } = &*self.0.lock();
        TableUsage {
            limits: *limits,
            connections: connections.slots.len(),
            connection_bytes: connections.weight,
            refusals: *refusals,
        }
    }

    /// Returns a finding if a login has recently found no room.
    #[must_use]
    pub fn finding(&self) -> Option<Finding> {
        let state = self.0.lock();
        let (_, lacking) = state.last_refusal.filter(|(at, _)| at.elapsed() < REPORTED_FOR)?;
        let count = state.connections.slots.len();
        Some(kinds::CONNECTIONS_FULL.found(format!(
            "new clients were refused for lack of {lacking}; {count} are connected"
        )))
    }

    /// Takes a slot for a new connection.
    ///
    /// # Errors
    /// Fails if the connection must be closed instead.
    pub fn take(
        self: &Arc<Self>,
        origin: Origin,
        kind: &'static PortKind,
        now: Instant,
    ) -> Result<Slot, Full> {
        let occupant = Arc::new(Occupant {
            origin,
            kind,
            accepted: now,
            name: OnceLock::new(),
            requests: AtomicUsize::new(0),
            unread: OnceLock::new(),
            growth_bytes: AtomicUsize::new(0),
            was_refused: AtomicBool::new(false),
            is_evicted: AtomicBool::new(false),
            task: AtomicWaker::new(),
        });
        let mut slot = Slot { occupant, places: Vec::with_capacity(1) };
        slot.join(self).map(|()| slot)
    }
}

impl State {
    fn handshakes_of(&mut self, kind: &PortKind) -> &mut SlotsByOwner {
        self.handshakes.entry(kind.name).or_default()
    }

    fn remove_handshake(&mut self, id: SlotId) -> Option<Weighted> {
        self.handshakes.values_mut().find_map(|port| port.remove(id))
    }

    fn handshake_count(&self) -> usize {
        self.handshakes.values().map(|it| it.weight).sum()
    }

    /// Returns the charge of the connections outside the reserve, after one more, of whose charge `reserved` may use it.
    fn used_bytes(&self, charge: usize, reserved: usize) -> usize {
        let SlotsByOwner { weight, reserved_weight, .. } = self.connections;
        weight + charge - (reserved_weight + reserved).min(self.limits.reserve_bytes)
    }

    /// Takes back the room that handshakes have borrowed from the connections.
    fn reclaim(&mut self) -> Option<()> {
        while self.handshake_count() > self.limits.handshakes_beside(self.used_bytes(0, 0)) {
            let port = self.handshakes.values_mut().max_by_key(|it| it.weight)?;
            let newest = port.ids_of(port.largest()?.0).next_back()?;
            port.evict(newest);
        }
        Some(())
    }

    fn add_handshake(&mut self, new: &Arc<Occupant>) -> Result<SlotId, Full> {
        while self.handshake_count() >= self.limits.handshakes_beside(self.used_bytes(0, 0)) {
            self.evict_handshake_for(new)?;
        }
        self.last.0 += 1;
        let id = self.last;
        self.handshakes_of(new.kind).insert(Owner::Source(new.source()), id, (Arc::clone(new), 1));
        Ok(id)
    }

    fn evict_handshake_for(&mut self, new: &Occupant) -> Result<(), Full> {
        let own = self.handshakes_of(new.kind).weight;
        let others = self.handshakes.iter().filter(|(_, it)| it.weight > own + 1);
        let fullest = others.max_by_key(|(_, it)| it.weight).map(|(name, _)| *name);
        let port = self.handshakes.entry(fullest.unwrap_or(new.kind.name)).or_default();
        let (owner, most) = port.largest().ok_or(Full)?;
        let evens_shares = fullest.is_some() || port.share(&Owner::Source(new.source())) + 1 < most;
        let is_young =
            |it: &Occupant| self.limits.has_grace && new.accepted < it.accepted + it.kind.grace;
        let may_go = |it: &Occupant| {
            !is_young(it) || (it.was_refused.load(Ordering::Relaxed) && it.is_idle())
        };
        // The shares of a crowd's addresses differ by chance, so evening them must not cost the oldest handshakes.
        let loser = port.loser(owner, may_go).or_else(|| port.recent_loser(most.div_ceil(2)));
        let loser = loser.or_else(|| port.loser(owner, |_| evens_shares));
        let origin = loser.map_or(&new.origin, |id| &port.occupant(id).origin);
        let why = "rejected a connection: too many handshakes are in progress";
        audit::refusal(origin, &Principal::Unauthenticated, why);
        port.evict(loser.ok_or(Full)?);
        Ok(())
    }

    fn log_in(
        &mut self,
        id: SlotId,
        occupant: &Arc<Occupant>,
        (owner, is_user): (Owner, bool),
    ) -> Result<LoginCount, Full> {
        if let Some((known, ..)) = self.connections.slots.get(&id) {
            // A connection that carries several users at once belongs to a proxy. None of them must lose it for the others.
            // One that carries them in turn, as in a pool for HTTP/1, belongs to its current user.
            let proxy = Owner::Source(occupant.source());
            if *known != owner
                && *known != proxy
                && let Some(charged) = self.connections.remove(id)
            {
                let is_shared = occupant.requests.load(Ordering::Relaxed) > 1;
                self.connections.insert(if is_shared { proxy } else { owner }, id, charged);
            }
            return Ok(LoginCount::Later);
        }
        if !self.handshakes.values().any(|port| port.slots.contains_key(&id)) {
            return Err(Full);
        }
        let charge = self.limits.charge(occupant.kind);
        let may_displace = is_user || occupant.accepted.elapsed() > COMMAND_TIME;
        while self.used_bytes(charge, occupant.reserved(charge)) > self.limits.connection_bytes {
            if let Err(full) = self.make_room(occupant, (&owner, may_displace), charge) {
                occupant.was_refused.store(is_user, Ordering::Relaxed);
                let lacks_files = self.connections.slots.len() >= self.limits.connections;
                self.note_refusal(if lacks_files { "file descriptors" } else { "memory" });
                return Err(full);
            }
        }
        self.remove_handshake(id);
        self.connections.insert(owner, id, (Arc::clone(occupant), charge));
        self.reclaim();
        self.named.extend(occupant.name.get().map(|name| (*name, id)));
        if occupant.growth_bytes() > 0 {
            self.limit_growth();
        }
        Ok(LoginCount::First)
    }

    fn note_refusal(&mut self, lacking: &'static str) {
        self.refusals += 1;
        self.last_refusal = Some((Instant::now(), lacking));
    }

    /// Takes one connection out of a full table, if one of the exceptions applies to the new one.
    fn make_room(
        &mut self,
        new: &Occupant,
        (owner, may_displace): (&Owner, bool),
        charge: usize,
    ) -> Result<(), Full> {
        if let Some(id) = new.name.get().and_then(|name| self.named.remove(name))
            && let Some((old, _)) = self.connections.remove(id)
        {
            // The two swap places. The port closes the old connection in its own way.
            self.handshakes_of(old.kind).insert(Owner::Source(old.source()), id, (old, 1));
            return Ok(());
        }
        let all = &self.connections;
        let is_spare =
            |id: &SlotId| all.occupant(*id).kind.replaces_idle && all.occupant(*id).is_idle();
        let own = all.of_owner.get(owner).map(|(ids, _)| ids).filter(|_| new.kind.replaces_idle);
        let from = self.searched;
        let in_turn = own.into_iter().flat_map(|ids| ids.range(from..).chain(ids.range(..from)));
        let spare =
            in_turn.copied().take(SEARCHED_MAX).inspect(|id| self.searched = *id).find(is_spare);
        let fair = (self.limits.connection_bytes / FAIR_PART).max(FAIR_CONNECTIONS * charge);
        let displaced = || {
            let own = all.share(owner);
            let (largest, most) = all.largest()?;
            let is_unfair = own < fair && most > fair.max(own + charge);
            all.ids_of(largest).next_back().filter(|_| is_unfair && may_displace)
        };
        let loser = spare.or_else(displaced).ok_or(Full)?;
        self.connections.evict(loser);
        Ok(())
    }

    fn limit_growth(&mut self) {
        for port in self.handshakes.values_mut() {
            // Only the connections of one port can grow, and the urgent ones.
            port.limit_growth(self.limits.handshake_growth_bytes);
        }
        self.connections.limit_growth(self.limits.connection_growth_bytes);
    }
}

/// Without access control, nobody is an administrator.
fn is_administrator(who: &Principal) -> bool {
    !who.is_limited() && who.account().is_some()
}

/// The slot of one connection. The slot is freed when this value is dropped.
#[derive(Debug)]
pub struct Slot {
    occupant: Arc<Occupant>,
    /// The last place is in the pool. A relayed connection also has one in the table of its relay.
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
    /// Fails if the table is full. The connection then stays a handshake.
    pub fn log_in(&self, who: &Principal) -> Result<LoginCount, Full> {
        if *who == Principal::Unauthenticated {
            return Ok(LoginCount::Unplaced);
        }
        let owner = Owner::of(who, self.occupant.source());
        let is_user = !is_administrator(who);
        let mut count = LoginCount::Later;
        for (at, (table, id)) in self.places.iter().enumerate() {
            let placed = table.0.lock().log_in(*id, &self.occupant, (owner.clone(), is_user));
            // Only the pool's refusals are reported.
            if let (Err(Full), Some((pool, _))) = (placed, self.places.get(at + 1)) {
                pool.0.lock().note_refusal("room at a relay");
            }
            count = placed?;
        }
        Ok(count)
    }

    /// Like [`log_in`](Self::log_in), but a full table gives the client the place of its earlier connection with this
    /// name. The caller must close that one.
    pub fn take_over(&self, who: &Principal, name: &str) -> Result<LoginCount, Full> {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        if !name.is_empty() {
            self.occupant.name.get_or_init(|| HASHER.hash_one((who.account(), name)));
        }
        self.log_in(who)
    }

    /// Like [`log_in`](Self::log_in), but a full table does not refuse a lease renewal, a health check or an
    /// administrator.
    pub fn admit(&self, who: &Principal, is_urgent: bool) -> Result<LoginCount, Full> {
        match self.log_in(who) {
            Err(Full) if is_urgent => {
                for (table, id) in &self.places {
                    let mut state = table.0.lock();
                    if let Some(handshake) = state.remove_handshake(*id) {
                        let owner = Owner::of(who, self.occupant.source());
                        state.handshakes.entry(URGENT).or_default().insert(owner, *id, handshake);
                    }
                }
                Ok(LoginCount::Unplaced)
            }
            Err(Full) if is_administrator(who) => Ok(LoginCount::Unplaced),
            placed => placed,
        }
    }

    /// Lets the handshakes of this connection's source evict it while it holds `unread`. Returns those handshakes.
    pub(crate) fn compete(&self, unread: &Arc<Budget>) -> Rivals {
        self.occupant.unread.get_or_init(|| Arc::clone(unread));
        let source = Owner::Source(self.occupant.source());
        Rivals { table: Arc::clone(&self.places[0].0), kind: self.occupant.kind, source }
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
            state.remove_handshake(*id);
            state.connections.remove(*id);
            if let Some(name) =
                self.occupant.name.get().filter(|it| state.named.get(it) == Some(id))
            {
                state.named.remove(name);
            }
        }
    }
}

/// The unauthenticated clients of one port at one source address. They share an account, but may be strangers.
#[derive(Debug)]
pub(crate) struct Rivals {
    table: Arc<Table>,
    kind: &'static PortKind,
    source: Owner,
}

impl Rivals {
    /// Evicts the connection that holds the most unread output.
    pub(crate) fn evict_slowest_reader(&self) {
        let mut state = self.table.0.lock();
        let handshakes = state.handshakes_of(self.kind);
        let unread = |id| Some((handshakes.occupant(id).unread.get()?.held(), id));
        if let Some((1.., id)) = handshakes.ids_of(&self.source).filter_map(unread).max() {
            handshakes.evict(id);
        }
    }
}

#[cfg(test)]
mod tests;

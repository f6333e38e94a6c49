//! The limits of a device port. Every operation takes logarithmic time, also when the port is full.
//!
//! A handshake counts against its source address. When the port is full, a new connection evicts the oldest handshake
//! of the source that has the most. A flood from one address therefore harms only that address.
//!
//! There is one exception. If more devices arrive than the port can hold, and each evicted the oldest, no handshake
//! would last long enough to finish. A handshake that is younger than [`GRACE`] is therefore evicted only if that makes
//! the shares more even. Otherwise the new connection is closed.
//!
//! After its login, a connection counts against its user. Only another login can evict it: the user with the most
//! connections then loses the oldest one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::access::{Name, Principal};
use tokio::sync::oneshot;

use crate::listen::port::AcceptError;
use crate::sync::Mutex;

/// The maximum number of devices on one port that have not logged in yet.
pub const HANDSHAKES_MAX: usize = 8_192;

/// The maximum number of devices on one port that have logged in.
pub const CONNECTIONS_MAX: usize = 32_768;

/// The age up to which a handshake is protected from sources that have about as many handshakes as its own.
const GRACE: Duration = Duration::from_secs(5);

const TOO_MANY: &str = "too many handshakes are in progress";

/// An IPv4 address, or the /64 network of an IPv6 address, because one host usually controls a whole /64.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source(IpAddr);

impl Source {
    pub(super) fn of(address: SocketAddr) -> Self {
        // A port that listens on IPv6 reports IPv4 clients as mapped addresses, which all lie in one /64.
        Self(match address.ip().to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
            ip @ IpAddr::V4(_) => ip,
        })
    }
}

/// Completes when the connection must close.
pub(super) type Evicted = oneshot::Receiver<Infallible>;

/// The slots of one port.
#[derive(Debug)]
pub(super) struct Slots {
    sockets_max: usize,
    /// Less than `sockets_max`, so that there is always room for handshakes.
    connections_max: usize,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    last: SlotId,
    handshakes: SlotsByOwner<Source>,
    /// All clients that have logged in without a user share the key `None`.
    connections: SlotsByOwner<Option<Name>>,
}

/// Identifies a slot. Older slots have lower ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SlotId(u64);

#[derive(Debug)]
struct Occupant {
    address: SocketAddr,
    accepted: Instant,
    /// Dropping the sender evicts the connection.
    _evict: oneshot::Sender<Infallible>,
}

impl Slots {
    pub(super) fn new(sockets_max: usize) -> Arc<Self> {
        let connections_max = (sockets_max - sockets_max.div_ceil(8)).min(CONNECTIONS_MAX);
        let table = Table {
            last: SlotId(0),
            handshakes: SlotsByOwner::new(),
            connections: SlotsByOwner::new(),
        };
        Arc::new(Self { sockets_max, connections_max, table: Mutex::new(table) })
    }

    /// Takes a slot for a new connection. Returns `None` if the connection must be closed instead.
    pub(super) fn take(
        self: &Arc<Self>,
        address: SocketAddr,
        now: Instant,
    ) -> Option<(Slot, Evicted)> {
        let source = Source::of(address);
        let mut table = self.table.lock();
        // Handshakes may use the sockets that connections do not need.
        let handshakes_max = HANDSHAKES_MAX.min(self.sockets_max - table.connections.len());
        if table.handshakes.len() >= handshakes_max {
            let (most, id, oldest) = table.handshakes.oldest_of_largest()?;
            let is_young = now < oldest.accepted + GRACE;
            let evens_shares = table.handshakes.count(&source) + 1 < most;
            if is_young && !evens_shares {
                AcceptError::audit(address, TOO_MANY);
                return None;
            }
            AcceptError::audit(oldest.address, TOO_MANY);
            table.handshakes.remove(id);
        }
        table.last.0 += 1;
        let id = table.last;
        let (evict, evicted) = oneshot::channel();
        table.handshakes.insert(source, id, Occupant { address, accepted: now, _evict: evict });
        Some((Slot { slots: Arc::clone(self), id }, evicted))
    }
}

/// The slot of one connection. The slot is freed when this value is dropped.
#[derive(Debug)]
pub(super) struct Slot {
    slots: Arc<Slots>,
    id: SlotId,
}

impl Slot {
    /// Turns the handshake into a connection of this user. Does nothing if the slot is no longer a handshake.
    pub(super) fn log_in(&self, who: &Principal) {
        let mut table = self.slots.table.lock();
        let Some(occupant) = table.handshakes.remove(self.id) else { return };
        if table.connections.len() >= self.slots.connections_max
            && let Some((_, id, _)) = table.connections.oldest_of_largest()
        {
            table.connections.remove(id);
        }
        table.connections.insert(who.account(), self.id, occupant);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.slots.table.lock();
        table.handshakes.remove(self.id);
        table.connections.remove(self.id);
    }
}

/// Slots, grouped by their owner.
#[derive(Debug)]
struct SlotsByOwner<Owner> {
    slots: BTreeMap<SlotId, (Owner, Occupant)>,
    /// Contains no empty sets.
    of_owner: BTreeMap<Owner, BTreeSet<SlotId>>,
    /// For each owner, the number of its slots and its oldest slot. The last entry is the next to be evicted.
    ranking: BTreeSet<(usize, Reverse<SlotId>)>,
}

impl<Owner: Clone + Ord> SlotsByOwner<Owner> {
    fn new() -> Self {
        Self { slots: BTreeMap::new(), of_owner: BTreeMap::new(), ranking: BTreeSet::new() }
    }

    fn len(&self) -> usize {
        self.slots.len()
    }

    fn count(&self, owner: &Owner) -> usize {
        self.of_owner.get(owner).map_or(0, BTreeSet::len)
    }

    /// Returns the size of the largest share, and its oldest slot.
    fn oldest_of_largest(&self) -> Option<(usize, SlotId, &Occupant)> {
        let &(count, Reverse(id)) = self.ranking.last()?;
        Some((count, id, &self.slots[&id].1))
    }

    fn insert(&mut self, owner: Owner, id: SlotId, occupant: Occupant) {
        self.change(owner.clone(), |ids| assert!(ids.insert(id)));
        self.slots.insert(id, (owner, occupant));
    }

    fn remove(&mut self, id: SlotId) -> Option<Occupant> {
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
    use quorate_protocol::access::Proof;
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn at(ip: &str) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), 1)
    }

    fn user(name: &str) -> Principal {
        Principal::user(name.parse().unwrap(), Proof::Password(Default::default()))
    }

    /// Returns the positions of the evicted connections.
    fn evicted(taken: &mut [(Slot, Evicted)]) -> Vec<usize> {
        (0..taken.len()).filter(|it| taken[*it].1.try_recv() == Err(TryRecvError::Closed)).collect()
    }

    #[test]
    fn a_source_is_an_ipv4_address_or_an_ipv6_network() {
        for (one, other, is_same) in [
            ("10.0.0.1", "10.0.0.2", false),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.2", false),
            ("::ffff:10.0.0.1", "10.0.0.1", true),
            ("2001:db8::1", "2001:db8::ffff:0:0:2", true),
            ("2001:db8::1", "2001:db8:0:1::1", false),
        ] {
            assert_eq!(Source::of(at(one)) == Source::of(at(other)), is_same, "{one} {other}");
        }
    }

    #[test]
    fn the_source_with_the_most_handshakes_loses_its_oldest() {
        let slots = Slots::new(4);
        let now = Instant::now();
        let take = |ip| slots.take(at(ip), now).unwrap();
        let mut taken = ["10.0.0.1", "1::1", "1::2", "1::3", "10.0.0.2"].map(take);
        assert_eq!(evicted(&mut taken), [1]);
        let _later = slots.take(at("1::4"), now + GRACE).unwrap();
        assert_eq!(evicted(&mut taken), [1, 2]);
    }

    #[test]
    fn a_crowd_that_does_not_fit_lets_its_first_handshakes_finish() {
        for ips in [["10.0.0.1"; 3], ["10.0.0.1", "10.0.0.2", "10.0.0.3"]] {
            let slots = Slots::new(2);
            let now = Instant::now();
            let mut taken = [ips[0], ips[1]].map(|ip| slots.take(at(ip), now).unwrap());
            assert!(slots.take(at(ips[2]), now + GRACE / 2).is_none());
            assert_eq!(evicted(&mut taken), [0; 0]);
            assert!(slots.take(at(ips[2]), now + GRACE).is_some());
            assert_eq!(evicted(&mut taken), [0]);
        }
    }

    #[test]
    fn only_a_login_evicts_a_connection_and_the_user_with_the_most_loses_it() {
        let slots = Slots::new(4);
        let now = Instant::now();
        let connect = |name| {
            let taken = slots.take(at("10.0.0.1"), now + 9 * GRACE).unwrap();
            taken.0.log_in(&user(name));
            taken
        };
        let mut taken = ["ann", "bob", "bob"].map(connect);
        let _flood = [0, 1, 2].map(|step| slots.take(at("10.0.0.1"), now + step * GRACE).unwrap());
        assert_eq!(evicted(&mut taken), [0; 0]);
        let last = connect("carol");
        assert_eq!(evicted(&mut taken), [1]);

        drop((taken, last));
        let table = slots.table.lock();
        assert!(table.connections.of_owner.is_empty() && table.connections.ranking.is_empty());
        assert!(table.handshakes.of_owner.is_empty() && table.handshakes.ranking.is_empty());
    }

    #[test]
    fn handshakes_are_limited_even_with_many_file_descriptors() {
        let slots = Slots::new(usize::MAX);
        let now = Instant::now();
        let taken = (0..2 * HANDSHAKES_MAX).filter_map(|_| slots.take(at("10.0.0.1"), now));
        let taken: Vec<_> = taken.collect();
        assert_eq!(taken.len(), HANDSHAKES_MAX);
    }
}

//! The work that waits for the machine's thread. Each caller has its own queue, and the queues get time slices in turn,
//! so that no caller can delay consensus messages indefinitely.
//!
//! Work that no quota pays for is *charged* to its queue, and may take only a fraction of the time. A queue that has
//! used up its time rests. Its requests then stay unanswered, so the transport soon stops reading from that caller.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use quorate_transport::admission::owner;

use crate::format::PublicKey;

/// The time for which one queue is served in each turn.
const SLICE: Duration = Duration::from_millis(4);

/// The charged work of one queue takes at most one part in this many of the time.
const TIME_SHARES: u32 = 8;

/// The amount of charged work that an idle queue may do at once.
const BURST: Duration = Duration::from_millis(40);

/// The approximate cost of a message and of each of its bytes on the network thread.
const MESSAGE_COST: Duration = Duration::from_micros(20);
const BYTE_COST: Duration = Duration::from_nanos(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    /// The messages and blocks from another machine. Only those that achieve nothing are charged.
    Machine(PublicKey),
    /// The calls of another machine, such as those for blocks. All are charged.
    MachineCalls(PublicKey),
    /// The calls of a writer or an administrator. Only those that take longer than a slice are charged.
    Writer(PublicKey),
    /// The calls of all unknown keys. All are charged.
    Unauthenticated,
}

/// The connection that an item has arrived on. The addresses in a queue take turns, and so do the connections of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InboundConnection {
    pub(super) address: Option<owner::SourceAddress>,
    pub(super) connection: u64,
}

/// Describes an item that has been handled.
#[derive(Clone, Copy, Debug)]
pub(super) struct Handled {
    pub(super) bytes: usize,
    /// Whether the item has advanced consensus.
    pub(super) was_useful: bool,
}

#[derive(Debug)]
pub(super) struct Inbox<T> {
    inner: Mutex<Inner<T>>,
    arrived: Condvar,
}

#[derive(Debug)]
struct Inner<T> {
    /// The non-empty queues.
    queues: BTreeMap<Queue, Turns<Option<owner::SourceAddress>, Connections<T>>>,
    /// For each queue, the time at which its charged work is paid off.
    paid_at: BTreeMap<Queue, Instant>,
    is_closed: bool,
}

/// Non-empty groups of items, in the order in which they are served.
type Turns<K, V> = VecDeque<(K, V)>;
type Connections<T> = Turns<u64, VecDeque<T>>;

fn group<K: PartialEq, V: Default>(turns: &mut Turns<K, V>, key: K) -> &mut V {
    let at = turns.iter().position(|(its, _)| *its == key).unwrap_or(turns.len());
    if at == turns.len() {
        turns.push_back((key, V::default()));
    }
    &mut turns[at].1
}

impl<T> Inner<T> {
    /// Returns the end of a queue's rest, or `None` if it may be served now.
    fn rests_until(&self, queue: Queue, now: Instant) -> Option<Instant> {
        self.paid_at.get(&queue)?.checked_sub(BURST * TIME_SHARES).filter(|end| *end > now)
    }
}

impl<T> Inbox<T> {
    pub(super) fn new() -> Self {
        let inner = Inner { queues: BTreeMap::new(), paid_at: BTreeMap::new(), is_closed: false };
        Self { inner: Mutex::new(inner), arrived: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<T>> {
        self.inner.lock()
    }

    pub(super) fn push(&self, queue: Queue, source: InboundConnection, item: T) {
        let mut inner = self.lock();
        let connections = group(inner.queues.entry(queue).or_default(), source.address);
        group(connections, source.connection).push_back(item);
        drop(inner);
        self.arrived.notify_one();
    }

    /// Drops the items of a connection that has ended. The transport no longer counts them against any limit.
    pub(super) fn forget(&self, source: InboundConnection) {
        self.lock().queues.retain(|_, addresses| {
            addresses.retain_mut(|(_, connections)| {
                connections.retain(|(connection, _)| *connection != source.connection);
                !connections.is_empty()
            });
            !addresses.is_empty()
        });
    }

    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.arrived.notify_one();
    }

    pub(super) fn charge(&self, queue: Queue, cost: Duration) {
        let now = Instant::now();
        let mut inner = self.lock();
        let paid_at = inner.paid_at.entry(queue).or_insert(now);
        *paid_at = now.max(*paid_at) + cost * TIME_SHARES;
    }

    /// Charges the cost of sending a reply of this size.
    pub(super) fn charge_reply(&self, queue: Queue, bytes: usize) {
        let cost = BYTE_COST * bytes as u32;
        if !matches!(queue, Queue::Writer(_)) || cost > SLICE {
            self.charge(queue, cost);
        }
    }

    pub(super) fn rests_until(&self, queue: Queue) -> Option<Instant> {
        self.lock().rests_until(queue, Instant::now())
    }

    /// Waits until some queues can be served, or until the deadline `until`. Returns `None` once the inbox is closed.
    pub(super) fn wait(&self, until: Instant) -> Option<Vec<Queue>> {
        let mut inner = self.lock();
        while !inner.is_closed {
            let now = Instant::now();
            inner.paid_at.retain(|_, at| *at > now);
            let waiting = || inner.queues.keys().copied();
            let awake: Vec<_> =
                waiting().filter(|it| inner.rests_until(*it, now).is_none()).collect();
            if !awake.is_empty() || now >= until {
                return Some(awake);
            }
            let next =
                waiting().filter_map(|it| inner.rests_until(it, now)).fold(until, Instant::min);
            self.arrived.wait_until(&mut inner, next);
        }
        None
    }

    /// Serves a queue for one slice.
    pub(super) fn serve(&self, queue: Queue, mut handle: impl FnMut(T) -> Handled) {
        let begun = Instant::now();
        while begun.elapsed() < SLICE {
            let Some(item) = self.pop(queue) else { return };
            let cpu_before = thread_time();
            let Handled { bytes, was_useful } = handle(item);
            let cost = thread_time() - cpu_before + MESSAGE_COST + BYTE_COST * bytes as u32;
            let is_charged = match queue {
                Queue::Machine(_) => !was_useful,
                Queue::Writer(_) => cost > SLICE && !was_useful,
                Queue::MachineCalls(_) | Queue::Unauthenticated => true,
            };
            if is_charged {
                self.charge(queue, cost);
            }
        }
    }

    fn pop(&self, queue: Queue) -> Option<T> {
        let mut inner = self.lock();
        if inner.rests_until(queue, Instant::now()).is_some() {
            return None;
        }
        let addresses = inner.queues.get_mut(&queue)?;
        let (address, mut connections) = addresses.pop_front()?;
        let (connection, mut items) = connections.pop_front()?;
        let item = items.pop_front();
        if !items.is_empty() {
            connections.push_back((connection, items));
        }
        if !connections.is_empty() {
            addresses.push_back((address, connections));
        }
        if addresses.is_empty() {
            inner.queues.remove(&queue);
        }
        item
    }
}

/// Returns the CPU time of this thread. Wall-clock time would be unfair, because a caller's queue could be charged for
/// time that the system spent on another process.
fn thread_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_their_connections_take_turns_and_a_queue_in_debt_rests() {
        let inbox = Inbox::new();
        let queue = Queue::Unauthenticated;
        for (address, connection) in [(1, 1), (1, 1), (1, 2), (1, 4), (2, 3)] {
            let source = InboundConnection {
                address: Some(owner::SourceAddress::of([10, 0, 0, address].into())),
                connection,
            };
            inbox.push(queue, source, connection);
        }
        inbox.forget(InboundConnection { address: None, connection: 4 });
        assert_eq!([(); 3].map(|()| inbox.pop(queue)), [1, 3, 2].map(Some));
        inbox.charge(queue, Duration::from_secs(100));
        assert_eq!((inbox.pop(queue), inbox.wait(Instant::now())), (None, Some(Vec::new())));
    }
}

//! Limits over all connections of a process: their number, and the bytes of their unanswered requests.
//!
//! Each connection has a slot from its hello to its end. If all slots for clients are in use, a new client takes the
//! slot of the connection that was idle longest, so idle connections cannot lock anybody out. Connections with an
//! unanswered call are never evicted, and neither are those of other processes of the cluster.
//!
//! A slot counts the bytes of its unanswered requests, and of a large frame that is being read. When a service holds
//! [`SERVICE_BYTES_MAX`], it reads only from connections below [`SHARE_BYTES`]: large clients wait, small ones go on.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};
use std::time::Instant;

use crate::service::Service;

/// The most client connections. The next client evicts the one that was idle longest. If none is idle, the client is
/// refused as busy.
pub const CLIENT_CONNECTIONS_MAX: usize = 512;

/// The most connections from other processes of the cluster. They have a limit of their own, so clients cannot lock
/// them out. The next one is refused as busy.
pub const PEER_CONNECTIONS_MAX: usize = 256;

/// The most bytes of unanswered requests for one service. Beyond that, only connections below [`SHARE_BYTES`] are
/// read from.
pub const SERVICE_BYTES_MAX: usize = 256 << 20;

/// What each connection may always hold. Together with [`SERVICE_BYTES_MAX`], and a frame of up to
/// [`READ_CHUNK_BYTES`](crate::connection::READ_CHUNK_BYTES) per connection, this bounds the memory for the requests
/// of one service.
pub const SHARE_BYTES: usize = 128 << 10;

/// The limit for clients, or for other processes of the cluster.
#[derive(Debug)]
pub(crate) struct ConnectionLimit {
    connections_max: usize,
    /// Whether a new connection may evict an idle one.
    evicts_idle: bool,
    connections: Mutex<Connections>,
}

#[derive(Debug, Default)]
struct Connections {
    next: u64,
    open: BTreeMap<u64, Usage>,
    /// Bytes held for each service.
    held_bytes: BTreeMap<Service, usize>,
    /// Whether any connection may be waiting for bytes. Saves a search on every answer.
    waits: bool,
}

#[derive(Debug)]
struct Usage {
    service: Service,
    /// Unanswered calls.
    calls: usize,
    held_bytes: usize,
    /// When the last call was answered, or else when the connection was accepted.
    idle_since: Instant,
    /// Woken on eviction, and when bytes become free if `waits` is set.
    waker: Option<Waker>,
    waits: bool,
}

impl ConnectionLimit {
    pub(crate) fn new(connections_max: usize, evicts_idle: bool) -> Arc<Self> {
        Arc::new(Self { connections_max, evicts_idle, connections: Mutex::default() })
    }

    /// A slot for a connection to `service`; `None` if all are in use and none can be evicted.
    pub(crate) fn take(self: &Arc<Self>, service: Service) -> Option<Slot> {
        let mut connections = self.connections();
        if connections.open.len() >= self.connections_max {
            let idle =
                connections.open.iter().filter(|(_, usage)| self.evicts_idle && usage.calls == 0);
            let longest = idle.min_by_key(|(_, usage)| usage.idle_since).map(|(id, _)| *id)?;
            connections.remove(longest);
        }
        connections.next += 1;
        let id = connections.next;
        connections.open.insert(
            id,
            Usage {
                service,
                calls: 0,
                held_bytes: 0,
                idle_since: Instant::now(),
                waker: None,
                waits: false,
            },
        );
        Some(Slot { limit: Arc::clone(self), id })
    }

    fn connections(&self) -> MutexGuard<'_, Connections> {
        // No code under this lock panics half-way.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connections {
    fn remove(&mut self, id: u64) {
        let Some(mut removed) = self.open.remove(&id) else { return };
        if let Some(waker) = removed.waker.take() {
            waker.wake();
        }
        self.release(removed.service, removed.held_bytes);
    }

    fn held(&self, service: Service) -> usize {
        self.held_bytes.get(&service).copied().unwrap_or_default()
    }

    /// Frees bytes, and wakes the connections that wait for some.
    fn release(&mut self, service: Service, bytes: usize) {
        let held = self.held_bytes.entry(service).or_default();
        *held -= bytes;
        if bytes == 0 || *held >= SERVICE_BYTES_MAX || !self.waits {
            return;
        }
        self.waits = false;
        for waiting in self.open.values_mut().filter(|it| it.waits) {
            if waiting.service != service {
                self.waits = true;
                continue;
            }
            waiting.waits = false;
            if let Some(waker) = waiting.waker.take() {
                waker.wake();
            }
        }
    }
}

/// The slot of one connection. Dropping it frees it.
#[derive(Debug)]
pub(crate) struct Slot {
    limit: Arc<ConnectionLimit>,
    id: u64,
}

impl Slot {
    /// Whether the connection was evicted. If not, the task is woken when it is.
    pub(crate) fn is_evicted(&self, cx: &Context<'_>) -> bool {
        let mut connections = self.limit.connections();
        let Some(usage) = connections.open.get_mut(&self.id) else { return true };
        usage.wake_by(cx);
        false
    }

    /// Whether this many more bytes may be held. If not, the task is woken when that may have changed.
    pub(crate) fn may_hold(&self, more_bytes: usize, cx: &Context<'_>) -> bool {
        let mut connections = self.limit.connections();
        let Some(usage) = connections.open.get(&self.id) else { return true };
        let held_bytes = connections.held(usage.service);
        let may = usage.held_bytes + more_bytes <= SHARE_BYTES
            || held_bytes + more_bytes <= SERVICE_BYTES_MAX;
        if !may && let Some(usage) = connections.open.get_mut(&self.id) {
            usage.waits = true;
            usage.wake_by(cx);
            connections.waits = true;
        }
        may
    }

    /// Holds bytes of a frame that is being read.
    pub(crate) fn hold(&self, bytes: usize) {
        self.change(|usage| usage.held_bytes += bytes);
    }

    /// Frees bytes that [`hold`](Self::hold) reserved.
    pub(crate) fn release(&self, bytes: usize) {
        self.change(|usage| usage.held_bytes -= bytes);
    }

    /// Counts a new request. True if one more byte may be held; otherwise ask [`may_hold`](Self::may_hold).
    pub(crate) fn begin_call(&self, bytes: usize) -> bool {
        self.change(|usage| {
            usage.calls += 1;
            usage.held_bytes += bytes;
        })
    }

    /// Counts answered requests.
    pub(crate) fn end_calls(&self, calls: usize, bytes: usize, now: Instant) {
        self.change(|usage| {
            usage.calls -= calls;
            usage.held_bytes -= bytes;
            usage.idle_since = now;
        });
    }

    /// True if one more byte may be held after the change.
    fn change(&self, change: impl FnOnce(&mut Usage)) -> bool {
        let mut connections = self.limit.connections();
        let Some(usage) = connections.open.get_mut(&self.id) else { return true };
        let (service, before) = (usage.service, usage.held_bytes);
        change(usage);
        let after = usage.held_bytes;
        if after < before {
            connections.release(service, before - after);
            return true;
        }
        let held_bytes = connections.held_bytes.entry(service).or_default();
        *held_bytes += after - before;
        after < SHARE_BYTES || *held_bytes < SERVICE_BYTES_MAX
    }
}

impl Usage {
    fn wake_by(&mut self, cx: &Context<'_>) {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }
}

impl Drop for Slot {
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
        let take = || limit.take(Service::Kv);
        let (busy, idle, woken) = (take().unwrap(), take().unwrap(), take().unwrap());
        busy.begin_call(1);
        woken.begin_call(1);
        woken.end_calls(1, 1, Instant::now());
        let newcomer = take().unwrap();
        let evicted = [&busy, &idle, &woken].map(|slot| slot.is_evicted(&context()));
        assert_eq!(evicted, [false, true, false]);
        // An evicted slot changes no counts.
        idle.begin_call(7);
        drop(idle);
        woken.begin_call(1);
        newcomer.begin_call(1);
        assert!(take().is_none(), "each waits for an answer");
        drop(woken);
        assert!(take().is_some());
    }

    #[test]
    fn peers_are_never_evicted() {
        let limit = ConnectionLimit::new(1, false);
        let peer = limit.take(Service::Heartbeat).unwrap();
        assert!(limit.take(Service::Heartbeat).is_none());
        assert!(!peer.is_evicted(&context()));
    }

    #[test]
    fn large_clients_wait_and_small_ones_go_on() {
        let limit = ConnectionLimit::new(9, true);
        let [greedy, modest] = [(); 2].map(|()| limit.take(Service::Kv).unwrap());
        let other = limit.take(Service::Registry).unwrap();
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

//! The work that waits for the machine's thread. Each caller has its own queue, and the queues get time slices in turn,
//! so that no caller can delay consensus messages indefinitely. The transport limits the size of each caller's queue.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::format::PublicKey;

/// The time for which one queue is served in each turn.
const SLICE: Duration = Duration::from_millis(4);

/// If a single call takes longer than a slice, its queue is suspended for this multiple of the call's duration.
const REST_FACTOR: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    /// The messages and blocks from another machine. This queue is never suspended, because its processing time
    /// includes applying decided blocks, which is not the sender's fault.
    Machine(PublicKey),
    Writer(PublicKey),
    Unauthenticated,
}

#[derive(Debug)]
pub(super) struct Inbox<T> {
    inner: Mutex<Inner<T>>,
    arrived: Condvar,
}

#[derive(Debug)]
struct Inner<T> {
    /// The non-empty queues.
    queues: BTreeMap<Queue, VecDeque<T>>,
    resting: BTreeMap<Queue, Instant>,
    is_closed: bool,
}

impl<T> Inbox<T> {
    pub(super) fn new() -> Self {
        let inner = Inner { queues: BTreeMap::new(), resting: BTreeMap::new(), is_closed: false };
        Self { inner: Mutex::new(inner), arrived: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner<T>> {
        self.inner.lock()
    }

    pub(super) fn push(&self, queue: Queue, item: T) {
        self.lock().queues.entry(queue).or_default().push_back(item);
        self.arrived.notify_one();
    }

    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.arrived.notify_one();
    }

    /// Waits until some queues can be served, or until the deadline `until`. Returns `None` once the inbox is closed.
    pub(super) fn wait(&self, until: Instant) -> Option<Vec<Queue>> {
        let mut inner = self.lock();
        while !inner.is_closed {
            let now = Instant::now();
            inner.resting.retain(|_, end| *end > now);
            let awake = inner.queues.keys().filter(|queue| !inner.resting.contains_key(queue));
            let awake: Vec<_> = awake.copied().collect();
            if !awake.is_empty() || now >= until {
                return Some(awake);
            }
            let next = inner.resting.values().copied().fold(until, Instant::min);
            self.arrived.wait_until(&mut inner, next);
        }
        None
    }

    /// Serves a queue for one slice.
    pub(super) fn serve(&self, queue: Queue, mut handle: impl FnMut(T)) {
        let begun = Instant::now();
        while begun.elapsed() < SLICE {
            let Some(item) = self.pop(queue) else { return };
            let cpu_before = thread_time();
            handle(item);
            let took = thread_time() - cpu_before;
            if took > SLICE && !matches!(queue, Queue::Machine(_)) {
                self.lock().resting.insert(queue, Instant::now() + took * REST_FACTOR);
            }
        }
    }

    fn pop(&self, queue: Queue) -> Option<T> {
        let queues = &mut self.lock().queues;
        let waiting = queues.get_mut(&queue)?;
        let item = waiting.pop_front();
        if waiting.is_empty() {
            queues.remove(&queue);
        }
        item
    }
}

/// Returns the CPU time of this thread. Wall-clock time would be unfair, because a caller's queue could be suspended
/// for time that the system spent on another process.
fn thread_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

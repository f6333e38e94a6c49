//! The requests that wait for a block, and the calls that wait for those requests.

use std::collections::BTreeMap;

use quorate_protocol::time::{Millis, Moment};

use super::event::CallId;
use crate::format::{BLOCK_BYTES_MAX, BLOCK_REQUESTS_MAX, FORWARDED_MAX, Hash, PublicKey, Request};
use crate::state::{Eligibility, State};

/// The limits of the pool, per writer and in total. If a request exceeds a limit, its client is told to retry later.
/// Once the pool is half full, each writer is limited to one request in the pool.
const WRITER_BYTES_MAX: usize = 8 << 20;
const WRITER_REQUESTS_MAX: usize = 4 * BLOCK_REQUESTS_MAX;
const BYTES_MAX: usize = 256 << 20;
const REQUESTS_MAX: usize = 64 * BLOCK_REQUESTS_MAX;

/// The maximum number of calls that wait for one request. When another call arrives, it replaces the oldest call.
const CALLS_MAX: usize = 4;

/// A request is forwarded to the other machines after waiting this long, and then again every `FORWARD_INTERVAL`.
const FORWARD_AFTER: Millis = Millis(100);
const FORWARD_INTERVAL: Millis = Millis(2_000);

/// The pool holds verified requests that are eligible for the next block.
#[derive(Debug, Default)]
pub(super) struct Pool {
    waiting: BTreeMap<Hash, PooledRequest>,
    queues: BTreeMap<PublicKey, Queue>,
    arrivals: u64,
    bytes: usize,
}

#[derive(Debug)]
struct PooledRequest {
    request: Request,
    arrival: u64,
    forward_at: Moment,
    calls: Vec<CallId>,
}

/// The requests of one writer.
#[derive(Debug, Default)]
struct Queue {
    by_arrival: BTreeMap<u64, Request>,
    bytes: usize,
}

impl Pool {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns whether the pool contains this request with exactly this signature.
    pub(super) fn has(&self, request: &Request) -> bool {
        self.waiting
            .get(request.id())
            .is_some_and(|it| it.request.signature() == request.signature())
    }

    pub(super) fn has_room_for(&self, request: &Request) -> bool {
        let is_below = |part| self.bytes < BYTES_MAX / part && self.len() < REQUESTS_MAX / part;
        match self.queues.get(&request.writer) {
            None => is_below(1),
            Some(Queue { by_arrival, bytes }) => {
                is_below(2) && *bytes < WRITER_BYTES_MAX && by_arrival.len() < WRITER_REQUESTS_MAX
            }
        }
    }

    pub(super) fn insert(&mut self, now: Moment, request: &Request) {
        if self.waiting.contains_key(request.id()) {
            return;
        }
        self.arrivals += 1;
        self.bytes += request.bytes();
        let queue = self.queues.entry(request.writer).or_default();
        queue.bytes += request.bytes();
        queue.by_arrival.insert(self.arrivals, request.clone());
        let request = request.clone();
        let arrival = self.arrivals;
        let forward_at = now + FORWARD_AFTER;
        self.waiting.insert(
            *request.id(),
            PooledRequest { request, arrival, forward_at, calls: Vec::new() },
        );
    }

    /// Makes a call wait for a request in the pool. If too many calls now wait for the request, removes and returns the
    /// oldest call.
    pub(super) fn attach(&mut self, request: &Hash, call: CallId) -> Option<CallId> {
        let calls = &mut self.waiting.get_mut(request).expect("it was inserted").calls;
        calls.push(call);
        (calls.len() > CALLS_MAX).then(|| calls.remove(0))
    }

    /// Removes a request, and returns the calls that were waiting for it.
    pub(super) fn remove(&mut self, request: &Hash) -> Vec<CallId> {
        let Some(PooledRequest { request, arrival, calls, .. }) = self.waiting.remove(request)
        else {
            return Vec::new();
        };
        self.bytes -= request.bytes();
        let queue = self.queues.get_mut(&request.writer).expect("it is in its writer's queue");
        queue.bytes -= request.bytes();
        queue.by_arrival.remove(&arrival);
        if queue.by_arrival.is_empty() {
            self.queues.remove(&request.writer);
        }
        calls
    }

    /// Returns the requests that are no longer eligible for any block.
    pub(super) fn closed(&self, state: &State) -> Vec<Request> {
        let all = self.waiting.values().map(|it| &it.request);
        all.filter(|it| !matches!(state.eligibility(it), Eligibility::Open { .. }))
            .cloned()
            .collect()
    }

    /// Detaches and returns all waiting calls. The requests stay in the pool.
    pub(super) fn detach_all(&mut self) -> Vec<CallId> {
        self.waiting.values_mut().flat_map(|it| std::mem::take(&mut it.calls)).collect()
    }

    /// Selects the requests for a block: the oldest request of each writer, then the second oldest, and so on.
    pub(super) fn pick(&self, state: &State) -> Vec<Request> {
        let mut ranked = Vec::new();
        for queue in self.queues.values() {
            let mut used = 0;
            for (rank, (arrival, request)) in queue.by_arrival.iter().enumerate() {
                used += request.bytes() as u64;
                let Eligibility::Open { quota_left } = state.eligibility(request) else { continue };
                if used > quota_left || rank == BLOCK_REQUESTS_MAX {
                    break;
                }
                ranked.push((rank, arrival, request));
            }
        }
        ranked.sort_by_key(|(rank, arrival, _)| (*rank, *arrival));
        within_a_block(ranked.into_iter().map(|(_, _, request)| request).take(BLOCK_REQUESTS_MAX))
    }

    /// Returns the overdue requests to forward to the other machines. Only the oldest request of each writer is
    /// forwarded, and only for a limited number of writers. That is enough, because any pending request starts the
    /// timers of the other machines.
    pub(super) fn overdue(&mut self, now: Moment) -> Vec<Request> {
        let oldest = self.queues.values().filter_map(|queue| queue.by_arrival.values().next());
        let overdue = oldest.filter(|it| self.waiting[it.id()].forward_at <= now);
        let overdue = within_a_block(overdue.take(FORWARDED_MAX));
        for request in &overdue {
            let waiting = self.waiting.get_mut(request.id()).expect("it was just found");
            waiting.forward_at = now + FORWARD_INTERVAL;
        }
        overdue
    }
}

fn within_a_block<'a>(requests: impl Iterator<Item = &'a Request>) -> Vec<Request> {
    let mut taken = Vec::new();
    let mut bytes = 0;
    for request in requests {
        bytes += request.bytes();
        if bytes > BLOCK_BYTES_MAX {
            break;
        }
        taken.push(request.clone());
    }
    taken
}

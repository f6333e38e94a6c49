//! The state machine of a connection to one cluster: discovery, tokens, retries, backoff and deadlines.
//!
//! The state machine is pure: [`Core::step`] takes the time and an [`Event`], and returns [`Effect`]s. The library runs
//! it over sockets, and the simulator runs it over a simulated network. It implements the client side of "Answers" in
//! `docs/internals/protocol.md`.
//!
//! * `message`: requests, events and effects.
//! * `task`: the life cycle of one request. Implements exactly-once delivery.
//! * `to_coordinator`, `to_any_node`, `to_one_node`: the three ways to route a message and get its response.
//! * `context`: the state that those modules share.
//! * `discovery`: finds the cluster and its coordinator.
//! * `tokens`: the ids of changes.
//! * `preferences`: the order in which nodes are tried.
//! * `backoff`: the delays between attempts.

mod message;
mod task;
mod to_coordinator;
mod to_any_node;
mod to_one_node;
mod context;
mod discovery;
mod tokens;
mod preferences;
mod backoff;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::Principal;
use quorate_protocol::command::CommandError;
use quorate_protocol::ids::{ClientId, ClusterId, NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use self::context::{ConnectionState, Context, Input, WaitState};
use self::discovery::Discovery;
use self::task::Task;
use self::tokens::Tokens;
use crate::error::Error;
use crate::results::QueryResult;

pub use backoff::Backoff;
pub use discovery::explain_silence;
pub use message::{
    Address, CallId, Delivery, Effect, Event, Failure, FindAnswer, Outcome, Request, RequestId,
    Route,
};

/// The interval between two checks of the calls in flight. A call that is older than this counts as slow.
const CHECK_INTERVAL: Millis = Millis(100);

/// The parameters of a [`Core`].
#[derive(Clone, Debug)]
pub struct Config {
    /// The initial addresses, of servers, nodes or observers.
    pub given: Vec<Address>,
    /// The cluster id, if it is known in advance. Otherwise it is taken from the first discovery responses.
    pub cluster: Option<ClusterId>,
    /// The node in the same process, if any. Every discovery round queries it.
    pub own_node: Option<Address>,
    /// The client id used in all tokens. It must be unique among clients.
    pub client: ClientId,
    pub rng: SeededRng,
}

/// A client's connection to one cluster, without sockets or a clock.
#[derive(Debug)]
pub struct Core {
    shared: ConnectionState,
    requests: BTreeMap<RequestId, Pending>,
    /// The `wake_at` of every request that has one.
    timers: BTreeSet<(Moment, RequestId)>,
    /// The requests that wait for the end of a discovery round.
    awaiting_round: BTreeSet<RequestId>,
    /// The time of the next check, while there are calls to check.
    check_at: Option<Moment>,
}

#[derive(Debug)]
struct Pending {
    task: Task,
    waiting: WaitState,
}

impl Core {
    /// Creates a core. The first step starts the first discovery round.
    #[must_use]
    pub fn new(config: Config) -> Self {
        let Config { given, cluster, own_node, client, rng } = config;
        Self {
            shared: ConnectionState::new(
                Discovery::new(given, cluster, own_node),
                Tokens::new(client),
                rng,
            ),
            requests: BTreeMap::new(),
            timers: BTreeSet::new(),
            awaiting_round: BTreeSet::new(),
            check_at: None,
        }
    }

    /// Handles an event, and appends the effects. Afterwards, [`next_timer`](Self::next_timer) may have changed.
    pub fn step(&mut self, now: Moment, event: Event, effects: &mut Vec<Effect>) {
        let mut generation = self.shared.discovery.generation();
        match event {
            Event::Begin { id, request, deadline } => {
                let pending = Pending {
                    task: Task::new(request, now, self.shared.shard),
                    waiting: WaitState::new(deadline),
                };
                let earlier = self.requests.insert(id, pending);
                assert!(earlier.is_none(), "each request has its own id");
                self.drive(now, id, Input::Wake, effects);
            }
            Event::Cancel(id) => self.drive(now, id, Input::Cancel, effects),
            Event::Answered(call, answer) => {
                self.drive(now, call.request, Input::Answered(call, answer), effects);
            }
            Event::Stalled(call) => self.drive(now, call.request, Input::Stalled(call), effects),
            Event::Rerouted(call) => self.drive(now, call.request, Input::Rerouted(call), effects),
            Event::Unreachable(address) => self.report_unreachable(now, &address, effects),
            Event::Found(address, found) => {
                // Discovery detects a failed connection sooner than a probe does.
                if matches!(found, Err(Failure::Silent(_))) {
                    self.report_unreachable(now, &address, effects);
                }
                self.shared.discovery.record(now, address, found);
                if self.shared.discovery.is_round_complete() {
                    self.shared.discovery.end_round(now, effects);
                    for id in std::mem::take(&mut self.awaiting_round) {
                        self.drive(now, id, Input::Discovered, effects);
                    }
                }
            }
            Event::Timer => self.run_timers(now, effects),
        }
        while generation != self.shared.discovery.generation() {
            generation = self.shared.discovery.generation();
            let is_outdated =
                |waiting: &WaitState| waiting.follows.is_some_and(|it| it != generation);
            for id in self.requests_where(is_outdated) {
                self.drive(now, id, Input::NewCoordinator, effects);
            }
        }
        self.shared.discovery.begin_round_if_due(now, effects);
    }

    /// Returns when the next [`Event::Timer`] is due. Delivering it earlier is harmless.
    #[must_use]
    pub fn next_timer(&self) -> Option<Moment> {
        let request = self.timers.first().map(|(at, _)| *at);
        [request, self.check_at, self.shared.discovery.next_round()].into_iter().flatten().min()
    }

    /// The addresses of the known nodes and observers.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, Address> {
        self.shared.discovery.nodes()
    }

    /// Returns the address that the last discovery waited for, and for how much longer than for the first response.
    #[must_use]
    pub fn slowest_address(&self) -> Option<(Address, Millis)> {
        self.shared.discovery.slowest.clone()
    }

    /// Whether all given addresses are known to be those of nodes or observers.
    #[must_use]
    pub fn has_only_nodes(&self) -> bool {
        self.shared.discovery.has_only_nodes()
    }

    /// Addresses all further reads and changes to this shard. A cluster that has lost its state then refuses them.
    pub fn expect_shard(&mut self, shard: ShardId) {
        self.shared.shard = Some(shard);
    }

    /// Returns the message for a read that the caller sends by itself.
    pub(super) fn read_request(&self, read: Read, user: Option<Principal>) -> KvRequest {
        KvRequest::Read { read: Read { shard: self.shared.shard, ..read }, user }
    }

    /// Returns the outcome of such a read, or `None` if the read must be retried.
    pub(super) fn conclude_read(
        &mut self,
        response: KvResponse,
    ) -> Option<Result<QueryResult, Error>> {
        if let Some(refused) = response.refused() {
            return to_one_node::is_final(refused).then(|| Err(Error::Refused(refused.clone())));
        }
        let outcome = task::served(response, None, &mut self.shared);
        Some(outcome).filter(|it| !matches!(it, Err(Error::Failed(CommandError::Locked))))
    }

    /// Returns the newest revision seen in any response.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.shared.revision
    }

    fn report_unreachable(&mut self, now: Moment, address: &Address, effects: &mut Vec<Effect>) {
        for id in self.requests_where(|waiting| waiting.has_call_at(address)) {
            self.drive(now, id, Input::Unreachable, effects);
        }
    }

    fn run_timers(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now).map(|(_, id)| *id);
        for id in due.collect::<Vec<_>>() {
            self.drive(now, id, Input::Wake, effects);
        }
        if self.check_at.is_some_and(|at| at <= now) {
            self.check_calls(now, effects);
        }
    }

    /// Checks for slow calls. A slow call may be waiting at a replaced coordinator, or on a half-open connection.
    fn check_calls(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        self.check_at = None;
        let mut slow = BTreeSet::new();
        for Pending { waiting, .. } in self.requests.values() {
            for attempt in waiting.attempts.iter().filter(|attempt| attempt.is_checked) {
                self.check_at = Some(now + CHECK_INTERVAL);
                if now >= attempt.sent_at + CHECK_INTERVAL {
                    slow.insert(&attempt.address);
                    if waiting.follows.is_some() {
                        self.shared.discovery.ask_all_but_target(now, effects);
                    }
                }
            }
        }
        effects.extend(slow.into_iter().cloned().map(Effect::Check));
    }

    fn requests_where(&self, test: impl Fn(&WaitState) -> bool) -> Vec<RequestId> {
        self.requests.iter().filter(|(_, it)| test(&it.waiting)).map(|(id, _)| *id).collect()
    }

    /// Passes an input to a request, unless the request has finished.
    fn drive(&mut self, now: Moment, id: RequestId, input: Input, effects: &mut Vec<Effect>) {
        let Some(Pending { task, waiting }) = self.requests.get_mut(&id) else { return };
        // The outcome of an abandoned call may already have been on its way.
        let is_expected = match &input {
            Input::Answered(call, _) | Input::Stalled(call) | Input::Rerouted(call) => {
                waiting.has_call(*call)
            }
            Input::Discovered => waiting.awaits_round,
            _ => true,
        };
        if !is_expected {
            return;
        }
        if let Some(at) = waiting.wake_at {
            self.timers.remove(&(at, id));
        }
        match &input {
            Input::Wake => waiting.wake_at = None,
            Input::Cancel => waiting.is_cancelled = true,
            Input::Discovered => waiting.awaits_round = false,
            Input::Answered(call, _) => waiting.attempts.retain(|it| it.call != *call),
            _ => {}
        }
        let mut context = Context { now, id, shared: &mut self.shared, waiting, effects };
        if let Some(outcome) = task.handle(input, &mut context) {
            context.abandon_calls();
            self.requests.remove(&id);
            self.awaiting_round.remove(&id);
            return effects.push(Effect::Finish(id, outcome));
        }
        assert!(waiting.will_end(), "a request waits for a call or a timer");
        if let Some(at) = waiting.wake_at {
            self.timers.insert((at, id));
        }
        if waiting.awaits_round {
            self.awaiting_round.insert(id);
        }
        if self.check_at.is_none() && waiting.attempts.iter().any(|it| it.is_checked) {
            self.check_at = Some(now + CHECK_INTERVAL);
        }
    }
}

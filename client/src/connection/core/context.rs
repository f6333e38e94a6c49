//! The state that a request may use while it handles an input.

use quorate_protocol::command::Answer;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::discovery::Discovery;
use super::message::{Address, CallId, Effect, Failure, RequestId};
use super::preferences::Preferences;
use super::tokens::Tokens;
use crate::error::Error;

/// The minimum time between the start of a call and the request's deadline. If a call with less time fails, the failure
/// says nothing about the cluster.
pub(super) const TIME_MIN: Millis = Millis(20);

/// An input for one request.
#[derive(Debug)]
pub(super) enum Input {
    /// The request is starting, or its timer has fired.
    Wake,
    Cancel,
    Answered(CallId, Result<KvResponse, Failure>),
    Stalled(CallId),
    Rerouted(CallId),
    /// The node that the request is waiting for cannot be reached.
    Unreachable,
    /// The discovery round that the request was waiting for has ended.
    Discovered,
    /// Discovery has replaced the coordinator target that the request was using.
    NewCoordinator,
}

/// The result of an exchange: a response other than a refusal, or an error.
pub(super) type Reply = Result<(NodeId, KvResponse), Error>;

/// The state shared by all requests.
#[derive(Debug)]
pub(super) struct ConnectionState {
    pub(super) discovery: Discovery,
    pub(super) preferences: Preferences,
    pub(super) tokens: Tokens,
    pub(super) rng: SeededRng,
    /// The latest index known to be committed. New tokens use it as their start index.
    pub(super) committed: Option<Index>,
    /// The shard that reads and changes are meant for, once the cluster is known to be one.
    pub(super) shard: Option<ShardId>,
    pub(super) revision: Revision,
}

impl ConnectionState {
    pub(super) fn new(discovery: Discovery, tokens: Tokens, rng: SeededRng) -> Self {
        Self {
            discovery,
            preferences: Preferences::default(),
            tokens,
            rng,
            committed: None,
            shard: None,
            revision: Revision(0),
        }
    }

    pub(super) fn note_committed(&mut self, index: Index) {
        self.committed = self.committed.max(Some(index));
    }

    pub(super) fn note_answer(&mut self, entry_id: EntryId, answer: &Answer) {
        self.note_committed(entry_id.index);
        if let Answer::Txn(result) = answer {
            self.revision = self.revision.max(result.revision);
        }
    }
}

/// The calls, timers and other events that one request is waiting for.
#[derive(Debug)]
pub(super) struct WaitState {
    pub(super) deadline: Moment,
    pub(super) attempts: Vec<Attempt>,
    pub(super) wake_at: Option<Moment>,
    pub(super) awaits_round: bool,
    /// If set, the request is notified when the coordinator target with this generation is replaced.
    pub(super) follows: Option<u64>,
    /// The caller has stopped waiting and will not see the outcome.
    pub(super) is_cancelled: bool,
    calls: u32,
    last_sent_at: Moment,
}

/// A call in flight.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) call: CallId,
    pub(super) address: Address,
    pub(super) sent_at: Moment,
    /// Whether to probe the connection if the call is slow. Set if the request could be retried on another connection
    /// or node.
    pub(super) is_checked: bool,
}

impl WaitState {
    pub(super) fn new(deadline: Moment) -> Self {
        Self {
            deadline,
            attempts: Vec::new(),
            wake_at: None,
            awaits_round: false,
            follows: None,
            is_cancelled: false,
            calls: 0,
            last_sent_at: Moment(0),
        }
    }

    pub(super) fn has_call(&self, call: CallId) -> bool {
        self.attempts.iter().any(|attempt| attempt.call == call)
    }

    pub(super) fn has_call_at(&self, address: &str) -> bool {
        self.attempts.iter().any(|attempt| *attempt.address == *address)
    }

    /// Returns whether the request is guaranteed to receive another input.
    pub(super) fn will_end(&self) -> bool {
        self.wake_at.is_some() || !self.attempts.is_empty()
    }
}

pub(super) struct Context<'a> {
    pub(super) now: Moment,
    pub(super) id: RequestId,
    pub(super) shared: &'a mut ConnectionState,
    pub(super) waiting: &'a mut WaitState,
    pub(super) effects: &'a mut Vec<Effect>,
}

impl Context<'_> {
    pub(super) fn is_late(&self) -> bool {
        self.now >= self.waiting.deadline
    }

    /// Returns whether the last call started too close to the deadline for its failure to be meaningful.
    pub(super) fn had_no_time(&self) -> bool {
        self.waiting.last_sent_at + TIME_MIN > self.waiting.deadline
    }

    pub(super) fn since_last_call(&self) -> Millis {
        self.now.since(self.waiting.last_sent_at)
    }

    /// Calls a node, for at most `timeout` and at most until the request's deadline.
    pub(super) fn call(
        &mut self,
        to: &Address,
        request: &KvRequest,
        timeout: Option<Millis>,
        is_checked: bool,
    ) {
        let waiting = &mut *self.waiting;
        let deadline = timeout.map_or(waiting.deadline, |it| waiting.deadline.min(self.now + it));
        waiting.calls = waiting.calls.wrapping_add(1);
        waiting.last_sent_at = self.now;
        let call = CallId { request: self.id, number: waiting.calls };
        waiting.attempts.push(Attempt { call, address: to.clone(), sent_at: self.now, is_checked });
        self.effects.push(Effect::Call {
            call,
            to: to.clone(),
            request: request.clone(),
            deadline,
        });
    }

    pub(super) fn abandon_calls(&mut self) {
        let abandoned = self.waiting.attempts.drain(..);
        self.effects.extend(abandoned.map(|attempt| Effect::Abandon(attempt.call)));
    }

    /// Abandons the request's calls and clears everything that it waits for, before it moves to another step.
    pub(super) fn reset(&mut self) {
        self.abandon_calls();
        self.waiting.wake_at = None;
        self.waiting.awaits_round = false;
        self.waiting.follows = None;
    }

    /// Wakes the request at this time, or at its deadline if that is earlier.
    pub(super) fn wake_at(&mut self, at: Moment) {
        self.waiting.wake_at = Some(at.min(self.waiting.deadline));
    }

    /// Requests a discovery round. Wakes the request when the round ends, or at the request's deadline.
    pub(super) fn await_round(&mut self) {
        self.shared.discovery.refresh();
        self.waiting.awaits_round = true;
        self.waiting.wake_at = Some(self.waiting.deadline);
    }
}

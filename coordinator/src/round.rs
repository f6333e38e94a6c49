//! Read rounds: a majority of the members confirms each linearizable read.
//!
//! A round starts after its requests have arrived. It asks the members for the fingerprint of their state as of the
//! last entry that the local state has applied. When `w(n)` members, including this one, report the same fingerprint,
//! two things are certain: a majority holds the same state, and no other coordinator had taken over when the requests
//! arrived. All requests of the round are then answered from the local state.
//!
//! A member that serves reads locally compares the coordinator's fingerprint with its own. If that member and the
//! coordinator form a majority, as in a three-member view, the member's query needs no separate round.
//!
//! A keepalive needs only the second certainty, which any later append provides once `w(n)` members have acknowledged
//! it. So a keepalive does not wait for members that are slow to apply an entry.
//!
//! A member whose fingerprint differs from the majority's has a corrupt state, and must replace it with a snapshot from
//! the coordinator. If the coordinator differs from the majority, it resigns.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{Fingerprint, NodeId};
use quorate_protocol::invariant;
use quorate_protocol::rpc::kv::{Agreement, KeepAliveReply, KvResponse, Level, ReadReply, Refused};
use quorate_protocol::rpc::replica::{Append, Confirmed, Holds, RoundReply, TransferOrder};
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Members, View};
use quorate_store::{Action, Shares, Store};

use super::effect::Effect;
use super::event::{CallId, KeepAlive, Query, Sequence};
use super::leases::Leases;
use super::streams::{Streams, TRANSFER_ORDER_INTERVAL, transfer_order};
use super::takeover::RETRY_INTERVAL;
use super::{BATCH_INTERVAL_MIN, Core, Phase, StepContext};

/// The maximum number of requests that can wait for a round. Further requests are refused as busy.
pub const QUERIES_WAITING_MAX: usize = 1 << 16;
/// The maximum number of requests in one round. Further requests wait for the next round, so that writes are not
/// starved.
pub const ROUND_QUERIES_MAX: usize = 1_024;
/// The maximum number of rounds in flight. Requests that arrive in the meantime share the next round.
pub const ROUNDS_IN_FLIGHT_MAX: usize = 4;
/// The number of confirmed rounds that are remembered. They are needed to check late responses, which may reveal that a
/// member's state is corrupt.
pub const ROUNDS_CONFIRMED_MAX: usize = 16;
/// The longest time between two rounds. A round without requests still detects members whose state is corrupt or
/// missing.
pub const ROUND_INTERVAL_MAX: Millis = Millis(1_000);

#[derive(Clone, Debug)]
struct QueuedQuery {
    call: CallId,
    query: Query,
    deadline: Moment,
    /// The first append that is sent after the request has arrived.
    next_append: Sequence,
}

#[derive(Clone, Debug)]
struct Round {
    number: u64,
    /// The entry that this round checks. `ours` is the coordinator's fingerprint at that entry.
    at: EntryId,
    ours: Fingerprint,
    waiting: Vec<QueuedQuery>,
    answers: BTreeMap<NodeId, Holds>,
    begun: Moment,
    asked_at: Moment,
}

/// The rounds of a coordinator.
#[derive(Clone, Debug, Default)]
pub(super) struct Rounds {
    waiting: VecDeque<QueuedQuery>,
    running: VecDeque<Round>,
    /// The rounds that a majority has confirmed, each with the majority's fingerprint.
    confirmed: VecDeque<(u64, Fingerprint)>,
    next_number: u64,
    begun_at: Moment,
    /// The start of the current wait for a round to be decided. Set when a round starts, unless it is already set.
    /// Cleared whenever a round is decided.
    pub(super) unfinished_since: Option<Moment>,
    /// Members that were told to replace their state, and when.
    damaged: BTreeMap<NodeId, Moment>,
    /// The refusal of the last decided round, if states differed in it and none had a majority.
    disagreement: Option<Refused>,
    /// Whether a round has been confirmed since this node became the coordinator. Until then, its state may be a corrupt one.
    has_agreed: bool,
}

impl Rounds {
    /// Queues a request for the next round.
    fn enqueue(&mut self, waiting: QueuedQuery, effects: &mut Vec<Effect>) {
        if self.waiting.len() >= QUERIES_WAITING_MAX {
            effects.push(refuse(&waiting, Refused::Busy));
        } else {
            self.waiting.push_back(waiting);
        }
    }

    /// Whether a round is due: at least as many requests are waiting as are in flight, or some time has passed since
    /// the last round started. As with batches, fewer and larger rounds put less load on the members.
    fn is_due(&self, now: Moment) -> bool {
        let in_flight: usize = self.running.iter().map(|round| round.waiting.len()).sum();
        let has_rested =
            self.running.back().is_none_or(|round| now >= round.begun + BATCH_INTERVAL_MIN);
        let is_worth_it = self.waiting.len() >= in_flight || has_rested;
        let is_wanted = !self.waiting.is_empty() && is_worth_it;
        let is_overdue = now >= self.begun_at + ROUND_INTERVAL_MAX;
        is_wanted || is_overdue
    }

    /// Records a member's response. Responses from another epoch are ignored.
    pub(super) fn answer(
        &mut self,
        step: &mut StepContext<'_>,
        from: NodeId,
        header: &Append,
        answer: RoundReply,
    ) {
        let RoundReply { epoch, number, holds } = answer;
        if epoch != header.promise.epoch {
            return;
        }
        if holds == Holds::Nothing {
            // The member has no usable state. Without a snapshot transfer, there may never be a majority.
            self.replace(step, from, holds, header);
        }
        if let Some(round) = self.running.iter_mut().find(|round| round.number == number) {
            round.answers.insert(from, holds);
        } else if let Some((_, majority)) = self.confirmed.iter().find(|(it, _)| *it == number)
            && holds.differs(*majority)
        {
            self.replace(step, from, holds, header);
        }
    }

    /// Tells a member to replace its state with a snapshot from the coordinator. `holds` is what the member reported.
    fn replace(&mut self, step: &mut StepContext<'_>, node: NodeId, holds: Holds, header: &Append) {
        if self.damaged.get(&node).is_none_or(|at| step.now >= *at + TRANSFER_ORDER_INTERVAL) {
            self.damaged.insert(node, step.now);
            let order =
                TransferOrder { differs: holds != Holds::Nothing, ..transfer_order(header) };
            step.effects.push(Effect::TransferFrom { to: node, order });
        }
    }

    /// Keeps only the requests for which `stays` returns true, whether or not their round has started.
    fn retain(&mut self, mut stays: impl FnMut(&QueuedQuery) -> bool) {
        self.waiting.retain(&mut stays);
        for round in &mut self.running {
            round.waiting.retain(&mut stays);
        }
    }

    /// Refuses the requests whose deadline has passed.
    pub(super) fn expire(&mut self, step: &mut StepContext<'_>) {
        self.retain(|waiting| {
            let keep = step.now < waiting.deadline;
            if !keep {
                step.effects.push(refuse(waiting, Refused::NotServing));
            }
            keep
        });
        let is_young = |round: &Round| step.now < round.begun + ROUND_INTERVAL_MAX;
        self.running.retain(|round| !round.waiting.is_empty() || is_young(round));
    }

    /// Requeues the unanswered requests at the end of an epoch, for a round of the next epoch.
    pub(super) fn requeue(&mut self) {
        self.confirmed.clear();
        self.damaged.clear();
        self.unfinished_since = None;
        for round in std::mem::take(&mut self.running) {
            self.waiting.extend(round.waiting);
        }
    }

    /// Refuses every request, because this node is no longer the coordinator.
    pub(super) fn refuse_all(&mut self, refused: &Refused, effects: &mut Vec<Effect>) {
        self.requeue();
        self.disagreement = None;
        self.has_agreed = false;
        effects.extend(self.waiting.drain(..).map(|waiting| refuse(&waiting, refused.clone())));
    }
}

/// The local state is corrupt: it fails its own integrity check, or a majority holds a different state.
pub(super) struct OwnStateDamaged;

/// The outcome of a round so far.
enum RoundVerdict {
    Open,
    /// A majority holds the same state as the coordinator.
    Confirmed,
    /// A majority agrees on a different state.
    Contradicted,
    /// All members have responded, and no majority agrees.
    NoMajority,
}

impl Round {
    /// Sends the round to every other member that has acknowledged the round's entry and has not responded yet.
    fn ask(&self, step: &mut StepContext<'_>, view: &View, header: &Append, streams: &mut Streams) {
        let header = Append { committed: self.at, ..header.clone() };
        for node in view.members.iter().filter(|node| *node != view.coordinator) {
            let able = streams.peers.get(&node).is_some_and(|stream| stream.acked >= self.at);
            let answered = self.answers.get(&node).is_some_and(|holds| *holds != Holds::Unknown);
            if able && !answered {
                streams.send_round(step, node, &header, self.number);
            }
        }
    }

    /// Evaluates the responses so far. If `is_late`, does not wait for members that are still silent.
    fn verdict(&self, members: &Members, is_late: bool) -> RoundVerdict {
        let quorum = members.write_quorum();
        let agree = |fingerprint: Fingerprint| {
            self.answers.values().filter(|holds| **holds == Holds::State(fingerprint)).count()
        };
        if 1 + agree(self.ours) >= quorum {
            return RoundVerdict::Confirmed;
        }
        let contradicts = |holds: &Holds| match holds {
            Holds::State(theirs) => *theirs != self.ours && agree(*theirs) >= quorum,
            Holds::Unknown | Holds::Nothing => false,
        };
        if self.answers.values().any(contradicts) {
            return RoundVerdict::Contradicted;
        }
        let answered = self.answers.values().filter(|holds| **holds != Holds::Unknown).count() + 1;
        let awaited = if is_late { quorum } else { members.len() };
        if answered >= awaited {
            return RoundVerdict::NoMajority;
        }
        RoundVerdict::Open
    }

    /// Returns the members that have agreed and disagreed with the coordinator so far.
    fn agreement(&self, me: NodeId, members: &Members) -> Agreement {
        let holds = |node| self.answers.get(&node).copied();
        Agreement {
            agreed: members.filter(|it| it == me || holds(it) == Some(Holds::State(self.ours))),
            outvoted: members.filter(|it| holds(it).is_some_and(|it| it.differs(self.ours))),
            members: members.len() as u32,
        }
    }

    /// Answers all requests of the round from the local state.
    fn answer_all(
        &mut self,
        step: &mut StepContext<'_>,
        by: NodeId,
        members: &Members,
        leases: &mut Leases,
        shares: &mut Shares,
    ) -> Result<(), OwnStateDamaged> {
        let applied = step.replica.applied;
        let now = step.now;
        let Some(store) = step.replica.store else { return Err(OwnStateDamaged) };
        let agreement = self.agreement(by, members);
        for waiting in std::mem::take(&mut self.waiting) {
            let reply = match &waiting.query {
                Query::Read(who, txn) => {
                    shares.read(store, who, (txn, Level::Linearizable), now).map(|answer| {
                        let heard_ms_ago = None;
                        let agreement = agreement.clone();
                        KvResponse::Read(ReadReply::Served {
                            answer,
                            applied,
                            by,
                            heard_ms_ago,
                            agreement,
                        })
                    })
                }
                Query::KeepAlive(request) => Ok(keep_alive(now, request, leases, store)),
                Query::Confirm(_) => {
                    let agreement = agreement.clone();
                    let confirmed =
                        Confirmed { applied: self.at, fingerprint: self.ours, agreement };
                    step.effects.push(Effect::Confirm { call: waiting.call, reply: Ok(confirmed) });
                    continue;
                }
            };
            step.effects.push(match reply {
                Ok(reply) => Effect::Reply { call: waiting.call, reply },
                Err(refused) => refuse(&waiting, refused),
            });
        }
        if store.is_damaged() { Err(OwnStateDamaged) } else { Ok(()) }
    }

    fn refuse(&mut self, refused: &Refused, effects: &mut Vec<Effect>) {
        effects.extend(self.waiting.drain(..).map(|waiting| refuse(&waiting, refused.clone())));
    }

    fn holders(&self, me: NodeId) -> Vec<(NodeId, Option<Fingerprint>)> {
        let of = |holds: &Holds| match holds {
            Holds::State(fingerprint) => Some(*fingerprint),
            Holds::Unknown | Holds::Nothing => None,
        };
        let others = self.answers.iter().map(|(node, holds)| (*node, of(holds)));
        let mut holders: Vec<_> = others.chain([(me, Some(self.ours))]).collect();
        holders.sort_by_key(|(node, _)| *node);
        holders
    }
}

/// Answers a keepalive that a majority has confirmed.
fn keep_alive(now: Moment, request: &KeepAlive, leases: &mut Leases, store: &Store) -> KvResponse {
    let KeepAlive { who, lease, key, renew } = request;
    let action = if *renew { Action::UseLease(*lease) } else { Action::Inquire };
    KvResponse::KeepAlive(if let Err(denied) = store.authorize(who, action) {
        KeepAliveReply::Refused(Refused::Denied(denied))
    } else if let Err(error) = store.owns_key(key.as_ref()) {
        KeepAliveReply::Failed(error)
    } else {
        leases.keep_alive(now, *lease, *renew, store)
    })
}

fn refuse(waiting: &QueuedQuery, refused: Refused) -> Effect {
    let call = waiting.call;
    let reply = match waiting.query {
        Query::Read(..) => KvResponse::Read(ReadReply::Refused(refused)),
        Query::KeepAlive(_) => KvResponse::KeepAlive(KeepAliveReply::Refused(refused)),
        Query::Confirm(_) => return Effect::Confirm { call, reply: Err(refused) },
    };
    Effect::Reply { call, reply }
}

impl Core {
    /// Returns the refusal that reads and writes get, if the members do not agree on the state.
    #[must_use]
    pub fn disagreement(&self) -> Option<&Refused> {
        self.rounds.disagreement.as_ref()
    }

    /// Tells the fair shares that the reads so far have ended.
    pub fn worked_until(&mut self, now: Moment) {
        self.shares.worked_until(now);
    }

    /// Starts and evaluates rounds.
    pub(super) fn run_rounds(
        &mut self,
        step: &mut StepContext<'_>,
        header: &Append,
    ) -> Result<(), OwnStateDamaged> {
        self.begin_rounds(step, header)?;
        self.judge_rounds(step, header)?;
        // A decided round frees a slot for another round, which a view with one member can decide immediately.
        self.begin_rounds(step, header)?;
        self.judge_rounds(step, header)
    }

    /// Starts rounds for the waiting requests, if any are due.
    fn begin_rounds(
        &mut self,
        step: &mut StepContext<'_>,
        header: &Append,
    ) -> Result<(), OwnStateDamaged> {
        let rounds = &mut self.rounds;
        while rounds.running.len() < ROUNDS_IN_FLIGHT_MAX && rounds.is_due(step.now) {
            let ours = step.replica.fingerprint().ok_or(OwnStateDamaged)?;
            rounds.next_number += 1;
            rounds.begun_at = step.now;
            rounds.unfinished_since.get_or_insert(step.now);
            let count = rounds.waiting.len().min(ROUND_QUERIES_MAX);
            let round = Round {
                number: rounds.next_number,
                at: step.replica.applied,
                ours,
                waiting: rounds.waiting.drain(..count).collect(),
                answers: BTreeMap::new(),
                begun: step.now,
                asked_at: step.now,
            };
            round.ask(step, &self.view, header, &mut self.streams);
            rounds.running.push_back(round);
        }
        Ok(())
    }

    /// Evaluates the running rounds, and answers the requests of those that are decided.
    fn judge_rounds(
        &mut self,
        step: &mut StepContext<'_>,
        header: &Append,
    ) -> Result<(), OwnStateDamaged> {
        let Self { rounds, view, me, .. } = self;
        let mut running = std::mem::take(&mut rounds.running);
        let mut soundness = Ok(());
        running.retain_mut(|round| {
            let is_late = step.now >= round.begun + self.settings.suspect_after_ms;
            match round.verdict(&view.members, is_late) {
                RoundVerdict::Open => return true,
                RoundVerdict::Confirmed => {
                    let from_members =
                        round.answers.keys().all(|node| view.members.contains(*node));
                    invariant!(from_members, "INV-4: only members confirm a round");
                    invariant!(
                        round.at.epoch >= view.epoch,
                        "a round confirms the barrier or more"
                    );
                    if let Err(damaged) = round.answer_all(
                        step,
                        *me,
                        &view.members,
                        &mut self.leases,
                        &mut self.shares,
                    ) {
                        soundness = Err(damaged);
                    }
                    rounds.disagreement = None;
                    rounds.has_agreed = true;
                    rounds.confirmed.push_back((round.number, round.ours));
                    for (node, holds) in
                        round.answers.iter().filter(|(_, it)| it.differs(round.ours))
                    {
                        rounds.replace(step, *node, *holds, header);
                    }
                }
                RoundVerdict::Contradicted => {
                    soundness = Err(OwnStateDamaged);
                    round.refuse(&Refused::Damaged, step.effects);
                }
                RoundVerdict::NoMajority => {
                    let refused = Refused::NoMajority { holders: round.holders(*me) };
                    round.refuse(&refused, step.effects);
                    // A member without a state gets a copy, which ends the failures.
                    rounds.disagreement =
                        round.answers.values().any(|it| it.differs(round.ours)).then_some(refused);
                }
            }
            rounds.unfinished_since = None;
            false
        });
        rounds.running = running;
        let surplus = rounds.confirmed.len().saturating_sub(ROUNDS_CONFIRMED_MAX);
        rounds.confirmed.drain(..surplus);
        soundness
    }

    /// Sends rounds to the members that could not be asked before, or whose call has failed.
    pub(super) fn repeat_rounds(&mut self, step: &mut StepContext<'_>, header: &Append) {
        for round in &mut self.rounds.running {
            if step.now >= round.asked_at + RETRY_INTERVAL {
                round.asked_at = step.now;
                round.ask(step, &self.view, header, &mut self.streams);
            }
        }
    }

    /// Answers the keepalives that arrived before an append which a majority has acknowledged. Like rounds, one step answers
    /// only so many.
    pub(super) fn confirm_keepalives(&mut self, step: &mut StepContext<'_>) {
        let Self { rounds, streams, view, leases, .. } = self;
        let Some(store) = step.replica.store.filter(|store| !store.is_damaged()) else { return };
        let is_disputed = |round: &Round| round.answers.values().any(|it| it.differs(round.ours));
        if !rounds.has_agreed
            || rounds.disagreement.is_some()
            || rounds.running.iter().any(is_disputed)
        {
            // The local state may be the corrupt one, so only a round can confirm a keepalive.
            return;
        }
        let followed = streams.followed_by_quorum(&view.members);
        let mut left = ROUND_QUERIES_MAX * ROUNDS_IN_FLIGHT_MAX;
        rounds.retain(|waiting| match &waiting.query {
            Query::KeepAlive(request) if waiting.next_append <= followed && left > 0 => {
                left -= 1;
                let reply = keep_alive(step.now, request, leases, store);
                step.effects.push(Effect::Reply { call: waiting.call, reply });
                false
            }
            _ => true,
        });
    }

    /// Returns whether the coordinator and `node` form a majority, and both follow the current view. `ours` is the
    /// local replica's promise, and `theirs` is the promise of `node`.
    fn is_majority_with(&self, (node, theirs): (NodeId, Promise), ours: Promise) -> bool {
        let View { members, .. } = &self.view;
        let both_follow = ours == self.view.promise() && theirs == ours;
        let is_other_member = node != self.me && members.contains(node);
        let are_enough = members.write_quorum() <= 2;
        self.is_serving() && both_follow && is_other_member && are_enough
    }

    /// Handles a request whose result a majority must confirm.
    pub(super) fn query(
        &mut self,
        step: &mut StepContext<'_>,
        call: CallId,
        query: Query,
        deadline: Moment,
    ) {
        let waiting =
            QueuedQuery { call, query, deadline, next_append: self.streams.next_sequence };
        if matches!(self.phase, Phase::Idle) {
            step.effects.push(refuse(&waiting, Refused::NotCoordinator { hint: None }));
        } else if let Query::Confirm(Some(follower)) = waiting.query
            && self.is_majority_with(follower, step.replica.promised)
            && step.replica.applied.epoch == self.view.epoch
            && let Some(fingerprint) = step.replica.fingerprint()
        {
            // The follower answers its reads only if its own state has this fingerprint.
            let agreed = [self.me, follower.0].into_iter().collect();
            let members = self.view.members.len() as u32;
            let agreement = Agreement { agreed, outvoted: Members::default(), members };
            let confirmed = Confirmed { applied: step.replica.applied, fingerprint, agreement };
            step.effects.push(Effect::Confirm { call, reply: Ok(confirmed) });
        } else {
            self.rounds.enqueue(waiting, step.effects);
        }
    }
}

#![doc = include_str!("../README.md")]
//!
//! The [`Core`] is pure: `(now, event, own replica) -> effects`.
//!
//! * [`event`]: the inputs, and the data that the core may read.
//! * [`effect`]: the outputs.
//! * [`takeover`]: the steps from an appointment to an active view.
//! * [`order`]: turns requests into entries, and the results of entries into responses.
//! * [`queue`]: decides which user's request is ordered next.
//! * [`streams`], [`stream`], [`recent`]: send entries to members and learners.
//! * [`round`]: confirms reads and keepalives with a majority.
//! * `opening`: the commands that precede the first request of a new cluster or history.
//! * `leases`, `history`: expire leases, and compact old history.
//! * `observer_mark`: marks the layer records that come from an observer.
//! * `report`: tells the server which nodes are live, and learns the settings and the directory from it.
//! * `progress`: decides when the coordinator is stuck, and resigns.
//! * [`members`]: decides which nodes to evict and which to admit.
//!
//! This file decides which entries are committed.

pub mod event;
pub mod effect;
pub mod takeover;
pub mod order;
pub mod queue;
pub mod streams;
pub mod stream;
pub mod recent;
pub mod round;
mod opening;
mod leases;
mod history;
mod observer_mark;
mod report;
mod progress;
pub mod members;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::events::TakeoverReason;
use quorate_protocol::ids::{Epoch, LeaseId, NodeId};
use quorate_protocol::invariant;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{Append, Appended, Prepared};
use quorate_protocol::settings::{Patterns, Settings};
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Members, View};
use quorate_store::Shares;

use effect::Effect;
use event::{EntryApplied, Event, OwnReplica, Sequence};
use history::History;
use leases::Leases;
use members::Membership;
use opening::Opening;
use order::Orderer;
use round::{OwnStateDamaged, Rounds};
use streams::Streams;
use takeover::Phase;

/// The shortest time between two small batches, and between the starts of two small read rounds.
pub const BATCH_INTERVAL_MIN: Millis = Millis(1);

/// The context of one step of the core: the current time, the local replica, and the effects produced so far.
struct StepContext<'a> {
    now: Moment,
    replica: &'a OwnReplica<'a>,
    effects: &'a mut Vec<Effect>,
}

/// The coordinator of one node. It lives as long as the node's process, through any number of appointments.
#[derive(Clone, Debug)]
pub struct Core {
    me: NodeId,
    settings: Settings,
    patterns: Patterns,
    phase: Phase,
    /// When to retry the last call of a takeover. `None` while the local log is writing pulled entries.
    retry_at: Option<Moment>,
    /// The newest view that this coordinator was appointed to.
    view: View,
    /// The promises received for `view` so far.
    prepared: BTreeMap<NodeId, Prepared>,
    /// The members of the active view. Until `view` is activated, that is the previous view.
    active: Members,
    /// The first entry of this coordinator's epoch.
    barrier: EntryId,
    /// The last committed entry (INV-5). Never decreases.
    committed: EntryId,
    /// The last entry that the local state had applied at the takeover. Until activation, appends report only this
    /// entry as committed.
    applied_before: EntryId,
    /// When the last batch was sent.
    ordered_at: Moment,
    orderer: Orderer,
    /// The cost that each user has incurred with changes and majority reads.
    shares: Shares,
    streams: Streams,
    rounds: Rounds,
    opening: Opening,
    leases: Leases,
    history: History,
    membership: Membership,
    /// The last time that the coordinator made progress or was idle. Progress means that an entry was committed, or
    /// that a lagging member caught up further.
    progress_at: Moment,
    /// When the other members first committed an entry without the local log, since that log last responded.
    outrun_at: Option<Moment>,
    /// The entry that the last [`Event::Applied`] has named, and whether the event before had named it too.
    last_applied: (EntryId, bool),
    reported_at: Moment,
    resigned_at: Option<Moment>,
    server_failures: u32,
    stopping: bool,
}

impl Core {
    /// Creates a coordinator that has not been appointed yet.
    #[must_use]
    pub fn new(me: NodeId, settings: Settings) -> Self {
        Self {
            me,
            patterns: Patterns::compile(&settings)
                .expect("settings are checked where they are set"),
            settings,
            phase: Phase::default(),
            retry_at: None,
            view: View::default(),
            prepared: BTreeMap::new(),
            active: Members::default(),
            barrier: EntryId::ZERO,
            committed: EntryId::ZERO,
            applied_before: EntryId::ZERO,
            ordered_at: Moment::default(),
            orderer: Orderer::default(),
            shares: Shares::default(),
            streams: Streams::new(me),
            rounds: Rounds::default(),
            opening: Opening::default(),
            leases: Leases::default(),
            history: History::default(),
            membership: Membership::default(),
            progress_at: Moment::default(),
            outrun_at: None,
            last_applied: (EntryId::ZERO, false),
            reported_at: Moment::default(),
            resigned_at: None,
            server_failures: 0,
            stopping: false,
        }
    }

    /// Handles one event and appends the resulting effects.
    pub fn step(
        &mut self,
        now: Moment,
        event: Event,
        replica: &OwnReplica<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let step = &mut StepContext { now, replica, effects };
        match event {
            // Ignore responses to calls from an earlier epoch.
            Event::Prepared { epoch, .. } | Event::Pulled { epoch, .. }
                if epoch != self.view.epoch => {}
            Event::Appointed(appointment) => self.appointed(step, *appointment),
            Event::Change { call, author, change, deadline } => {
                if matches!(self.phase, Phase::Idle) {
                    step.effects.push(order::refuse(call, Refused::NotCoordinator { hint: None }));
                } else if let Some(refused) = self.disagreement() {
                    // The result would come from a state that may be the corrupt one.
                    step.effects.push(order::refuse(call, refused.clone()));
                } else {
                    self.orderer.enqueue(call, (author, change), deadline, step.effects);
                }
            }
            Event::Query { call, query, deadline } => self.query(step, call, query, deadline),
            Event::Prepared { from, answer: Some(answer), .. } => self.prepared(step, from, answer),
            // The call is retried on a later tick.
            Event::Prepared { answer: None, .. } => {}
            Event::Appended { from, sequence, epoch, answer } => {
                self.appended(step, from, sequence, epoch, answer.as_ref());
            }
            Event::Pulled { from, answer, .. } => self.pulled(step, from, answer),
            Event::Copied { done } => self.copied(step, done),
            Event::Transferring { node } => self.transferring(step, node),
            Event::Applied { through, replies } => self.applied(step, through, replies),
            Event::ServerAnswered(request, answer) => {
                self.server_answered(step, request, answer.map(|answer| *answer));
            }
            Event::Reported(report) => self.reported(step, report),
            Event::Leaving { node, leaving } => self.leaving(now, node, leaving),
            Event::Stop => self.stop(step),
            Event::Drained => self.drained(step),
            Event::Tick => self.tick(step),
        }
    }

    /// Returns the template for appends. The caller fills in `prev`, `batch` and `round`.
    fn header(&self) -> Append {
        Append {
            promise: self.view.promise(),
            prev: EntryId::ZERO,
            batch: Bytes::new(),
            committed: if self.is_activated() { self.committed } else { self.applied_before },
            round: None,
        }
    }

    /// Returns the template for appends to other nodes. No other node may apply an entry before the local state has
    /// (INV-11). Otherwise a nearby read could return a newer value than a later read at the coordinator.
    fn header_for_others(&self, replica: &OwnReplica<'_>) -> Append {
        let header = self.header();
        Append { committed: header.committed.min(replica.applied), ..header }
    }

    /// Whether the local state is in the middle of an entry that takes several slices.
    fn applies_long_entry(&self, replica: &OwnReplica<'_>) -> bool {
        self.last_applied == (replica.applied, true) && replica.applied < self.committed
    }

    /// Handles entries that the local state has applied.
    fn applied(
        &mut self,
        step: &mut StepContext<'_>,
        through: EntryId,
        replies: Vec<EntryApplied>,
    ) {
        self.last_applied = (through, through == self.last_applied.0);
        if matches!(self.phase, Phase::Finishing) {
            // After a restart, there may be many entries to apply. Applying them counts as progress, because resigning
            // would not help: another node would take just as long.
            self.progress_at = step.now;
        }
        for lease in self.orderer.applied(step, through, replies, &mut self.shares) {
            self.leases.learn(step.now, lease, step.replica.store);
        }
        self.try_serve(step);
    }

    /// Handles a response from the server. Ignores responses to calls from an earlier epoch.
    fn server_answered(
        &mut self,
        step: &mut StepContext<'_>,
        request: RegistryRequest,
        answer: Option<RegistryResponse>,
    ) {
        use {RegistryRequest as Asked, RegistryResponse as Answer};
        let epoch = self.view.epoch;
        match (request, answer) {
            (Asked::Activate { view }, Some(Answer::Activate(answer))) if view.epoch == epoch => {
                self.activation(step, answer);
            }
            (Asked::ProposeMembers { proposal }, Some(Answer::ProposeMembers(answer)))
                if proposal.epoch == epoch =>
            {
                self.proposed(step, answer);
            }
            (Asked::ReportLive { live }, answer)
                if live.claim.epoch == epoch && self.is_activated() =>
            {
                match answer {
                    Some(Answer::ReportLive(answer)) => self.live(step, answer),
                    _ => self.server_failures = self.server_failures.saturating_add(1),
                }
            }
            // A coordinator sends no reports before its activation, so only this response tells it of its successor.
            (_, Some(Answer::Resign(Err(RegistryError::Stale { newest, .. }))))
                if !self.is_serving() && newest.epoch > epoch && newest.coordinator != self.me =>
            {
                self.step_down(Some(newest), step.effects);
            }
            // If the resignation was lost, nobody else reports this node, because it still sends heartbeats.
            (_, Some(Answer::CheckIn(Ok(known))))
                if matches!(self.phase, Phase::Idle)
                    && known.newest == (Promise { epoch, coordinator: self.me }) =>
            {
                let reason =
                    if self.stopping { TakeoverReason::Stopping } else { TakeoverReason::Stuck };
                self.resign(step, reason);
            }
            (_, Some(Answer::Settings(Ok(settings)))) => self.learn_settings(settings),
            // If the response was lost, the call is retried on a later tick.
            _ => {}
        }
    }

    /// Handles a node's response to an append, which may be from an earlier epoch. Only `Held` counts towards a quorum
    /// (INV-4).
    fn appended(
        &mut self,
        step: &mut StepContext<'_>,
        from: NodeId,
        sequence: Sequence,
        epoch: Epoch,
        answer: Option<&Appended>,
    ) {
        if let Some(Appended::Held { last, round, .. }) = answer {
            if from == self.me {
                self.outrun_at = None;
            }
            if let Some(round) = *round
                && self.view.members.contains(from)
            {
                let header = self.header();
                self.rounds.answer(step, from, &header, round);
            }
            if from == self.me && matches!(self.phase, Phase::Pulling { .. }) {
                return self.continue_pull(step);
            }
            if round.is_none() {
                self.note_if_applying(step.now, from);
            }
            if self.streams.answered(step, from, sequence, answer) {
                if from != self.me && *last < self.barrier.max(self.committed) {
                    self.catches_up(step, from);
                }
                self.try_activate(step);
                self.advance(step);
            }
            return;
        }
        self.streams.answered(step, from, sequence, answer);
        if from == self.me && epoch == self.view.epoch {
            self.retry_pull(step);
        }
        if let Some(Appended::Refused(refused)) = answer {
            self.refused(step, *refused);
        }
    }

    /// Steps down if the local replica has promised to follow another coordinator. This coordinator must stop counting
    /// the local replica towards quorums, or a read round could miss newer writes.
    fn step_down_if_fenced(&mut self, step: &mut StepContext<'_>) -> bool {
        let promised = step.replica.promised;
        let fenced = !promised.admits(&self.view.promise());
        if fenced {
            self.step_down(Some(promised), step.effects);
        }
        fenced
    }

    /// Handles a node's refusal. Steps down if the node has promised a higher epoch.
    fn refused(&mut self, step: &mut StepContext<'_>, refused: ReplicaRefused) {
        let ReplicaRefused::Fenced { promised } = refused else { return };
        let ours = self.view.promise();
        if promised.coordinator == self.me && promised.epoch > ours.epoch {
            // The higher epoch is our own proposal, whose response is late or was lost. Send the proposal again.
            return self.propose_again(step);
        }
        let has_other_coordinator =
            promised.epoch == ours.epoch && promised.coordinator != ours.coordinator;
        let deposed = promised.epoch > ours.epoch || has_other_coordinator;
        if deposed {
            self.step_down(Some(promised), step.effects);
        }
    }

    /// Advances the last committed entry, and tells the local replica to apply up to it.
    fn advance(&mut self, step: &mut StepContext<'_>) {
        if !self.is_activated() {
            return;
        }
        let held = self.streams.held_by_quorum(&self.view.members);
        // Entries of older epochs are committed only by committing the barrier that follows them, never by counting
        // their replicas.
        if held >= self.barrier && held > self.committed {
            let holds = |node| self.streams.peers.get(&node).is_some_and(|it| it.acked >= held);
            let holders = self.view.members.filter(holds);
            let members = &self.view.members;
            invariant!(
                holders.len() >= members.write_quorum(),
                "INV-4: only {holders} hold {held}"
            );
            invariant!(self.active == *members, "INV-5: only an active view commits");
            self.committed = held;
            self.progress_at = step.now;
            if !holders.contains(self.me) {
                self.outrun_at.get_or_insert(step.now);
            }
            let header = self.header();
            self.streams.notify_own_replica(step, &header);
        }
        self.try_serve(step);
    }

    /// Sends batches and read rounds, after all ready events have been handled.
    fn drained(&mut self, step: &mut StepContext<'_>) {
        if self.step_down_if_fenced(step) {
            return;
        }
        if matches!(self.phase, Phase::Idle | Phase::Preparing | Phase::Pulling { .. }) {
            return;
        }
        if self.is_activated() && step.replica.fingerprint().is_none() {
            return self.resign_damaged(step);
        }
        let header = self.header_for_others(step.replica);
        if self.is_serving() {
            if let Err(OwnStateDamaged) = self.run_rounds(step, &header) {
                return self.resign_damaged(step);
            }
            if self.may_order(step) {
                let tail = EntryId { epoch: self.view.epoch, ..self.streams.tail };
                invariant!(self.streams.tail == tail, "INV-1: an epoch continues from its barrier");
                let limits = &self.patterns;
                let batch = self.orderer.order(step, tail, limits, &mut self.shares);
                if batch.last > tail {
                    self.ordered_at = step.now;
                }
                self.streams.push(step, &header, batch);
            }
        }
        self.streams.pump_all(step, &header);
        if self.is_serving() && !self.orderer.has_work() {
            self.streams.notify_others(step, &header);
        }
    }

    /// Discards the local state and resigns, because the state is corrupt or differs from the majority's.
    fn resign_damaged(&mut self, step: &mut StepContext<'_>) {
        step.effects.push(Effect::DiscardState);
        self.resign(step, TakeoverReason::Damaged);
        self.step_down(None, step.effects);
    }

    /// Returns whether to send the waiting requests as a batch now.
    ///
    /// Each batch costs every member a sync, so a batch is sent when at least as many requests are waiting as are in
    /// flight. If members are far away and commits are slow, a small batch is also sent once the local log holds all
    /// earlier entries and [`BATCH_INTERVAL_MIN`] has passed. A stalled local log does not block commits while the
    /// other members form a majority. [`Recent`](recent::Recent) limits how far the local log may lag.
    fn may_order(&self, step: &mut StepContext<'_>) -> bool {
        if !self.orderer.has_work() || !step.replica.has_room || self.waits_for_room(step.now) {
            return false;
        }
        let in_own_log = self.streams.own_acked();
        let has_rested =
            in_own_log >= self.streams.tail && step.now >= self.ordered_at + BATCH_INTERVAL_MIN;
        let is_due = has_rested || self.orderer.has_as_many_as_in_flight(self.committed);
        is_due && !self.streams.recent.is_too_far_behind(in_own_log)
    }

    fn tick(&mut self, step: &mut StepContext<'_>) {
        if self.step_down_if_fenced(step) {
            return;
        }
        self.orderer.expire(step);
        self.rounds.expire(step);
        self.tick_takeover(step);
        self.try_serve(step);
        if matches!(self.phase, Phase::Idle | Phase::Preparing | Phase::Pulling { .. }) {
            return;
        }
        let header = self.header_for_others(step.replica);
        self.streams.tick(step, &self.settings, &header);
        if self.is_activated() {
            self.resign_if_stuck(step);
            // Applying the last entries can take long, and the server must not take the members for silent meanwhile.
            if step.now >= self.reported_at + self.settings.update_interval_ms {
                self.report_live(step);
            }
        }
        if !self.is_serving() {
            return;
        }
        self.confirm_keepalives(step);
        self.repeat_rounds(step, &header);
        let history = self.history.compact(step.now, step.replica, &self.settings);
        for (lease, revoke) in self.leases.expired(step.now, step.replica.store) {
            self.orderer.expire_lease(lease, revoke, step.replica.store);
        }
        self.orderer.own.extend(history);
        self.consider_members(step);
    }

    /// Returns when the next lease expires, unless it is renewed.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Moment> {
        self.leases.next_expiry().filter(|_| self.is_serving())
    }

    /// Returns when the given lease expires, unless it is renewed.
    #[must_use]
    pub fn expiry_of(&self, lease: LeaseId) -> Option<Moment> {
        self.leases.expiry_of(lease)
    }

    fn learn_settings(&mut self, settings: Settings) {
        if settings.version > self.settings.version
            && let Ok(patterns) = Patterns::compile(&settings)
        {
            self.patterns = patterns;
            self.settings = settings;
        }
    }

    /// Handles a planned stop. The coordinator resigns, but keeps accepting requests until its successor's `prepare`
    /// fences it off.
    fn stop(&mut self, step: &mut StepContext<'_>) {
        self.stopping = true;
        if !matches!(self.phase, Phase::Idle) {
            self.resign(step, TakeoverReason::Stopping);
        }
    }

    /// Stops coordinating. Requests that are already in the log may still be committed. Requests that are still queued
    /// are refused.
    fn step_down(&mut self, by: Option<Promise>, effects: &mut Vec<Effect>) {
        if matches!(self.phase, Phase::Idle) {
            return;
        }
        self.phase = Phase::Idle;
        let hint = by.and_then(|promise| {
            let known = self.membership.nodes.get(&promise.coordinator)?;
            Some((promise.coordinator, known.address.clone()))
        });
        let refused = Refused::NotCoordinator { hint };
        // The order matters, because a waiting request may be the retry of an ordered one.
        self.orderer.refuse_waiting(&refused, effects);
        self.orderer.abandon_ordered(effects);
        self.rounds.refuse_all(&refused, effects);
        self.streams.reset();
        self.leases = Leases::default();
        self.history = History::default();
        self.membership.reset();
        self.resigned_at = None;
        self.outrun_at = None;
        self.server_failures = 0;
        effects.push(Effect::SteppedDown { epoch: self.view.epoch });
    }

    /// The node that this coordinator runs on.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// The newest settings that the server has confirmed.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The newest view this coordinator was appointed to.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the last entry that this coordinator knows to be committed.
    #[must_use]
    pub fn committed(&self) -> EntryId {
        self.committed
    }
}

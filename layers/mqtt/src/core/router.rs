//! The router, which does the work that one gateway performs on behalf of all gateways.
//!
//! Each of the router's transactions is based on one record, and commits only if that record is unchanged. No action is
//! therefore applied twice, even with two routers or after an unknown outcome. Electing a single router only avoids
//! duplicate work.

use std::collections::VecDeque;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Compare, Operation, Put, Range, Relation, SetCursor, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::agenda::Agenda;
use super::counts::Dropped;
use super::eviction::{Eviction, Outcome};
use super::io::{Failure, Reply, Request, Requester};
use super::message::Place;
use super::mirror::{Mirror, MqttSession, Update};
use super::records::{self, End, Head, Lost, SessionId, SessionPart, SessionRecord};
use super::shared::BrokerState;
use super::sweeper::Sweeper;
use super::work::{ITEM_NS, TurnQueue};

/// The cursor that preserves the history for the next router while no gateway runs.
pub const CURSOR: &str = "quorate.mqtt";

/// The maximum number of messages that one transaction writes to the log, and their approximate maximum size.
const ROUTED_MAX: usize = 1_536;
const ROUTED_BYTES_MAX: usize = 4 << 20;

/// The maximum number of messages, and of runs of neighbouring messages, that one transaction deletes.
const DELETED_MAX: usize = 4_096;
const RUNS_MAX: usize = 512;

/// The maximum number of sessions whose loss one transaction records.
const LOSERS_MAX: usize = 128;

/// The length of the router's turns for finding garbage, for an eviction and for routing, in ordinary turns.
const TURN_LENGTH: u64 = 5;

const SWEEP_INTERVAL: Millis = Millis(250);

/// Without messages, the cursor advances after this delay, if it lags by this many revisions. Without a minimum lag, an
/// idle cluster would write forever, because advancing the cursor creates a revision.
const IDLE_MOVE_AFTER: Millis = Millis(10_000);
const IDLE_REVISIONS_MIN: u64 = 100;

/// The delay before the cursor advances if other gateways might be waiting for it. No minimum lag applies in that case.
const PASS_OVER_AFTER: Millis = Millis(250);

/// The maximum number of transactions in flight for wills and expired sessions.
const OFFLINE_CALLS_MAX: usize = 128;

/// The maximum [weight](BrokerState::weight_of) of the wills that have been published but not routed yet.
const WILL_WEIGHT_MAX: usize = 256 << 10;

/// The maximum number of subscriptions that the removal of a session deletes one by one. A larger session is deleted as
/// a range. The coordinator orders only one range operation of the gateways at a time, and the log's transactions are
/// among those. The router therefore removes large sessions one after another, so that the log never waits for many.
const SMALL_SESSION_MAX: usize = 32;

/// The pause before a transaction for a will or an expired session is retried.
const RETRY: Millis = Millis(1_000);

#[derive(Debug, Default)]
pub(crate) struct Router {
    /// Whether a log transaction is in flight.
    is_calling: bool,
    /// The revision that the mirror must reach before the next log transaction.
    awaited: Revision,
    called_at: Moment,
    /// Whether the cursor holds so much of the history that it must advance now.
    pub(crate) is_cursor_due: bool,
    offline_calls: usize,
    /// The weight of the wills in flight and in `unrouted_wills`, which has the revision and weight of committed ones.
    will_weight: usize,
    unrouted_wills: VecDeque<(Revision, usize)>,
    /// The large session that is being removed.
    removing: Option<SessionId>,
    /// `None` while another gateway is the router.
    elected: Option<ElectedState>,
}

/// The state that only the elected router has.
#[derive(Debug, Default)]
struct ElectedState {
    sweeper: Sweeper,
    sweep_at: Moment,
    eviction: Option<Eviction>,
    /// The next of the sessions that existed at the election and have not been scheduled yet.
    unscheduled: Option<SessionId>,
    agenda: Agenda,
    /// The large sessions that have expired, and wait for their removal.
    expired: TurnQueue<SessionId>,
}

impl Router {
    pub(crate) fn is_elected(&self) -> bool {
        self.elected.is_some()
    }

    /// Handles an update of the mirror.
    pub(crate) fn note(&mut self, update: &Update, shared: &BrokerState) {
        let Some(elected) = &mut self.elected else { return };
        let mirror = &shared.mirror;
        match update {
            Update::Session(id) => elected.agenda.schedule(id, due_at(mirror, id)),
            Update::Progress(id) => elected.sweeper.moved(id, mirror),
            Update::Subscriptions(id) => elected.sweeper.resubscribed(id),
            Update::Unlogged(number) => {
                elected.sweeper.unlogged(*number);
                if let Some(eviction) = &mut elected.eviction {
                    eviction.unlogged(*number);
                }
            }
            Update::Message(_) | Update::Logged(..) => {}
        }
    }

    /// Performs the work that is due, for a few turns.
    pub(crate) fn advance(&mut self, shared: &mut BrokerState) {
        let mirror = &shared.mirror;
        if mirror.router() != Some(shared.lease) || !mirror.has_caught_up() {
            self.elected = None;
        } else if self.elected.is_none() {
            let unscheduled = mirror.next_session(None).cloned();
            self.elected = Some(ElectedState { unscheduled, ..ElectedState::default() });
        }
        if !mirror.has_caught_up() {
            return;
        }
        if let Some(elected) = &mut self.elected {
            elected.schedule_old_sessions(shared);
            elected.find_deletions(shared);
        }
        let mirror = &shared.mirror;
        if self.may_call(mirror) {
            let txn = match mirror.router() {
                // An observer never becomes the router, because it could not publish every user's will.
                None if shared.node.is_observer() => None,
                None => Some(campaign(shared)),
                Some(_) => self.route(shared),
            };
            if let Some(txn) = txn {
                self.is_calling = true;
                self.is_cursor_due = false;
                self.called_at = shared.clock.now;
                shared.change(Requester::Router, txn);
            }
        }
        self.settle_due(shared);
    }

    /// Starts the transactions for the offline sessions that are due.
    fn settle_due(&mut self, shared: &mut BrokerState) {
        let now = shared.clock.time;
        let is_routed = |(at, _): &mut (Revision, usize)| shared.mirror.is_routed_through(*at);
        while let Some((_, weight)) = self.unrouted_wills.pop_front_if(is_routed) {
            self.will_weight -= weight;
        }
        shared.work.begin_turn(TURN_LENGTH);
        while self.may_settle()
            && let Some(elected) = &mut self.elected
        {
            let large = self.removing.is_none().then(|| elected.expired.pop()).flatten();
            let Some(id) = large.or_else(|| elected.agenda.pop(now, &shared.work)) else { return };
            shared.work.spend(4 * ITEM_NS);
            // The device may have returned while the session waited for its turn.
            if due_at(&shared.mirror, &id).is_some_and(|at| at <= now) {
                self.settle(id, shared, WithWill::IfDue);
            }
            if shared.work.is_turn_over() {
                return;
            }
        }
    }

    fn may_settle(&self) -> bool {
        self.offline_calls < OFFLINE_CALLS_MAX && self.will_weight < WILL_WEIGHT_MAX
    }

    fn may_call(&self, mirror: &Mirror) -> bool {
        !self.is_calling && mirror.revision() >= self.awaited
    }

    /// Returns the time at which the router next has work, unless an input arrives first.
    pub(crate) fn next_timer(&self, shared: &BrokerState) -> Option<Moment> {
        let elected = self.elected.as_ref()?;
        let mirror = &shared.mirror;
        let clock = shared.clock;
        let moment_of = |time: Timestamp| clock.now + time.since(clock.time);
        let may_remove = self.removing.is_none() && !elected.expired.is_empty();
        let due_at = if may_remove { Some(clock.time) } else { elected.agenda.next_at() };
        let offline = due_at.filter(|_| self.may_settle()).map(moment_of);
        let sweep = elected.sweeper.has_work(mirror).then_some(elected.sweep_at);
        let eviction = match &elected.eviction {
            Some(eviction) => (!eviction.is_done()).then_some(clock.now),
            None if is_too_large(shared) => Some(clock.now),
            None => too_old_at(shared).map(moment_of),
        };
        let has_work = elected.unscheduled.is_some();
        let idle_move = self.idle_move_at(mirror).filter(|_| self.may_call(mirror));
        [offline, sweep, eviction, has_work.then_some(clock.now), idle_move]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn routed(&mut self, outcome: &Result<Reply, Failure>) {
        assert!(self.is_calling, "the router has one transaction for the log in flight");
        self.is_calling = false;
        if let Ok(Reply::Done { revision, .. }) = outcome {
            self.awaited = *revision;
        }
    }

    fn idle_move_at(&self, mirror: &Mirror) -> Option<Moment> {
        if self.is_cursor_due {
            return Some(self.called_at);
        }
        if mirror.may_have_passed_over() {
            return Some(self.called_at + PASS_OVER_AFTER);
        }
        let behind = mirror.revision().0.saturating_sub(mirror.head()?.routed.revision.0);
        (behind >= IDLE_REVISIONS_MIN).then(|| self.called_at + IDLE_MOVE_AFTER)
    }

    /// The next transaction for the log, if one is needed.
    fn route(&mut self, shared: &BrokerState) -> Option<Txn> {
        let must_move = self.idle_move_at(&shared.mirror).is_some_and(|at| at <= shared.clock.now);
        let elected = self.elected.as_mut()?;
        let mut head = shared.mirror.head().copied().unwrap_or_default();
        let mut operations = Vec::new();
        elected.delete(&shared.mirror, &mut head, &mut operations);
        if shared.mirror.has_loss() {
            head.gaps += 1;
            head.last += 1;
            head.cut_through = head.last;
        }
        // Passing a gap moves the head, so that the gap is counted only once.
        head.routed = head.routed.max(Place::end_of(shared.mirror.began_after()));
        shared.work.begin_turn(2 * TURN_LENGTH);
        append(&mut head, &mut operations, shared);
        if operations.is_empty() && !must_move && !shared.mirror.has_gap() {
            return None;
        }
        Some(with_head(shared, &head, operations))
    }

    /// Publishes the will of an offline session, removes the session if it has expired, or records when it went
    /// offline.
    fn settle(&mut self, id: SessionId, shared: &mut BrokerState, with_will: WithWill) {
        let offline = shared.mirror.session(&id).filter(|session| session.online.is_none());
        let Some((session, stored)) = offline.and_then(|it| Some((it, it.stored.as_ref()?))) else {
            return;
        };
        let revision = stored.revision;
        let now = shared.clock.time;
        let mut record = stored.record.clone();
        let is_will_due = record.will_at().is_some_and(|at| at <= now);
        let mut will =
            record.will.take_if(|_| is_will_due).filter(|_| with_will != WithWill::Never);
        if let Some(will) = will.as_mut().filter(|_| with_will == WithWill::Unretained) {
            will.content.meta.retain = false;
        }
        let mut then = Vec::new();
        if let Some(will) = &will {
            assert!(
                record.will.is_none(),
                "a will is removed in the transaction that publishes it"
            );
            will.content.publish(shared.mirror.prefix(), now, &mut then);
        }
        // A will from an observer is published together with a marked record. The session then expires in the next
        // step.
        let is_marked = stored.is_from_observer && (will.is_some() || record.will.is_some());
        let has_expired = !is_marked && record.expires_at().is_some_and(|at| at <= now);
        if has_expired && session.subscriptions.len() <= SMALL_SESSION_MAX {
            then.extend(parts_of(session).map(|part| records::delete(Range::Key(id.key(&part)))));
        } else if has_expired && self.removing.is_none() {
            self.removing = Some(id.clone());
            then.push(records::delete(id.keys_from(&SessionPart::Record)));
        } else if has_expired {
            if let Some(elected) = &mut self.elected {
                elected.expired.push(&id);
            }
            return;
        } else {
            let end = if record.end == End::NotYet { End::Now } else { record.end };
            let put = records::put(id.key(&SessionPart::Record), &SessionRecord { end, ..record });
            then.push(records::mark_if(is_marked, put));
        }
        let compares = vec![records::unchanged(id.key(&SessionPart::Record), revision)];
        let will_weight = will.as_ref().map_or(0, |will| shared.weight_of(&will.content));
        self.will_weight += will_weight;
        let caller = Requester::Offline { session: id, revision, will_weight };
        let who = will.map_or(Principal::Machine, |will| will.who);
        self.offline_calls += 1;
        shared.call(
            caller,
            Request::Change { who, txn: Txn { compares, ..Txn::of(then) }, needs_room: false },
        );
    }

    /// Handles the outcome of [`settle`](Self::settle). After a success, the resulting mirror update schedules the
    /// session again.
    pub(crate) fn settled(
        &mut self,
        (id, revision, will_weight): (SessionId, Revision, usize),
        outcome: Result<Reply, Failure>,
        shared: &mut BrokerState,
    ) {
        self.offline_calls -= 1;
        self.removing.take_if(|it| *it == id);
        let has_will = will_weight > 0;
        if let Ok(Reply::Done { succeeded: true, revision }) = outcome {
            self.unrouted_wills.extend(has_will.then_some((revision, will_weight)));
            return shared.counts.wills += u64::from(has_will);
        }
        self.will_weight -= will_weight;
        let Err(failure) = outcome else { return };
        let stored = shared.mirror.session(&id).and_then(|session| session.stored.as_ref());
        if stored.is_none_or(|stored| stored.revision != revision) {
            return;
        }
        let why = match failure {
            Failure::OverQuota if has_will => return self.settle(id, shared, WithWill::Unretained),
            Failure::Denied | Failure::LoginEnded if has_will => Dropped::Denied,
            Failure::Invalid(_) if has_will => Dropped::Invalid,
            _ => {
                let again = Timestamp(shared.clock.time.0 + RETRY.0);
                return self
                    .elected
                    .iter_mut()
                    .for_each(|elected| elected.agenda.schedule(&id, Some(again)));
            }
        };
        shared.counts.note_dropped(why, 1);
        self.settle(id, shared, WithWill::Never);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WithWill {
    IfDue,
    /// Publish the will without retaining it, because its topic is over its quota.
    Unretained,
    /// Skip the will, because the store has refused it.
    Never,
}

impl ElectedState {
    fn schedule_old_sessions(&mut self, shared: &BrokerState) {
        shared.work.begin_turn(TURN_LENGTH);
        while let Some(id) = self.unscheduled.take() {
            self.agenda.schedule(&id, due_at(&shared.mirror, &id));
            self.unscheduled = shared.mirror.next_session(Some(&id)).cloned();
            shared.work.spend(ITEM_NS);
            if shared.work.is_turn_over() {
                return;
            }
        }
    }

    /// Gives one turn each to the sweeper and the eviction, if they have work.
    fn find_deletions(&mut self, shared: &mut BrokerState) {
        let clock = shared.clock;
        if self.sweep_at <= clock.now && self.sweeper.has_work(&shared.mirror) {
            shared.work.begin_turn(TURN_LENGTH);
            self.sweeper.sweep(&shared.mirror, &shared.work);
            if !self.sweeper.has_work(&shared.mirror) {
                self.sweep_at = clock.now + SWEEP_INTERVAL;
            }
        }
        self.eviction.take_if(|it| it.is_done() && it.outcome.messages.is_empty());
        let is_too_old = too_old_at(shared).is_some_and(|at| at <= clock.time);
        if self.eviction.is_none() && (is_too_old || is_too_large(shared)) {
            self.eviction = Some(Eviction::new(shared));
        }
        if let Some(eviction) = &mut self.eviction {
            shared.work.begin_turn(2 * TURN_LENGTH);
            eviction.advance(shared);
        }
        self.eviction.take_if(|it| it.is_done() && it.outcome.messages.is_empty());
    }

    /// Adds the operations that delete the evicted messages or, if there are none, the garbage.
    fn delete(&mut self, mirror: &Mirror, head: &mut Head, operations: &mut Vec<Operation>) {
        let Some(Eviction { outcome, .. }) = self.eviction.as_mut().filter(|it| it.is_done())
        else {
            delete_logged(mirror, &self.sweeper.garbage(DELETED_MAX), operations);
            return;
        };
        record_losses(outcome, mirror, operations);
        // No session may lose a message before that is recorded.
        if outcome.losers.len() <= LOSERS_MAX {
            let numbers: Vec<_> = outcome.messages.keys().take(DELETED_MAX).copied().collect();
            let deleted = delete_logged(mirror, &numbers, operations);
            head.cut += outcome.messages.values().take(deleted).filter(|it| **it).count() as u64;
        }
    }
}

/// Returns every key that an offline session can have. Only the router writes to such a session, and only `Lost`.
fn parts_of(session: &MqttSession) -> impl Iterator<Item = SessionPart<'_>> {
    let subscriptions = &session.subscriptions;
    let retired =
        subscriptions.retired().map(|(filter, it)| SessionPart::Retired(it.since(), filter));
    let current = subscriptions.iter().map(|(filter, _)| SessionPart::Subscription(filter));
    let fixed =
        [SessionPart::Record, SessionPart::Progress, SessionPart::Lost, SessionPart::Unconfirmed];
    fixed.into_iter().chain(retired).chain(current)
}

/// Returns the time at which the router next has work for a session.
fn due_at(mirror: &Mirror, id: &SessionId) -> Option<Timestamp> {
    let session = mirror.session(id).filter(|session| session.online.is_none())?;
    let record = &session.stored.as_ref()?.record;
    if record.end == End::NotYet {
        return Some(Timestamp(0));
    }
    record.will_at().or(record.expires_at())
}

/// Returns the transaction that makes this gateway the router, unless another gateway commits first.
fn campaign(shared: &BrokerState) -> Txn {
    let mirror = &shared.mirror;
    let first = Head {
        routed: Place::end_of(mirror.revision()),
        last: mirror.log.last(),
        ..Head::default()
    };
    let elect = records::put_leased(records::router_key(), &(), shared.lease);
    let mut operations = vec![elect];
    if mirror.head().is_none() {
        // Store the prefix permanently. If the prefix could change, the router would never find the unrouted messages
        // under the old prefix.
        operations.push(records::put(records::prefix_key(), &mirror.prefix()));
    }
    let mut txn = with_head(shared, mirror.head().unwrap_or(&first), operations);
    txn.compares.push(records::unchanged(records::router_key(), Revision(0)));
    txn
}

/// Completes a transaction by adding operations that replace the head and advance the cursor. The transaction is
/// conditional on the head still matching the mirror.
fn with_head(shared: &BrokerState, head: &Head, mut operations: Vec<Operation>) -> Txn {
    let old = shared.mirror.head().unwrap_or(head);
    assert!(head.last >= old.last, "no number of the log is used twice");
    operations.push(records::put(records::head_key(), head));
    operations.push(Operation::SetCursor(Box::new(SetCursor {
        name: CURSOR.parse().expect("the name is valid"),
        // While the cursor exists, the keys in its range cannot move to another shard.
        range: Range::prefix(&shared.mirror.prefix().into()),
        holder: shared.lease,
        from: None,
        to: Some(head.routed.complete()),
    })));
    let compares = vec![records::unchanged(records::head_key(), shared.mirror.head_revision())];
    Txn { compares, ..Txn::of(operations) }
}

/// Copies the next messages into the log.
fn append(head: &mut Head, operations: &mut Vec<Operation>, shared: &BrokerState) {
    let mut bytes = 0;
    for (at, message) in shared.mirror.unrouted().iter().enumerate() {
        bytes += message.content.bytes();
        // Leave a large message for the next transaction, because the largest possible value fills most of a command.
        let is_full = at >= ROUTED_MAX || bytes > ROUTED_BYTES_MAX;
        if at > 0 && (is_full || shared.work.is_turn_over()) {
            return;
        }
        shared.work.spend(ITEM_NS / 2);
        head.last += 1;
        head.routed = message.place;
        operations.push(Operation::Put(Put::of(
            records::log_key(head.last),
            records::encode_logged(message),
        )));
    }
    head.routed = head.routed.max(Place::end_of(shared.mirror.revision()));
}

/// Adds the operations that record the next losers of an eviction. A loser stays in `outcome` until the mirror shows
/// its record, because the transaction may fail.
fn record_losses(outcome: &mut Outcome, mirror: &Mirror, operations: &mut Vec<Operation>) {
    let mut recorded = Vec::new();
    while recorded.len() < LOSERS_MAX
        && let Some(id) = outcome.losers.pop_first()
    {
        let needs_record = |session: &MqttSession| {
            let is_recorded =
                session.lost.as_ref().is_some_and(|it| it.revision > outcome.began_at);
            session.stored.is_some() && !is_recorded && !session.has_lost()
        };
        if mirror.session(&id).is_some_and(needs_record) {
            let through = mirror.log.last();
            // The session may be removed before this transaction is applied.
            let is_missing = records::unchanged(id.key(&SessionPart::Record), Revision(0));
            let compares = vec![Compare { relation: Relation::NotEqual, ..is_missing }];
            let put = records::put(id.key(&SessionPart::Lost), &Lost { through });
            operations.push(Operation::Txn(Box::new(Txn { compares, ..Txn::of([put]) })));
            recorded.push(id);
        }
    }
    outcome.losers.extend(recorded);
}

/// Deletes the first of these messages, as many as fit into one transaction. Returns how many.
fn delete_logged(mirror: &Mirror, numbers: &[u64], operations: &mut Vec<Operation>) -> usize {
    let are_neighbours =
        |a: &u64, b: &u64| mirror.log.after(*a).is_some_and(|(next, _)| next == *b);
    let mut count = 0;
    for run in numbers.chunk_by(are_neighbours).take(RUNS_MAX) {
        let first = run[0];
        let last = run[run.len() - 1];
        let end = records::log_key(last).successor();
        operations.push(records::delete(Range::Span(records::log_key(first), Some(end))));
        count += run.len();
    }
    count
}

fn is_too_large(shared: &BrokerState) -> bool {
    shared.mirror.log_size().1 > shared.limits.log_bytes_max
}

/// Returns the time at which the oldest logged message must be deleted. The time includes some slack, so that many
/// messages are deleted together.
fn too_old_at(shared: &BrokerState) -> Option<Timestamp> {
    let oldest = shared.mirror.oldest_logged_at()?;
    let keep = shared.limits.log_keep.0;
    Some(Timestamp(oldest.0.saturating_add(keep + keep / 16)))
}

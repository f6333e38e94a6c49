//! The router, which does the work that one gateway performs on behalf of all gateways.
//!
//! Each of the router's transactions is based on one record, and commits only if that record is unchanged. No action is
//! therefore applied twice, even with two routers or after an unknown outcome. Electing a single router only avoids
//! duplicate work.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Operation, Put, Range, SetCursor, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::counts::Dropped;
use super::io::{Caller, Failure, LogLimits, Reply, Request};
use super::message::Place;
use super::mirror::{Mirror, Update};
use super::records::{self, End, Head, SessionId, SessionPart, SessionRecord};
use super::shared::Shared;
use super::sweeper::{self, Sweeper};

/// The cursor that preserves the history for the next router while no gateway runs.
const CURSOR: &str = "quorate.mqtt";

/// The maximum number of messages that one transaction writes to the log, and their approximate maximum size.
const ROUTED_MAX: usize = 2_048;
const ROUTED_BYTES_MAX: usize = 4 << 20;

/// The maximum number of messages, and of ranges, that one transaction deletes.
const DELETED_MAX: usize = 8_192;
const RANGES_MAX: usize = 1_024;

const SWEEP_INTERVAL: Millis = Millis(250);

/// The rules for advancing the cursor while there are no messages, as (delay, minimum lag) pairs. The cursor advances
/// after a delay if it lags by at least the corresponding number of revisions. Without a minimum lag, an idle cluster
/// would write forever, because advancing the cursor creates a revision.
const IDLE_MOVES: [(Millis, u64); 2] = [(Millis(10_000), 100), (Millis(1_000), 10_000)];

/// The delay before the cursor advances if other gateways might be waiting for it. No minimum lag applies in that case.
const PASS_OVER_AFTER: Millis = Millis(250);

/// The maximum number of transactions in flight for wills and expired sessions.
const OFFLINE_CALLS_MAX: usize = 128;

/// The pause before a transaction for a will or an expired session is retried.
const RETRY: Millis = Millis(1_000);

#[derive(Debug)]
pub(crate) struct Router {
    pub(crate) limits: LogLimits,
    /// Whether a log transaction is in flight.
    is_calling: bool,
    /// The revision that the mirror must reach before the next log transaction.
    awaited: Revision,
    called_at: Moment,
    offline_calls: usize,
    /// `None` while another gateway is the router.
    elected: Option<ElectedState>,
}

/// The state that only the elected router has.
#[derive(Debug, Default)]
struct ElectedState {
    sweeper: Sweeper,
    sweep_at: Moment,
    /// The time at which each offline session next needs attention. `by_time` holds the same entries, ordered by time.
    due: BTreeMap<SessionId, Timestamp>,
    by_time: BTreeSet<(Timestamp, SessionId)>,
}

impl Router {
    pub(crate) fn new(limits: LogLimits) -> Self {
        let awaited = Revision(0);
        let called_at = Moment(0);
        Self { limits, is_calling: false, awaited, called_at, offline_calls: 0, elected: None }
    }

    pub(crate) fn is_elected(&self) -> bool {
        self.elected.is_some()
    }

    /// Handles an update of the mirror.
    pub(crate) fn note(&mut self, update: &Update, mirror: &Mirror) {
        let Some(elected) = &mut self.elected else { return };
        match update {
            Update::Session(id) => elected.schedule(id, due_at(mirror, id)),
            Update::Progress(id) => elected.sweeper.moved(id, mirror),
            Update::Subscriptions(id) => elected.sweeper.resubscribed(id),
            Update::Message(_) | Update::Logged(..) => {}
        }
    }

    /// Performs the work that is due.
    pub(crate) fn advance(&mut self, shared: &mut Shared) {
        let mirror = &shared.mirror;
        if !mirror.has_caught_up() {
            return;
        }
        if mirror.router() != Some(shared.lease) {
            self.elected = None;
        } else if self.elected.is_none() {
            let elected = self.elected.insert(ElectedState::default());
            for (id, _) in mirror.sessions() {
                elected.schedule(id, due_at(mirror, id));
            }
        }
        if self.may_call(mirror) {
            let txn = match mirror.router() {
                // An observer never becomes the router, because it could not publish every user's will.
                None if shared.node.is_observer() => None,
                None => Some(campaign(shared)),
                Some(_) => self.route(shared),
            };
            if let Some(txn) = txn {
                self.is_calling = true;
                self.called_at = shared.clock.now;
                shared.change(Caller::Router, txn);
            }
        }
        while self.offline_calls < OFFLINE_CALLS_MAX
            && let Some(id) = self.elected.as_mut().and_then(|it| it.pop_due(shared.clock.time))
        {
            self.settle(id, shared, WithWill::IfDue);
        }
    }

    fn may_call(&self, mirror: &Mirror) -> bool {
        !self.is_calling && mirror.revision() >= self.awaited
    }

    /// Returns the time at which the router next has work, unless an input arrives first.
    pub(crate) fn next_timer(&self, shared: &Shared) -> Option<Moment> {
        let elected = self.elected.as_ref()?;
        let mirror = &shared.mirror;
        let clock = shared.clock;
        let moment_of = |time: Timestamp| clock.now + time.since(clock.time);
        let offline = elected.by_time.first().filter(|_| self.offline_calls < OFFLINE_CALLS_MAX);
        let offline = offline.map(|(time, _)| moment_of(*time));
        if !self.may_call(mirror) {
            return offline;
        }
        let sweep = elected.sweeper.has_work(mirror).then_some(elected.sweep_at);
        [offline, sweep, self.idle_move_at(mirror), self.too_old_at(mirror).map(moment_of)]
            .into_iter()
            .flatten()
            .min()
    }

    pub(crate) fn routed(&mut self, outcome: &Result<Reply, Failure>) {
        self.is_calling = false;
        if let Ok(Reply::Done { revision, .. }) = outcome {
            self.awaited = *revision;
        }
    }

    fn idle_move_at(&self, mirror: &Mirror) -> Option<Moment> {
        if mirror.may_have_passed_over() {
            return Some(self.called_at + PASS_OVER_AFTER);
        }
        let behind = mirror.revision().0.saturating_sub(mirror.head()?.routed.revision.0);
        let pauses = IDLE_MOVES.iter().filter(|(_, revisions)| behind >= *revisions);
        pauses.map(|(pause, _)| self.called_at + *pause).min()
    }

    /// Returns the time at which the oldest logged message must be deleted. The time includes some slack, so that many
    /// messages are deleted together.
    fn too_old_at(&self, mirror: &Mirror) -> Option<Timestamp> {
        let (_, oldest) = mirror.log.after(0).next()?;
        let keep = self.limits.keep.0;
        Some(Timestamp(oldest.time.0.saturating_add(keep + keep / 16)))
    }

    /// The next transaction for the log, if one is needed.
    fn route(&mut self, shared: &Shared) -> Option<Txn> {
        let mirror = &shared.mirror;
        let clock = shared.clock;
        let must_move = self.idle_move_at(mirror).is_some_and(|at| at <= clock.now);
        let is_too_old = self.too_old_at(mirror).is_some_and(|at| at <= clock.time);
        let elected = self.elected.as_mut()?;
        let bytes_max = usize::try_from(self.limits.bytes_max).unwrap_or(usize::MAX);
        let is_sweep_due = elected.sweep_at <= clock.now || mirror.log.bytes() > bytes_max;
        if is_sweep_due && elected.sweeper.has_work(mirror) {
            elected.sweeper.sweep(mirror);
            if !elected.sweeper.has_work(mirror) {
                elected.sweep_at = clock.now + SWEEP_INTERVAL;
            }
        }
        let mut head = mirror.head().copied().unwrap_or_default();
        let mut operations = Vec::new();
        let garbage = elected.sweeper.garbage(mirror, DELETED_MAX);
        let left = mirror.log.bytes() - delete_garbage(mirror, &garbage, &mut operations);
        if left > bytes_max || is_too_old {
            // Delete somewhat more than necessary, so that the log does not reach its size limit again immediately.
            let surplus = if left > bytes_max { left - bytes_max / 16 * 15 } else { 0 };
            let before = Timestamp(clock.time.0.saturating_sub(self.limits.keep.0));
            let through = cut(mirror, surplus, before, &mut head);
            elected.sweeper.cut(through);
            operations.push(delete_logged(0, through));
        }
        if mirror.has_loss() {
            head.gaps += 1;
            head.last += 1;
            head.cut_through = head.last;
        }
        append(mirror, &mut head, &mut operations);
        if operations.is_empty() && !must_move && !mirror.has_gap() {
            return None;
        }
        Some(with_head(shared, &head, operations))
    }

    /// Publishes the will of an offline session, removes the session if it has expired, or records when it went
    /// offline.
    fn settle(&mut self, id: SessionId, shared: &mut Shared, with_will: WithWill) {
        let offline = shared.mirror.session(&id).filter(|session| session.online.is_none());
        let Some(stored) = offline.and_then(|session| session.stored.as_ref()) else { return };
        let revision = stored.revision;
        let now = shared.clock.time;
        let mut record = stored.record.clone();
        let is_will_due = record.will_at().is_some_and(|at| at <= now);
        let will = record.will.take_if(|_| is_will_due).filter(|_| with_will == WithWill::IfDue);
        let mut then = Vec::new();
        if let Some(will) = &will {
            will.content.publish(shared.mirror.prefix(), now, &mut then);
        }
        if record.expires_at().is_some_and(|at| at <= now) {
            then.push(records::delete(id.keys_from(&SessionPart::Record)));
        } else {
            let end = if record.end == End::NotYet { End::Now } else { record.end };
            then.push(records::put(id.key(&SessionPart::Record), &SessionRecord { end, ..record }));
        }
        let compares = vec![records::unchanged(id.key(&SessionPart::Record), revision)];
        let caller = Caller::Offline { session: id, revision, has_will: will.is_some() };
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
        (id, revision, has_will): (SessionId, Revision, bool),
        outcome: Result<Reply, Failure>,
        shared: &mut Shared,
    ) {
        self.offline_calls -= 1;
        let failure = match outcome {
            Ok(Reply::Done { succeeded: true, .. }) => {
                return shared.counts.wills += u64::from(has_will);
            }
            Ok(_) => return,
            Err(failure) => failure,
        };
        let stored = shared.mirror.session(&id).and_then(|session| session.stored.as_ref());
        if stored.is_none_or(|stored| stored.revision != revision) {
            return;
        }
        let why = match failure {
            Failure::Denied | Failure::LoginEnded if has_will => Dropped::Denied,
            Failure::Invalid(_) if has_will => Dropped::Invalid,
            _ => {
                let again = Timestamp(shared.clock.time.0 + RETRY.0);
                return self
                    .elected
                    .iter_mut()
                    .for_each(|elected| elected.schedule(&id, Some(again)));
            }
        };
        shared.counts.note_dropped(why, 1);
        self.settle(id, shared, WithWill::Never);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WithWill {
    IfDue,
    /// Skip the will, because the store has refused it.
    Never,
}

impl ElectedState {
    fn schedule(&mut self, id: &SessionId, at: Option<Timestamp>) {
        if let Some(before) = self.due.remove(id) {
            self.by_time.remove(&(before, id.clone()));
        }
        if let Some(at) = at {
            self.due.insert(id.clone(), at);
            self.by_time.insert((at, id.clone()));
        }
    }

    fn pop_due(&mut self, now: Timestamp) -> Option<SessionId> {
        let (_, id) = self.by_time.first().filter(|(at, _)| *at <= now)?.clone();
        self.schedule(&id, None);
        Some(id)
    }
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
fn campaign(shared: &Shared) -> Txn {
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
fn with_head(shared: &Shared, head: &Head, mut operations: Vec<Operation>) -> Txn {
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
fn append(mirror: &Mirror, head: &mut Head, operations: &mut Vec<Operation>) {
    let mut bytes = 0;
    for (count, message) in mirror.unrouted().iter().enumerate() {
        bytes += message.content.bytes();
        // Leave a large message for the next transaction, because the largest possible value fills most of a command.
        let is_too_large = count > 0 && bytes > ROUTED_BYTES_MAX;
        if count >= ROUTED_MAX || is_too_large {
            return;
        }
        head.last += 1;
        head.routed = message.place;
        operations.push(Operation::Put(Put::of(
            records::log_key(head.last),
            records::encode_logged(message),
        )));
    }
    head.routed = head.routed.max(Place::end_of(mirror.revision()));
}

/// Deletes the messages in `garbage`, or as many as fit into one transaction. Returns the number of bytes freed.
fn delete_garbage(mirror: &Mirror, garbage: &[u64], operations: &mut Vec<Operation>) -> usize {
    let are_neighbours =
        |a: &u64, b: &u64| mirror.log.after(*a).next().is_some_and(|(next, _)| next == *b);
    let mut bytes = 0;
    for run in garbage.chunk_by(are_neighbours).take(RANGES_MAX) {
        let messages = run.iter().filter_map(|number| mirror.log.get(*number));
        bytes += messages.map(|message| message.content.bytes()).sum::<usize>();
        operations.push(delete_logged(run[0], run[run.len() - 1]));
    }
    bytes
}

/// Selects the oldest messages for deletion. The selection frees at least `surplus` bytes, and includes the messages
/// published at or before the time `before`, up to the limit for one transaction. Records the loss in the head, and
/// returns the number of the last selected message.
fn cut(mirror: &Mirror, mut surplus: usize, before: Timestamp, head: &mut Head) -> u64 {
    let mut through = 0;
    for (number, message) in mirror.log.after(0).take(DELETED_MAX) {
        if surplus == 0 && message.time > before {
            break;
        }
        surplus = surplus.saturating_sub(message.content.bytes());
        through = number;
        if sweeper::needed_by(mirror, number, message).next().is_some() {
            head.cut += 1;
            head.cut_through = number;
        }
    }
    through
}

fn delete_logged(first: u64, last: u64) -> Operation {
    records::delete(Range::Span(records::log_key(first), Some(records::log_key(last).successor())))
}

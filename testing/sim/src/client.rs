//! Simulated clients: they read, write, watch and lock, and retry under the same token until they get an answer or
//! time out.

use quorate_node::driver;
use quorate_protocol::access::{Author, Denial};
use quorate_protocol::command::{
    Answer, Command, Compare, Delete, Get, Item, Operation, OperationResult, Publish, Put, Range,
    Relation, Target, Txn, TxnResult, WatchPosition, WatchScope,
};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, Index, LeaseId, RequestNumber, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::{
    Change, ChangeReply, KeepAliveReply, KvRequest, KvResponse, Level, Read, ReadReply, Refused,
    Watch, WatchReply,
};
use quorate_protocol::rpc::registry::{CoordinatorInfo, RegistryResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use crate::address;
use crate::check::Checks;
use crate::check::order::{Span, Watched};
use crate::figures::Figures;
use crate::message::{Endpoint, Response};
use crate::plan::Plan;
use crate::rng::RngExt;
use crate::users::Actor;

/// The time to live of the lease keeper's lease. It is short, so that it ends while a partition lasts.
const KEEPER_TTL: Millis = Millis(400);
/// The lease keeper's pause between two requests.
const KEEPER_PAUSE_MS: u64 = 100;
/// The administrator's longest pause between two changes.
const ADMINISTRATOR_PAUSE_MS: u64 = 120;

#[derive(Clone, Debug)]
enum Task {
    /// Asks for the committed index, which the tokens of changes carry as `born`.
    Born,
    Change(Change),
    Read(Read),
    Watch(Watch),
    KeepAlive(LeaseId),
}

/// The operation in flight.
#[derive(Clone, Debug)]
struct Pending {
    task: Task,
    begun: u64,
    begun_at: Moment,
    /// When the current attempt was sent.
    sent_at: Moment,
    /// Who sent the current attempt.
    author: Author,
    deadline: Moment,
    /// The number of the current attempt. Answers to earlier ones are ignored.
    attempt: u64,
    /// The current attempt is a change without an answer.
    is_unanswered: bool,
    /// An earlier attempt may have been applied.
    is_uncertain: bool,
}

impl Pending {
    /// Stops waiting for the current attempt.
    fn abandon_attempt(&mut self) {
        self.is_uncertain |= std::mem::take(&mut self.is_unanswered);
    }
}

pub(crate) struct Client {
    id: ClientId,
    pub(crate) actor: Actor,
    /// How many of its attempts go to an observer.
    observer_percent: u64,
    /// The number of the next change.
    next: u64,
    born: Option<Index>,
    pending: Option<Pending>,
    attempts: u64,
    /// The host of the coordinator, as far as the client knows.
    coordinator: Option<u32>,
    /// The newest revision seen.
    revision: Revision,
    /// The items of the last read.
    seen: Vec<Item>,
    /// Where the next watch continues.
    watched: WatchPosition,
    /// The last operation was a watch.
    has_watched: bool,
    lease: Option<LeaseId>,
    /// The client finishes its operation, reads everything once, and stops.
    is_finishing: bool,
    /// The final read is still to come.
    reads_everything: bool,
}

/// The parts of the world that a client uses.
pub(crate) struct Env<'a> {
    pub(crate) now: Moment,
    /// Orders the begins and ends of all operations.
    pub(crate) stamp: u64,
    pub(crate) keys: u64,
    pub(crate) hosts: u32,
    pub(crate) observers: u32,
    pub(crate) rng: &'a mut SeededRng,
    pub(crate) checks: &'a mut Checks,
    pub(crate) figures: &'a mut Figures,
}

/// A request to send.
pub(crate) struct Ask {
    /// A node or an observer. `None` is the server, which is only asked for the coordinator.
    pub(crate) to: Option<Endpoint>,
    pub(crate) author: Author,
    pub(crate) request: KvRequest,
    pub(crate) attempt: u64,
}

impl Client {
    pub(crate) fn new(number: usize, plan: &Plan, rng: &mut SeededRng) -> Self {
        let actor = Actor::new(number, plan);
        let observer_percent = match actor {
            _ if plan.observers == 0 => 0,
            Actor::Administrator(_) => 0,
            _ if actor.is_same_through_observer() => rng.one_of(&[0, 50, 100]),
            _ => rng.one_of(&[0, 100]),
        };
        Self {
            id: ClientId(number as u128 + 1),
            actor,
            observer_percent,
            next: 1,
            born: None,
            pending: None,
            attempts: 0,
            coordinator: None,
            revision: Revision(0),
            seen: Vec::new(),
            watched: WatchPosition::default(),
            has_watched: false,
            lease: None,
            is_finishing: false,
            reads_everything: false,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_none() && !self.reads_everything
    }

    /// The first client does nothing but keep a lease alive. Any other request would fail at a coordinator that is
    /// cut off, and lead the client to the new one. This one stays for as long as its keepalives are confirmed.
    fn is_lease_keeper(&self) -> bool {
        self.id == ClientId(1)
    }

    fn is_administrator(&self) -> bool {
        matches!(self.actor, Actor::Administrator(_))
    }

    /// How long the client waits after an answer.
    pub(crate) fn pause_ms(&self, think_ms: u64, rng: &mut SeededRng) -> u64 {
        match self.pending {
            None if self.is_lease_keeper() && self.lease.is_some() => KEEPER_PAUSE_MS,
            None if self.is_administrator() => rng.below(ADMINISTRATOR_PAUSE_MS + 1),
            _ => rng.below(think_ms + 1),
        }
    }

    /// Ends the client's load with a final read of everything.
    pub(crate) fn finish(&mut self) {
        (self.is_finishing, self.reads_everything) = (true, true);
    }

    /// The next request: a retry of the operation in flight, or a new one. `None` if there is nothing to do.
    pub(crate) fn act(&mut self, env: &mut Env<'_>) -> Option<Ask> {
        let now = env.now;
        if let Some(pending) = &mut self.pending {
            pending.abandon_attempt();
            // Look for the coordinator again now and then. One that is cut off answers too late to send us away.
            if env.rng.percent(10) {
                self.coordinator = None;
            }
            if now >= pending.deadline && !matches!(pending.task, Task::Born) {
                self.give_up(env);
            }
        }
        if self.pending.is_none() {
            let task = self.next_task(env)?;
            self.has_watched = matches!(task, Task::Watch(_));
            let timeout_ms = env.rng.one_of(&[400, 3_000, 9_000]);
            self.pending = Some(Pending {
                task,
                begun: env.stamp,
                begun_at: now,
                sent_at: now,
                author: Author::default(),
                deadline: now + Millis(if self.is_finishing { 60_000 } else { timeout_ms }),
                attempt: 0,
                is_unanswered: false,
                is_uncertain: false,
            });
        }
        self.attempts += 1;
        let attempt = self.attempts;
        let pending = self.pending.as_mut()?;
        let author = self.actor.author();
        (pending.attempt, pending.sent_at, pending.author) = (attempt, now, author.clone());
        let any_host = 1 + u32::try_from(env.rng.below(u64::from(env.hosts))).unwrap_or(0);
        let needs_coordinator = match &pending.task {
            Task::Read(read) => read.level == Level::Majority,
            Task::Watch(_) => false,
            _ => true,
        };
        let to = if env.rng.percent(self.observer_percent) {
            Some(Endpoint::Observer(env.rng.between(1, env.observers.into()) as u32))
        } else if needs_coordinator {
            self.coordinator.map(Endpoint::Host)
        } else {
            Some(Endpoint::Host(any_host))
        };
        if to.is_none() {
            // Ask the server for the coordinator, and sometimes a node, in case the server is down.
            let to = attempt.is_multiple_of(3).then_some(Endpoint::Host(any_host));
            return Some(Ask { to, author, request: KvRequest::Coordinator {}, attempt });
        }
        pending.is_unanswered = matches!(pending.task, Task::Change(_));
        let request = match pending.task.clone() {
            Task::Born => KvRequest::Committed {},
            Task::Change(change) => KvRequest::Change { change, user: None },
            Task::Read(read) => KvRequest::Read { read, user: None },
            Task::Watch(watch) => KvRequest::Watch { watch, user: None },
            Task::KeepAlive(lease) => {
                KvRequest::KeepAlive { lease, renew: true, user: None, key: None }
            }
        };
        Some(Ask { to, author, request, attempt })
    }

    fn next_task(&mut self, env: &mut Env<'_>) -> Option<Task> {
        if self.is_finishing {
            // No user may read everything.
            self.actor = Actor::Machine;
            let everything = Txn::of([Operation::Get(Get::of(Range::all()))]);
            let reads_everything = std::mem::take(&mut self.reads_everything);
            return reads_everything.then(|| Task::Read(Read::majority(everything)));
        }
        let rng = &mut *env.rng;
        let is_keeper = self.is_lease_keeper();
        if let Some(lease) = self.lease.filter(|_| is_keeper || rng.percent(25)) {
            return Some(Task::KeepAlive(lease));
        }
        let reads = !is_keeper && !self.is_administrator();
        // Only a watch that follows another one is likely to wait, so that its right can end meanwhile.
        let watches_on =
            self.has_watched && matches!(self.actor, Actor::User { .. }) && rng.percent(50);
        if reads && !watches_on && rng.percent(40) {
            return Some(Task::Read(self.random_read(env.keys, rng)));
        }
        if reads && (watches_on || rng.percent(15)) {
            let range = random_range(env.keys, rng);
            let (after, eager) = (self.watched, rng.percent(25));
            let wants_events = self.id.0.is_multiple_of(2);
            let scope = if wants_events { WatchScope::Events } else { WatchScope::Changes };
            return Some(Task::Watch(Watch {
                range,
                after,
                previous: true,
                eager,
                scope,
                tenures_seen: None,
            }));
        }
        let Some(born) = self.born else { return Some(Task::Born) };
        let request = RequestNumber(self.next);
        self.next += 1;
        let token = Token { client: self.id, request, done: request, born };
        let command = match &mut self.actor {
            Actor::Administrator(administrator) => administrator.next_command(rng),
            _ => self.random_command(token, env),
        };
        Some(Task::Change(Change { token, command }))
    }

    fn random_read(&self, keys: u64, rng: &mut SeededRng) -> Read {
        let mut get = Get::of(random_range(keys, rng));
        if rng.percent(20) {
            let back = rng.below(30);
            get.at = Some(Revision(self.revision.0.saturating_sub(back).max(1)));
        }
        get.limit = rng.percent(20).then(|| rng.below(3) as u32 + 1);
        get.reverse = rng.percent(20);
        get.count = rng.percent(20);
        let txn = Txn::of([Operation::Get(get)]);
        let level = match rng.below(100) {
            0..25 => Level::Weak,
            25..50 => Level::Nearby,
            _ => Level::Majority,
        };
        let continues = level == Level::Weak && rng.percent(50);
        Read { txn, level, at_least: if continues { self.revision } else { Revision(0) } }
    }

    fn random_command(&mut self, token: Token, env: &mut Env<'_>) -> Command {
        let rng = &mut *env.rng;
        let key = key(rng.below(env.keys));
        let value = Value::from(format!("{}.{}", self.id.0, token.request.0).as_str());
        let put = Operation::Put(Put { previous: true, ..Put::of(key.clone(), value.clone()) });
        let lease = LeaseId((self.id.0 as u64) << 32 | token.request.0);
        match (rng.below(100), self.lease) {
            _ if self.is_lease_keeper() => Command::Grant { lease, ttl: KEEPER_TTL, key: None },
            (0..15, _) => Command::Txn(Txn::of([Operation::Delete(Delete::of(Range::Key(key)))])),
            (15..20, _) => {
                let range = random_range(env.keys, rng);
                Command::Txn(Txn::of([Operation::Delete(Delete { range, previous: true })]))
            }
            // Compare and set, with the revision of the last read.
            (20..45, _) => {
                let seen = self.seen.iter().find(|item| item.key == key);
                let modified = seen.map(|item| item.modified).unwrap_or_default();
                let other = Key::from(format!("{key}.2").as_str());
                Command::Txn(Txn {
                    compares: vec![unchanged(key.clone(), modified)],
                    then: vec![put, Operation::Put(Put::of(other, value))],
                    otherwise: vec![Operation::Get(Get::of(Range::Key(key)))],
                })
            }
            (45..55, None) => {
                Command::Grant { lease, ttl: Millis(rng.one_of(&[400, 1_000, 3_000])), key: None }
            }
            (45..50, Some(lease)) => {
                self.lease = None;
                env.checks.leases.released(lease);
                Command::Revoke { lease, granted_at: None, key: None }
            }
            (50..65, Some(lease)) => Command::Txn(Txn {
                compares: vec![unchanged(lock(), Revision(0))],
                then: vec![Operation::Put(Put { lease: Some(lease), ..Put::of(lock(), value) })],
                otherwise: vec![Operation::Get(Get::of(Range::Key(lock())))],
            }),
            (90..95, _) => Command::Txn(Txn::publish(key, value)),
            (95..100, _) => {
                Command::Txn(Txn::of([Operation::Publish(Publish::of(key, value)), put]))
            }
            _ => Command::Txn(Txn::of([put])),
        }
    }

    /// The network delivers the last request twice. If one copy is refused, the other may still be applied.
    pub(crate) fn request_duplicated(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.is_uncertain |= pending.is_unanswered;
        }
    }

    /// Handles the response to an attempt. `None` if the call failed.
    pub(crate) fn receive(&mut self, attempt: u64, response: Option<Response>, env: &mut Env<'_>) {
        let Some(pending) = &mut self.pending else { return };
        if pending.attempt != attempt {
            return;
        }
        let response = match response {
            Some(Response::Registry(answer)) => match *answer {
                RegistryResponse::Coordinator(known) => return self.set_coordinator(known),
                _ => None,
            },
            Some(Response::Node(response)) => match *response {
                driver::Response::Kv(response) => Some(response),
                _ => None,
            },
            _ => None,
        };
        if response.is_some() {
            pending.is_unanswered = false;
        }
        if let Some(Refused::Denied(denial)) = response.as_ref().and_then(KvResponse::refused) {
            env.figures.count("denied");
            if matches!(denial, Denial::LoginEnded { .. }) {
                self.actor.log_out();
            }
            return self.give_up(env);
        }
        match (response, pending.task.clone()) {
            (Some(KvResponse::Coordinator(known)), _) => self.set_coordinator(known),
            (Some(KvResponse::Committed(Ok(index))), Task::Born) => {
                self.born = Some(index);
                self.pending = None;
            }
            (Some(KvResponse::Committed(Err(refused))), _) => {
                self.follow_hint(&refused);
            }
            (Some(KvResponse::Read(reply)), Task::Read(read)) => {
                self.receive_read(read, reply, env);
            }
            (Some(KvResponse::Watch(reply)), Task::Watch(watch)) => {
                self.receive_watch(watch, reply, env);
            }
            (Some(KvResponse::KeepAlive(reply)), Task::KeepAlive(lease)) => {
                self.receive_keep_alive(lease, &reply, env);
            }
            (Some(KvResponse::Change(reply)), Task::Change(change)) => {
                self.receive_change(&change, reply, env);
            }
            _ => {
                pending.abandon_attempt();
                self.coordinator = None;
            }
        }
    }

    fn set_coordinator(&mut self, known: CoordinatorInfo) {
        let coordinator = known.coordinator.filter(|_| !known.electing);
        self.coordinator = coordinator.and_then(|(_, address)| address::host_of(&address));
    }

    /// A node refused a request: turns to the coordinator that it names. If that is the one already known, the client
    /// forgets it, and asks for the coordinator next.
    fn follow_hint(&mut self, refused: &Refused) {
        let hint = match refused {
            Refused::NotCoordinator { hint: Some((_, address)) } => address::host_of(address),
            _ => None,
        };
        self.coordinator = hint.filter(|hint| self.coordinator != Some(*hint));
    }

    fn receive_read(&mut self, read: Read, reply: ReadReply, env: &mut Env<'_>) {
        let (answer, applied) = match reply {
            ReadReply::Served { answer, applied, .. } => (answer, applied),
            ReadReply::Refused(refused) => {
                if matches!(refused, Refused::NoMajority { .. }) {
                    env.figures.count("no majority");
                }
                return self.follow_hint(&refused);
            }
        };
        let Some(pending) = self.pending.take() else { return };
        env.figures.reads += 1;
        if let Answer::Txn(result) = &answer {
            env.checks.order.check_revision(read.at_least, result.revision);
            self.remember(result);
        }
        if read.level != Level::Weak {
            let span = Span { begun: pending.begun, ended: env.stamp };
            env.checks.order.read_at(span, applied);
        }
        env.checks.rights.read(pending.author.who, &read.txn, applied.index);
        env.checks.order.read(applied, read.txn, answer);
    }

    fn remember(&mut self, result: &TxnResult) {
        self.revision = self.revision.max(result.revision);
        if let Some(OperationResult::Get(got)) = result.results.first() {
            self.seen.clone_from(&got.items);
        }
    }

    fn receive_watch(&mut self, watch: Watch, reply: WatchReply, env: &mut Env<'_>) {
        let Some(pending) = &self.pending else { return };
        match reply {
            WatchReply::Tenures { .. } => unreachable!("it does not ask for them"),
            WatchReply::Changes { changes, up_to, .. } => {
                if let Some(last) = changes.last() {
                    let (who, newest) = (pending.author.who.clone(), env.checks.applied.newest());
                    env.checks.rights.watched(who, watch.range.clone(), last.revision, newest);
                }
                env.figures.count(if changes.is_empty() { "heard nothing" } else { "heard" });
                self.watched = up_to;
                env.checks.order.watched(Watched { watch, changes, up_to });
            }
            WatchReply::Compacted { oldest } => {
                env.figures.count("compacted");
                self.watched = WatchPosition { revision: oldest, changes: 0 };
            }
            WatchReply::Refused(refused) => return self.follow_hint(&refused),
        }
        self.pending = None;
    }

    fn receive_keep_alive(&mut self, lease: LeaseId, reply: &KeepAliveReply, env: &mut Env<'_>) {
        let Some(pending) = &self.pending else { return };
        match reply {
            KeepAliveReply::Failed(_) => unreachable!("it names no key"),
            KeepAliveReply::Alive { ttl } => {
                env.figures.count("kept alive");
                env.checks.leases.alive(lease, pending.sent_at + *ttl);
            }
            KeepAliveReply::Gone => self.lease = None,
            KeepAliveReply::Refused(refused) => return self.follow_hint(refused),
        }
        self.pending = None;
    }

    fn receive_change(&mut self, change: &Change, reply: ChangeReply, env: &mut Env<'_>) {
        let Some(pending) = &mut self.pending else { return };
        match reply {
            ChangeReply::Applied { entry_id, answer } => {
                let span = Span { begun: pending.begun, ended: env.stamp };
                let (now, begun_at) = (env.now, pending.begun_at);
                self.pending = None;
                match (&change.command, &answer) {
                    (Command::Grant { lease, ttl, key: None }, Answer::Done) => {
                        self.lease = Some(*lease);
                        env.checks.leases.alive(*lease, begun_at + *ttl);
                    }
                    (Command::Access(changes), _) => {
                        if let Actor::Administrator(administrator) = &mut self.actor {
                            administrator.answered(changes);
                        }
                    }
                    (Command::Txn(txn), Answer::Txn(result)) => {
                        self.remember(result);
                        if let Some(lease) = self.lease
                            && txn.first_key() == Some(lock())
                            && result.succeeded
                        {
                            env.figures.count("locked");
                            env.checks.leases.locked(lease, now);
                        }
                    }
                    _ => {}
                }
                env.checks.order.changed_at(span, entry_id);
                env.checks.applied.answered(change.token.id(), entry_id, answer);
                env.figures.acknowledged += 1;
                self.born = self.born.max(Some(entry_id.index));
            }
            ChangeReply::Unknown => {
                pending.is_uncertain = true;
                self.coordinator = None;
            }
            ChangeReply::Expired { now } => {
                env.figures.count("expired");
                pending.is_uncertain = true;
                self.born = Some(now);
                self.give_up(env);
            }
            ChangeReply::Refused(refused) => self.follow_hint(&refused),
        }
    }

    /// Gives the operation up. A change was certainly not applied if every attempt was refused.
    fn give_up(&mut self, env: &mut Env<'_>) {
        let Some(pending) = self.pending.take() else { return };
        env.figures.given_up += 1;
        if let Task::Change(change) = pending.task
            && !pending.is_uncertain
        {
            env.checks.applied.refused(change.token.id());
        }
    }
}

/// A condition: the key was last modified at this revision. With zero: the key does not exist.
fn unchanged(key: Key, since: Revision) -> Compare {
    let (relation, target) = (Relation::Equal, Target::Modified(since));
    Compare { range: Range::Key(key), relation, target }
}

pub(crate) fn key(number: u64) -> Key {
    Key::from(format!("k{number}").as_str())
}

/// The key that clients use as a lock.
fn lock() -> Key {
    Key::from("lock")
}

/// A range without the lock.
fn random_range(keys: u64, rng: &mut SeededRng) -> Range {
    match rng.below(4) {
        0 => Range::prefix(&Key::from("k")),
        1 => Range::Span(key(rng.below(keys)), Some(key(keys))),
        _ => Range::Key(key(rng.below(keys))),
    }
}

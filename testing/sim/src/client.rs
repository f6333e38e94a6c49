//! Simulated applications, which read, write, watch and lock, and report the outcomes to the checkers.
//!
//! The real state machine of the client library handles discovery, tokens, retries and deadlines. `world::clients` is
//! the shell that drives it.

use quorate_client::Error;
use quorate_client::connection::core::{Address, Delivery, Outcome, Request, RequestId, Route};
use quorate_client::router::QueryResult;
use quorate_protocol::access::{Author, Denial};
use quorate_protocol::command::{
    Answer, Command, Delete, Get, Item, Operation, OperationResult, Publish, Put, Range, Txn,
    TxnResult, WatchPosition, WatchScope,
};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::{
    KeepAliveReply, KvRequest, KvResponse, Level, Read, ReadReply, Refused, Watch, WatchReply,
};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use crate::address;
use crate::check::Checks;
use crate::check::applied::ChangeId;
use crate::check::order::{Span, Watched};
use crate::figures::Figures;
use crate::keys::{everything, expiring_write, key, lock, random_range, unchanged};
use crate::message::Endpoint;
use crate::plan::{NEXT_VERSION, Plan};
use crate::rng::RngExt;
use crate::unusual;
use crate::users::Actor;

/// The time to live of the lease keeper's lease. It is short, so that the lease expires during a partition.
const KEEPER_TTL: Millis = Millis(400);
/// The lease keeper's pause between two requests.
const KEEPER_PAUSE_MS: u64 = 100;
/// The administrator's longest pause between two changes.
const ADMINISTRATOR_PAUSE_MS: u64 = 120;
/// The timeout of a read or a watch at one node. A watch waits for up to a second.
const NODE_TIMEOUT: Millis = Millis(1_500);

#[derive(Clone, Debug)]
enum Task {
    /// A change. If the `Delivery` is `None`, the application requests a token before it sends the change.
    Change(ChangeId, Command, Option<Delivery>),
    Read(Read),
    Watch(Watch),
    KeepAlive(LeaseId),
}

/// An operation of the application. A change may take several requests.
#[derive(Debug)]
struct Pending {
    task: Task,
    begun: u64,
    begun_at: Moment,
    /// The request in flight.
    request: Option<RequestId>,
    deadline: Moment,
    author: Author,
    is_cancelled: bool,
    /// The last token that was sent.
    token: Option<Token>,
    /// The failures that nodes returned for a read, each with the node's applied entry. They are recorded because the
    /// final error does not identify an entry, and a stale read chooses among several responses.
    failed_at: Vec<(Answer, EntryId)>,
}

pub(crate) struct Client {
    number: usize,
    pub(crate) actor: Actor,
    /// Whether the client sometimes runs `upgrade finish`, without first checking that all machines are upgraded.
    finishes_upgrade: bool,
    /// The percentage of the client's addresses that belong to observers.
    observer_percent: u64,
    /// The percentage of changes for which the application requests a token explicitly.
    own_token_percent: u64,
    unusual_percent: u64,
    /// The operation in progress in each lane. Lanes run concurrently, with one operation each. Only the first lane
    /// watches and uses the lease.
    lanes: Vec<Option<Pending>>,
    changes: u64,
    requests: u64,
    /// The newest revision seen.
    revision: Revision,
    /// The items of the last read.
    seen: Vec<Item>,
    /// The position from which the next watch continues.
    watched: WatchPosition,
    /// Whether the last operation of the first lane was a watch.
    has_watched: bool,
    lease: Option<LeaseId>,
    /// When set, the client finishes its operations, reads everything once, and stops.
    is_finishing: bool,
    /// Set until the final read has succeeded.
    reads_everything: bool,
}

/// The parts of the world that a client uses.
pub(crate) struct Env<'a> {
    pub(crate) now: Moment,
    /// A logical timestamp that orders the starts and ends of all operations.
    pub(crate) stamp: u64,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    pub(crate) hosts: u32,
    pub(crate) observers: u32,
    pub(crate) rng: &'a mut SeededRng,
    pub(crate) checks: &'a mut Checks,
    pub(crate) figures: &'a mut Figures,
}

/// A request for the state machine.
pub(crate) struct Begin {
    pub(crate) id: RequestId,
    pub(crate) request: Request,
    pub(crate) deadline: Moment,
}

impl Client {
    pub(crate) fn new(number: usize, plan: &Plan, rng: &mut SeededRng) -> Self {
        let actor = Actor::new(number, plan);
        let is_last = number == plan.clients - 1;
        let observer_percent = match actor {
            _ if plan.observers == 0 || is_last => 0,
            _ if actor.is_same_through_observer() => rng.one_of(&[0, 50, 100]),
            _ => rng.one_of(&[0, 100]),
        };
        let lanes = if number == 0 || is_last { 1 } else { rng.one_of(&[1, 1, 2, 3]) };
        Self {
            number,
            actor,
            finishes_upgrade: plan.is_upgrading && is_last,
            observer_percent,
            own_token_percent: rng.one_of(&[0, 0, 0, 30]),
            unusual_percent: if number == 0 { 0 } else { plan.unusual_percent },
            lanes: (0..lanes).map(|_| None).collect(),
            changes: 0,
            requests: 0,
            revision: Revision(0),
            seen: Vec::new(),
            watched: WatchPosition::default(),
            has_watched: false,
            lease: None,
            is_finishing: false,
            reads_everything: false,
        }
    }

    /// Chooses the client's initial addresses. The last client gets the addresses of all nodes, so it can reach any
    /// majority.
    pub(crate) fn draw_addresses(&self, plan: &Plan, rng: &mut SeededRng) -> Vec<Address> {
        let servers = (1..=plan.server_count).map(Endpoint::ServerHost);
        let nodes = (1..=plan.nodes).map(Endpoint::Host);
        let mut some_of = |all: Vec<Endpoint>| match rng.percent(60) {
            true => vec![rng.one_of(&all)],
            false => all,
        };
        let mut ends = Vec::new();
        if self.observer_percent > 0 {
            ends = some_of((1..=plan.observers).map(Endpoint::Observer).collect());
        }
        if self.number == plan.clients - 1 {
            ends.extend(nodes);
        } else if self.observer_percent < 100 {
            let kinds = [some_of(servers.collect()), some_of(nodes.collect())];
            ends.extend(if rng.percent(20) { kinds.concat() } else { rng.one_of(&kinds) });
        }
        ends.into_iter().map(address::for_clients).collect()
    }

    pub(crate) fn lanes(&self) -> usize {
        self.lanes.len()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.lanes.iter().all(Option::is_none) && !self.reads_everything
    }

    /// Returns whether this client is the lease keeper: the first client, which only keeps a lease alive. Any other
    /// request would fail at a partitioned coordinator and send the client to the new coordinator. The lease keeper
    /// instead stays with its coordinator for as long as its keepalives are confirmed.
    fn is_lease_keeper(&self) -> bool {
        self.number == 0
    }

    fn is_administrator(&self) -> bool {
        matches!(self.actor, Actor::Administrator(_))
    }

    /// Returns how long a lane waits after an outcome.
    pub(crate) fn pause_ms(&self, lane: usize, think_ms: u64, rng: &mut SeededRng) -> u64 {
        match &self.lanes[lane] {
            None if self.is_lease_keeper() && self.lease.is_some() => KEEPER_PAUSE_MS,
            None if self.is_administrator() => rng.below(ADMINISTRATOR_PAUSE_MS + 1),
            // Pause, so that other requests overtake a change that is retried.
            Some(Pending { token: Some(_), .. }) => rng.below(100),
            _ => rng.below(think_ms * self.lanes.len() as u64 + 1),
        }
    }

    /// Ends the client's load with a final read of everything.
    pub(crate) fn finish(&mut self) {
        self.is_finishing = true;
        self.reads_everything = true;
    }

    /// Returns the next request of a lane, which either continues a change or starts an operation. Returns `None` if
    /// there is nothing to do.
    pub(crate) fn act(&mut self, lane: usize, env: &mut Env<'_>) -> Option<Begin> {
        let mut pending = match self.lanes[lane].take() {
            Some(pending) => pending,
            None => Pending {
                task: self.next_task(lane == 0, env)?,
                begun: env.stamp,
                begun_at: env.now,
                request: None,
                deadline: env.now,
                author: self.actor.author(),
                is_cancelled: false,
                token: None,
                failed_at: Vec::new(),
            },
        };
        let request = self.request_for(pending.task.clone(), env);
        let timeouts_ms: &[u64] = match &request {
            // Use short timeouts, because the chosen node may be down.
            Request::Read { route: Route::OneNode { .. }, .. }
            | Request::Call { route: Route::OneNode { .. }, .. } => &[40, 150],
            _ => &[30, 400, 400, 3_000, 9_000],
        };
        self.requests += 1;
        let id = RequestId(self.requests);
        let deadline = env.now + Millis(env.rng.one_of(timeouts_ms));
        pending.request = Some(id);
        pending.deadline = deadline;
        // Retry a change with the newest login, but not with the machine identity that is used for the final read.
        if !self.is_finishing {
            pending.author = self.actor.author();
        }
        self.lanes[lane] = Some(pending);
        Some(Begin { id, request, deadline })
    }

    fn request_for(&self, task: Task, env: &mut Env<'_>) -> Request {
        match task {
            Task::Change(_, _, None) => Request::Token,
            Task::Change(_, command, Some(delivery)) => {
                Request::Change { command, user: None, delivery }
            }
            Task::Read(read) => {
                let route = match !read.nearby && env.rng.percent(85) {
                    true => Route::Coordinator,
                    false => self.route_to_a_node(50, env),
                };
                Request::Read { read, user: None, route, waits_for_locks: true }
            }
            Task::Watch(watch) => Request::Call {
                request: KvRequest::Watch { watch, user: None },
                route: self.route_to_a_node(25, env),
            },
            Task::KeepAlive(lease) => {
                let renew = !env.rng.percent(self.unusual_percent);
                let request = KvRequest::KeepAlive { lease, renew, user: None, key: None };
                Request::Call { request, route: Route::Coordinator }
            }
        }
    }

    /// Chooses the route of a request. The library stays with a working node, so some requests specify a random node in
    /// order to reach lagging ones too.
    fn route_to_a_node(&self, random_percent: u64, env: &mut Env<'_>) -> Route {
        let rng = &mut *env.rng;
        let max_age = rng.percent(10).then_some(Millis(200));
        if !rng.percent(random_percent) {
            return Route::AnyNode { timeout: NODE_TIMEOUT, max_age };
        }
        let end = match rng.percent(self.observer_percent) {
            true => Endpoint::Observer(rng.between(1, env.observers.into()) as u32),
            false => Endpoint::Host(rng.between(1, env.hosts.into()) as u32),
        };
        Route::OneNode { address: address::for_clients(end), max_age }
    }

    fn next_task(&mut self, is_first_lane: bool, env: &mut Env<'_>) -> Option<Task> {
        if self.is_finishing {
            // Read as a machine, because no user may read everything.
            self.actor = Actor::Machine;
            let is_due = is_first_lane && self.reads_everything;
            return is_due.then(|| Task::Read(Read::linearizable(everything())));
        }
        let rng = &mut *env.rng;
        let has_watched = is_first_lane && std::mem::take(&mut self.has_watched);
        let is_keeper = self.is_lease_keeper();
        if let Some(lease) = self.lease.filter(|_| is_first_lane && (is_keeper || rng.percent(25)))
        {
            return Some(Task::KeepAlive(lease));
        }
        let reads = !is_keeper && !self.is_administrator();
        // Often start a watch directly after another, because only such a watch is likely to wait. The user's
        // permission can then be revoked during the wait.
        let watches_on = has_watched && matches!(self.actor, Actor::User { .. }) && rng.percent(50);
        if reads && !watches_on && rng.percent(40) {
            return Some(Task::Read(self.random_read(env.keys, rng)));
        }
        if reads && is_first_lane && (watches_on || rng.percent(15)) {
            self.has_watched = true;
            let wants_events = !self.number.is_multiple_of(2);
            return Some(Task::Watch(Watch {
                range: random_range(env.keys, rng),
                after: self.watched,
                previous: true,
                eager: rng.percent(25),
                scope: if wants_events { WatchScope::Events } else { WatchScope::Changes },
                tenures_seen: None,
            }));
        }
        self.changes += 1;
        let change = ChangeId { client: self.number, number: self.changes };
        let delivery = (!rng.percent(self.own_token_percent)).then_some(Delivery::NewToken);
        let command = match &mut self.actor {
            _ if self.finishes_upgrade && rng.percent(2) => {
                Command::RaiseVersion { to: NEXT_VERSION }
            }
            _ if rng.percent(self.unusual_percent) => unusual::command(self.lease, rng),
            Actor::Administrator(administrator) => administrator.next_command(rng),
            _ => self.random_command(change, is_first_lane, env),
        };
        Some(Task::Change(change, command, delivery))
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
        let choice = rng.below(100);
        let level = if choice < 25 { Level::Stale } else { Level::Linearizable };
        let continues = level == Level::Stale && rng.percent(50);
        Read {
            txn,
            level,
            nearby: choice < 50,
            at_least: if continues { self.revision } else { Revision(0) },
            shard: None,
        }
    }

    fn random_command(
        &mut self,
        change: ChangeId,
        is_first_lane: bool,
        env: &mut Env<'_>,
    ) -> Command {
        let rng = &mut *env.rng;
        let key = key(rng.below(env.keys));
        let name = format!("{}.{}", change.client, change.number);
        let value = Value::from(format!("{name:_<0$}", env.value_bytes).as_str());
        let put = Operation::Put(Put { previous: true, ..Put::of(key.clone(), value.clone()) });
        let lease = LeaseId((change.client as u64 + 1) << 32 | change.number);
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
            (45..65, _) if !is_first_lane => Command::Txn(Txn::of([put])),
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
                then: vec![Operation::Put(Put::of(lock(), value).with_lease(lease))],
                otherwise: vec![Operation::Get(Get::of(Range::Key(lock())))],
            }),
            (84..90, _) => expiring_write(&key, value, change.number),
            (90..95, _) => Command::Txn(Txn::publish(key, value)),
            (95..100, _) => {
                Command::Txn(Txn::of([Operation::Publish(Publish::of(key, value)), put]))
            }
            _ => Command::Txn(Txn::of([put])),
        }
    }
}

// Calls and outcomes.
impl Client {
    fn pending(&mut self, id: RequestId) -> Option<&mut Pending> {
        self.lanes.iter_mut().flatten().find(|pending| pending.request == Some(id))
    }

    /// Records that the library makes a call for a request. Returns the author of the call.
    pub(crate) fn note_call(
        &mut self,
        id: RequestId,
        call: &KvRequest,
        checks: &mut Checks,
    ) -> Author {
        let pending = self.pending(id).expect("only a request in flight makes calls");
        if let (KvRequest::Change { change, .. }, Task::Change(id, ..)) = (call, &pending.task) {
            pending.token = Some(change.token);
            checks.applied.sent(*id, change.token.id());
        }
        pending.author.clone()
    }

    pub(crate) fn note_response(&mut self, id: RequestId, response: &KvResponse) {
        if let KvResponse::Read(ReadReply::Served { answer, applied, .. }) = response
            && matches!(answer, Answer::Failed(_))
            && let Some(pending) = self.pending(id)
        {
            pending.failed_at.push((answer.clone(), *applied));
        }
    }

    /// Cancels a request, which must then end immediately.
    pub(crate) fn cancel(&mut self, id: RequestId, env: &mut Env<'_>) {
        if let Some(pending) = self.pending(id) {
            pending.is_cancelled = true;
            pending.deadline = env.now;
            env.figures.count("cancelled");
        }
    }

    /// Handles the outcome of a request, and returns the request's lane.
    pub(crate) fn receive(
        &mut self,
        id: RequestId,
        outcome: Result<Outcome, Error>,
        env: &mut Env<'_>,
    ) -> usize {
        let has_id = |it: &Option<Pending>| it.as_ref().is_some_and(|it| it.request == Some(id));
        let lane = self.lanes.iter().position(has_id).expect("a request ends once");
        let mut pending = self.lanes[lane].take().expect("it was just found");
        let now = env.now;
        let deadline = pending.deadline;
        env.checks
            .deadlines
            .unless(now <= deadline, || format!("{pending:?} ends at {now}, after its deadline"));
        if let Some(next) = next_delivery(&pending, &outcome, env)
            && let Task::Change(_, _, delivery) = &mut pending.task
        {
            *delivery = Some(next);
            pending.request = None;
            self.lanes[lane] = Some(pending);
            return lane;
        }
        match (&pending.task, outcome) {
            (Task::Change(change, command, _), Ok(Outcome::Applied((entry_id, answer, _), _))) => {
                self.changed(command, &answer, pending.begun_at, env);
                let span = Span { begun: pending.begun, ended: env.stamp };
                env.checks.order.changed_at(span, entry_id);
                env.checks.applied.answered(*change, Some(entry_id), answer);
                env.figures.acknowledged += 1;
            }
            (Task::Change(change, command, _), Err(Error::Failed(failure))) => {
                let answer = Answer::Failed(failure);
                self.changed(command, &answer, pending.begun_at, env);
                env.checks.applied.answered(*change, None, answer);
            }
            (Task::Read(read), Ok(Outcome::Read(QueryResult { result, applied, .. }))) => {
                env.checks.order.check_revision(read.at_least, result.revision);
                self.remember(&result);
                self.reads_everything &= read.txn != everything();
                check_read(&pending, read, applied, Answer::Txn(result), env);
            }
            (Task::Read(read), Err(Error::Failed(failure))) => {
                let answer = Answer::Failed(failure);
                let states = pending.failed_at.iter().filter(|(failed, _)| *failed == answer);
                let applied = states.map(|(_, at)| *at).max().expect("a state has answered");
                check_read(&pending, read, applied, answer, env);
            }
            (Task::Watch(watch), Ok(Outcome::Response(KvResponse::Watch(reply)))) => {
                self.receive_watch(watch.clone(), &pending.author, reply, env);
            }
            (Task::KeepAlive(lease), Ok(Outcome::Response(KvResponse::KeepAlive(reply)))) => {
                match reply {
                    KeepAliveReply::Alive { ttl } => {
                        env.figures.count("kept alive");
                        env.checks.leases.alive(*lease, pending.begun_at + ttl);
                    }
                    KeepAliveReply::Gone => self.lease = None,
                    other => unreachable!("a keepalive without a key ends with {other:?}"),
                }
            }
            (task, Err(error)) => self.give_up(task, &error, env),
            (task, Ok(outcome)) => unreachable!("{task:?} ends with {outcome:?}"),
        }
        lane
    }

    fn remember(&mut self, result: &TxnResult) {
        self.revision = self.revision.max(result.revision);
        if let Some(OperationResult::Get(got)) = result.results.first() {
            self.seen.clone_from(&got.items);
        }
    }

    fn receive_watch(
        &mut self,
        watch: Watch,
        author: &Author,
        reply: WatchReply,
        env: &mut Env<'_>,
    ) {
        match reply {
            WatchReply::Changes { changes, up_to, .. } => {
                if let Some(last) = changes.last() {
                    let who = author.who.clone();
                    let newest = env.checks.applied.newest();
                    env.checks.permissions.watched(who, watch.range.clone(), last.revision, newest);
                }
                env.figures.count(if changes.is_empty() { "heard nothing" } else { "heard" });
                self.watched = up_to;
                env.checks.order.watched(Watched { watch, changes, up_to });
            }
            WatchReply::Compacted { oldest } => {
                env.figures.count("compacted");
                self.watched = WatchPosition { revision: oldest, changes: 0 };
            }
            other => unreachable!("a watch ends with {other:?}"),
        }
    }

    fn changed(&mut self, command: &Command, answer: &Answer, begun_at: Moment, env: &mut Env<'_>) {
        match (command, answer) {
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
                    env.checks.leases.locked(lease, env.now);
                }
            }
            _ => {}
        }
    }

    fn give_up(&mut self, task: &Task, error: &Error, env: &mut Env<'_>) {
        env.figures.given_up += 1;
        match error {
            Error::Refused(Refused::Denied(denial)) => {
                env.figures.count("denied");
                if matches!(denial, Denial::LoginEnded { .. }) {
                    self.actor.log_out();
                }
            }
            Error::Refused(Refused::NoMajority { .. }) => env.figures.count("no majority"),
            Error::Expired { .. } => env.figures.count("expired"),
            _ => {}
        }
        let Task::Change(change, ..) = task else { return };
        match error {
            Error::Unknown { .. } | Error::Expired { .. } => env.checks.applied.given_up(*change),
            _ => env.checks.applied.refused(*change),
        }
    }
}

/// Returns the `Delivery` for the next attempt of a change after this outcome, or `None` if the change is finished.
fn next_delivery(
    pending: &Pending,
    outcome: &Result<Outcome, Error>,
    env: &mut Env<'_>,
) -> Option<Delivery> {
    match outcome {
        _ if pending.is_cancelled => None,
        Ok(Outcome::Token(token)) => {
            env.figures.count("token asked for");
            Some(Delivery::First(*token))
        }
        Err(Error::Unknown { token, .. }) if env.rng.percent(60) => {
            env.figures.count("repeated after an unknown outcome");
            let sent = pending.token.filter(|sent| sent.id() == token.id());
            sent.map(Delivery::Again)
        }
        _ => None,
    }
}

fn check_read(pending: &Pending, read: &Read, applied: EntryId, answer: Answer, env: &mut Env<'_>) {
    env.figures.reads += 1;
    if read.level != Level::Stale {
        env.checks.order.read_at(Span { begun: pending.begun, ended: env.stamp }, applied);
    }
    env.checks.permissions.read(pending.author.who.clone(), &read.txn, applied.index);
    env.checks.order.read(applied, read.txn.clone(), answer);
}

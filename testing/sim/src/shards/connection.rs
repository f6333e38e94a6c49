//! The shell around the client library's real state machine, for one caller and one shard.
//!
//! A shard has a single address, even across failovers. Coordinator discovery is tested by the cluster simulation
//! instead.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use futures::channel::oneshot;
use quorate_client::Error;
use quorate_client::connection::core::{
    CallId, Config, Core, Effect, Event, Failure, FindAnswer, Outcome, Request, RequestId,
};
use quorate_client::router::{Agreement, Level, Refused};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::ids::{ClientId, ClusterId, NodeId, ShardId};
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvRequest, KvResponse, Read, ReadReply};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Action;

use super::check::{ChangeId, require};
use super::cluster::Node;
use super::world::{self, TRY_TIMEOUT, World};

const ADDRESS: &str = "shard:2";
const NODE: NodeId = NodeId(1);

pub(super) struct Connection {
    world: Rc<World>,
    shard: ShardId,
    who: Principal,
    core: RefCell<Core>,
    requests: RefCell<BTreeMap<RequestId, Waiter>>,
    /// The calls in flight that were not reported as stalled.
    calls: RefCell<BTreeSet<CallId>>,
    /// The earliest timer that is set.
    timer_at: Cell<Option<Moment>>,
}

struct Waiter {
    change: Option<ChangeId>,
    /// The deadline for the outcome.
    latest: Moment,
    outcome: oneshot::Sender<Result<Outcome, Error>>,
}

/// Cancels a request when the caller drops its future.
struct CancelOnDrop<'a>(&'a Rc<Connection>, RequestId);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() && self.0.requests.borrow().contains_key(&self.1) {
            self.0.step(Event::Cancel(self.1));
        }
    }
}

impl Connection {
    pub(super) fn new(world: &Rc<World>, shard: ShardId, who: Principal) -> Rc<Self> {
        let core = Core::new(Config {
            given: vec![ADDRESS.into()],
            cluster: Some(ClusterId(shard.0.into())),
            own_node: None,
            client: ClientId(world.number().into()),
            rng: SeededRng::new(world.draw(SeededRng::next_u64)),
        });
        Rc::new(Self {
            world: Rc::clone(world),
            shard,
            who,
            core: RefCell::new(core),
            requests: RefCell::default(),
            calls: RefCell::default(),
            timer_at: Cell::new(None),
        })
    }

    /// Runs a request to completion. `change` identifies the application's change that the request belongs to.
    pub(super) async fn run(
        self: Rc<Self>,
        request: Request,
        change: Option<ChangeId>,
        deadline: Moment,
    ) -> Result<Outcome, Error> {
        let id = RequestId(self.world.number());
        let latest = deadline.max(self.world.now());
        let (outcome, receiver) = oneshot::channel();
        self.requests.borrow_mut().insert(id, Waiter { change, latest, outcome });
        let _cancel = CancelOnDrop(&self, id);
        self.step(Event::Begin { id, request, deadline });
        receiver.await.expect("each request gets an outcome")
    }

    fn step(self: &Rc<Self>, event: Event) {
        let mut effects = Vec::new();
        self.core.borrow_mut().step(self.world.now(), event, &mut effects);
        self.set_timer();
        for effect in effects {
            match effect {
                Effect::Call { call, request, deadline, .. } => self.call(call, request, deadline),
                Effect::Abandon(call) => drop(self.calls.borrow_mut().remove(&call)),
                Effect::Check(_) => {
                    for call in self.calls.take() {
                        self.report(async move { Event::Stalled(call) });
                    }
                }
                Effect::Find { to, .. } => {
                    let found = self.find();
                    self.report(async move { Event::Found(to, found) });
                }
                Effect::Identify(_) => unreachable!("the cluster is known"),
                Effect::Finish(id, outcome) => {
                    let waiter = self.requests.borrow_mut().remove(&id);
                    let waiter = waiter.expect("a request ends once");
                    self.world.judge(require(
                        self.world.now() <= waiter.latest,
                        "deadlines",
                        || format!("{outcome:?} comes after the deadline, {}", waiter.latest),
                    ));
                    drop(waiter.outcome.send(outcome));
                }
            }
        }
    }

    /// Waits for `event`, and passes it to the state machine. Discards the event if the caller has died in the
    /// meantime.
    fn report(self: &Rc<Self>, event: impl Future<Output = Event> + 'static) {
        let connection = Rc::downgrade(self);
        self.world.executor.spawn(async move {
            let event = event.await;
            let Some(connection) = connection.upgrade() else { return };
            let now = connection.world.now();
            match &event {
                Event::Answered(call, _) => drop(connection.calls.borrow_mut().remove(call)),
                Event::Timer => connection.timer_at.update(|at| at.filter(|at| *at > now)),
                _ => {}
            }
            connection.step(event);
        });
    }

    fn set_timer(self: &Rc<Self>) {
        let Some(at) = self.core.borrow().next_timer() else { return };
        if self.timer_at.get().is_none_or(|set| at < set) {
            self.timer_at.set(Some(at));
            let world = Rc::clone(&self.world);
            self.report(async move {
                world.executor.sleep_until(at).await;
                Event::Timer
            });
        }
    }

    fn find(&self) -> Result<FindAnswer, Failure> {
        if !self.world.serves(self.shard) {
            return Err(is_down());
        }
        let node = (NODE, ADDRESS.to_owned());
        let info = CoordinatorInfo {
            coordinator: Some(node.clone()),
            epoch: self.world.at(self.shard, |cluster| cluster.epoch),
            electing: false,
            nodes: vec![node],
        };
        Ok(FindAnswer { cluster: ClusterId(self.shard.0.into()), is_node: true, info })
    }

    /// Sends a call. If no response arrives quickly, the call usually loses its connection, and otherwise stalls. In
    /// both cases the request can still reach the shard.
    fn call(self: &Rc<Self>, call: CallId, request: KvRequest, deadline: Moment) {
        let world = Rc::clone(&self.world);
        let shard = self.shard;
        let who = self.who.clone();
        if !world.serves(shard) || world.now() >= deadline {
            return self.report(async move { Event::Answered(call, Err(is_down())) });
        }
        let change = self.requests.borrow()[&call.request].change;
        let breaks = !world.is_stormy() || world.percent(80);
        let fails_at = if breaks { deadline.min(world.now() + TRY_TIMEOUT) } else { deadline };
        self.calls.borrow_mut().insert(call);
        self.report(async move {
            let serve = async move |world: &World| serve(world, shard, who, request, change).await;
            let answer =
                world.call(shard, fails_at, serve).await.ok_or_else(|| match fails_at < deadline {
                    true => Failure::Lost("the connection broke".to_owned()),
                    false => Failure::TimedOut("no answer".to_owned()),
                });
            Event::Answered(call, answer)
        });
    }
}

fn is_down() -> Failure {
    Failure::NotSent("no connection was made".to_owned())
}

/// Answers a call as a node of the shard does.
async fn serve(
    world: &World,
    shard: ShardId,
    who: Principal,
    request: KvRequest,
    change: Option<ChangeId>,
) -> KvResponse {
    match request {
        KvRequest::Change { change: Change { token, command, .. }, .. } => {
            let request = world::Request { who, token: Some(token), command, change };
            KvResponse::Change(serve_change(world, shard, request).await)
        }
        KvRequest::Read { read, .. } => KvResponse::Read(serve_read(world, shard, &who, &read)),
        KvRequest::Committed {} => {
            let index = world.at(shard, |cluster| cluster.store.applied().index);
            world.measure(&());
            world.measure(&index);
            KvResponse::Committed(Ok(index))
        }
        other => unreachable!("no caller sends {other:?}"),
    }
}

/// Handles a change. While the shard is paused, it holds back the same commands as the node's driver does.
async fn serve_change(world: &World, shard: ShardId, request: world::Request) -> ChangeReply {
    let begins = match &request.command {
        Command::Shard(it) => matches!(**it, ShardCommand::Prepare { .. } | ShardCommand::Give(_)),
        command => command.txn().is_some(),
    };
    while begins && world.at(shard, |cluster| cluster.is_paused(world.now())) {
        world.sleep(Millis(10)).await;
    }
    world.measure(&(request.token, &request.command));
    let reply = world.order(shard, request).reply();
    world.measure(&reply);
    reply
}

fn serve_read(world: &World, shard: ShardId, who: &Principal, read: &Read) -> ReadReply {
    let txn = &read.txn;
    let level = read.level;
    let node = if level == Level::Weak { world.any_node(shard) } else { Node::Coordinator };
    world.at(shard, |cluster| {
        let store = cluster.store_of(node);
        if let Err(denial) = store.authorize(who, Action::Txn(txn)) {
            return ReadReply::Refused(Refused::Denied(denial));
        }
        let answer = if level == Level::Weak { store.read_weakly(txn) } else { store.read(txn) };
        world.log(|| format!("{shard} {level:?} read: {txn:?} -> {answer:?}"));
        world.measure(txn);
        world.measure(&answer);
        let applied = store.applied();
        let agreement = Agreement::default();
        ReadReply::Served { answer, applied, by: NODE, heard_ms_ago: None, agreement }
    })
}

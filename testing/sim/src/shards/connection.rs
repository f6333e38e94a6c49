//! The shell around the client library's real state machine, for one caller and one shard.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures::channel::oneshot;
use quorate_client::Error;
use quorate_client::connection::core::{
    Address, CallId, Config, Core, Effect, Event, Failure, Outcome, Request, RequestId,
};
use quorate_protocol::access::{Author, Principal, Via};
use quorate_protocol::ids::ClientId;
use quorate_protocol::rpc::kv::KvRequest;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::check::{ChangeId, require};
use super::network::{self, Link};
use super::world::World;
use crate::message::{OutsideRequest, OutsideResponse};

/// While faults are injected, most calls lose their connection if they have no response after this time.
const BREAKS_AFTER: Millis = Millis(60);

/// The maximum time before an unanswered call counts as stalled. A healthy node responds within a second.
const STALLED_AFTER: Millis = Millis(1_100);

pub(super) struct Connection {
    world: Rc<World>,
    pub(super) link: Link,
    who: Principal,
    core: RefCell<Core>,
    requests: RefCell<BTreeMap<RequestId, Waiter>>,
    /// The calls in flight that were not reported as stalled, each with the time from which it counts as stalled.
    calls: RefCell<BTreeMap<CallId, Moment>>,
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
    pub(super) fn new(world: &Rc<World>, link: Link, who: Principal) -> Rc<Self> {
        let given = world.at(link.to, |cluster| match world.percent(50) {
            true => cluster.machines.server_addresses(),
            false => cluster.machines.node_addresses(),
        });
        let core = Core::new(Config {
            given,
            cluster: Some(link.cluster),
            own_node: None,
            client: ClientId(world.number().into()),
            rng: SeededRng::new(world.draw(SeededRng::next_u64)),
        });
        Rc::new(Self {
            world: Rc::clone(world),
            link,
            who,
            core: RefCell::new(core),
            requests: RefCell::default(),
            calls: RefCell::default(),
            timer_at: Cell::new(None),
        })
    }

    /// Addresses all reads and changes to the shard, as the library's router does.
    pub(super) fn expect_shard(&self) {
        self.core.borrow_mut().expect_shard(self.link.to);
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
                Effect::Call { call, to, request, deadline } => {
                    self.call(call, to, request, deadline);
                }
                Effect::Abandon(call) => drop(self.calls.borrow_mut().remove(&call)),
                Effect::Check(_) => self.check_calls(),
                // Simulated connections are direct.
                Effect::SuspectRelay(_) => {}
                Effect::Find { to, deadline, .. } => self.find(to, deadline),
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

    fn check_calls(self: &Rc<Self>) {
        let now = self.world.now();
        for (call, _) in self.calls.borrow_mut().extract_if(.., |_, stalls_at| *stalls_at <= now) {
            self.report(async move { Event::Stalled(call) });
        }
    }

    fn find(self: &Rc<Self>, to: Address, deadline: Moment) {
        let world = Rc::clone(&self.world);
        let link = self.link;
        self.report(async move {
            let request = (Address::clone(&to), OutsideRequest::Find);
            let found = match network::call(&world, link, request, deadline).await {
                Some(Ok(OutsideResponse::Found(found))) => Ok(found),
                Some(Ok(other)) => unreachable!("discovery ends with {other:?}"),
                Some(Err(failure)) => Err(failure),
                None => Err(Failure::TimedOut("no answer".to_owned())),
            };
            Event::Found(to, found)
        });
    }

    /// Sends a call. While faults are injected, a call without a quick response usually loses its connection, and
    /// otherwise stalls. In both cases the request can still reach the shard.
    fn call(self: &Rc<Self>, call: CallId, to: Address, request: KvRequest, deadline: Moment) {
        let world = Rc::clone(&self.world);
        let link = self.link;
        let now = world.now();
        if now >= deadline {
            let failure = Failure::NotSent("no connection was made".to_owned());
            return self.report(async move { Event::Answered(call, Err(failure)) });
        }
        let sent_for = self.requests.borrow()[&call.request].change;
        if let (KvRequest::Change { change, .. }, Some(id)) = (&request, sent_for) {
            world.state().changes.insert(change.token.id(), id);
            world.checks(|checks| checks.serial.sent(id, link.to));
        }
        let is_hasty = world.is_stormy() && !matches!(request, KvRequest::Watch { .. });
        let breaks = is_hasty && world.percent(80);
        let fails_at = if breaks { deadline.min(now + BREAKS_AFTER) } else { deadline };
        self.calls.borrow_mut().insert(call, if is_hasty { now } else { now + STALLED_AFTER });
        let is_probe = link.from.is_some() && matches!(request, KvRequest::Shard { .. });
        let is_measured = !is_probe || world.state().measures_probes;
        if is_measured {
            world.measure(&request);
        }
        let author = Author { who: self.who.clone(), via: Via::Direct };
        let request = (to, OutsideRequest::Kv(author, Box::new(request)));
        self.report(async move {
            let answer = match network::call(&world, link, request, fails_at).await {
                Some(Ok(OutsideResponse::Kv(response))) => {
                    if is_measured {
                        world.measure(&response);
                    }
                    Ok(*response)
                }
                Some(Ok(other)) => unreachable!("a call ends with {other:?}"),
                Some(Err(failure)) => Err(failure),
                None if fails_at < deadline => {
                    Err(Failure::Lost("the connection broke".to_owned()))
                }
                None => Err(Failure::TimedOut("no answer".to_owned())),
            };
            Event::Answered(call, answer)
        });
    }
}

//! The state that all tasks share: the shards, the network between them, and the checkers.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use futures::channel::oneshot;
use futures::future::pending;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Answer, Command, CommandError, Range, ShardCommand};
use quorate_protocol::entry::Token;
use quorate_protocol::ids::ShardId;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::ApplyResult;
use serde::Serialize;

use super::check::{ChangeId, Checks, Executed, Stores, Verdict};
use super::cluster::{Cluster, Node};
use super::executor::{Executor, Sleep};
use super::plan::{DELAY_MAX, Plan};
use crate::check::Violation;
use crate::figures::Figures;
use crate::network::{Chance, Delay, Network};
use crate::rng::RngExt as _;
use crate::trace::Trace;

/// The time that a caller waits for a response before it resends the request.
pub(super) const TRY_TIMEOUT: Millis = Millis(60);

/// The state that all tasks share. No `RefCell` borrow is held across an `await`.
pub(super) struct World {
    pub(super) executor: Executor,
    pub(super) plan: Plan,
    rng: RefCell<SeededRng>,
    clusters: RefCell<BTreeMap<ShardId, Cluster>>,
    checks: RefCell<Checks>,
    state: RefCell<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// Whether faults are being injected and clients start new operations.
    pub(super) is_stormy: bool,
    /// Whether a shard has lost data. The model no longer predicts the keys after that.
    pub(super) has_lost_data: bool,
    pub(super) violation: Option<Violation>,
    pub(super) figures: Figures,
    pub(super) trace: Trace,
    /// The traffic counters, or `None` while traffic is not measured.
    pub(super) traffic: Option<Traffic>,
    /// The last unique number given to a client, an attempt, a lease or a value.
    last: u64,
}

/// The number and total size of the messages between clients and shards, and between shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
}

/// A request to append an entry to a shard's log.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) who: Principal,
    pub(super) token: Option<Token>,
    pub(super) command: Command,
    pub(super) change: Option<ChangeId>,
}

impl World {
    pub(super) fn new(plan: Plan, rng: SeededRng, is_traced: bool) -> Rc<Self> {
        let clusters = plan.all_shards().map(|shard| (shard, Cluster::new(plan.sessions)));
        Rc::new(Self {
            executor: Executor::default(),
            rng: RefCell::new(rng),
            clusters: RefCell::new(clusters.collect()),
            checks: RefCell::new(Checks::new(plan.keys.clone())),
            state: RefCell::new(State { trace: Trace::new(is_traced), ..State::default() }),
            plan,
        })
    }

    pub(super) fn state(&self) -> RefMut<'_, State> {
        self.state.borrow_mut()
    }

    pub(super) fn is_stormy(&self) -> bool {
        self.state().is_stormy
    }

    pub(super) fn draw<T>(&self, draw: impl FnOnce(&mut SeededRng) -> T) -> T {
        draw(&mut self.rng.borrow_mut())
    }

    pub(super) fn percent(&self, percent: u64) -> bool {
        self.draw(|rng| rng.percent(percent))
    }

    pub(super) fn at<T>(&self, shard: ShardId, work: impl FnOnce(&mut Cluster) -> T) -> T {
        work(self.clusters.borrow_mut().get_mut(&shard).expect("each shard has a cluster"))
    }

    pub(super) fn checks<T>(&self, work: impl FnOnce(&mut Checks) -> T) -> T {
        work(&mut self.checks.borrow_mut())
    }

    pub(super) fn with_stores<T>(&self, work: impl FnOnce(&Checks, &Stores<'_>) -> T) -> T {
        let clusters = self.clusters.borrow();
        let stores = clusters.iter().map(|(shard, cluster)| (*shard, &cluster.store));
        work(&self.checks.borrow(), &stores.collect())
    }

    /// Runs a check that needs the model.
    pub(super) fn check(&self, check: impl FnOnce(&mut Checks) -> Verdict) {
        if !self.state().has_lost_data {
            self.judge(self.checks(check));
        }
    }

    pub(super) fn judge(&self, verdict: Verdict) {
        if let Err(violation) = verdict {
            self.state().violation.get_or_insert(violation);
        }
    }

    pub(super) fn number(&self) -> u64 {
        let mut state = self.state();
        state.last += 1;
        state.last
    }

    pub(super) fn count(&self, event: &'static str) {
        self.state().figures.count(event);
    }

    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        self.state().trace.log(|| format!("{} {}", self.now(), line()));
    }

    /// Counts one message.
    pub(super) fn measure(&self, content: &impl Serialize) {
        if let Some(traffic) = &mut self.state().traffic {
            traffic.messages += 1;
            traffic.bytes += postcard::to_stdvec(content).expect("it can be encoded").len() as u64;
        }
    }

    pub(super) fn now(&self) -> Moment {
        self.executor.now()
    }

    pub(super) fn sleep(&self, time: Millis) -> Sleep<'_> {
        self.executor.sleep(time)
    }

    pub(super) fn sleep_up_to(&self, time: Millis) -> Sleep<'_> {
        self.sleep_us(self.draw(|rng| rng.between(1, time.0 * 1_000)))
    }

    fn sleep_us(&self, time_us: u64) -> Sleep<'_> {
        self.executor.sleep_until(Moment(self.now().0 + time_us))
    }

    pub(super) fn serves(&self, shard: ShardId) -> bool {
        self.at(shard, |cluster| self.now() >= cluster.down_until)
    }

    /// Returns a random node of a shard, after letting the lagging member catch up a little.
    pub(super) fn any_node(&self, shard: ShardId) -> Node {
        self.replicate(shard);
        if self.percent(60) { Node::Member } else { Node::Coordinator }
    }

    pub(super) fn replicate(&self, shard: ShardId) {
        self.at(shard, |cluster| {
            let lag = cluster.lag();
            let count = self.draw(|rng| rng.between(0, lag));
            cluster.replicate(if self.is_stormy() { count } else { lag });
        });
    }

    /// Returns the current network conditions. Faults may start or stop while a message is in flight.
    fn network(&self) -> Network {
        let chance = |permille| Chance::permille_if(self.is_stormy(), permille);
        let lateness = Delay::UpToOneOf(&[Millis(100), Millis(400), DELAY_MAX]);
        Network {
            late: Some((chance(self.plan.delayed_permille), lateness)),
            loss: chance(self.plan.lost_permille),
            ..Network::reliable(Delay::Micros(100, self.plan.latency_us_max))
        }
    }

    /// Occasionally sleeps for a long time, to simulate a delay.
    pub(super) async fn stall(&self) {
        if let Some(time_us) = self.draw(|rng| self.network().draw_lateness_us(rng)) {
            self.state().figures.fault("delayed");
            self.sleep_us(time_us).await;
        }
    }

    /// Simulates the transit of one message. Returns `None` if it is lost.
    async fn travel(&self) -> Option<()> {
        self.sleep_us(self.draw(|rng| self.network().draw_latency_us(rng))).await;
        self.stall().await;
        if self.draw(|rng| self.network().draw_loss(rng)) {
            self.state().figures.fault("lost");
            return None;
        }
        Some(())
    }

    /// Runs `serve` at a shard. The request stays in flight even if its caller gives up or dies.
    pub(super) async fn call<T: 'static>(
        self: &Rc<Self>,
        shard: ShardId,
        deadline: Moment,
        serve: impl AsyncFnOnce(&Self) -> T + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let world = Rc::clone(self);
        self.executor.spawn(async move {
            if world.travel().await.is_some() && world.serves(shard) {
                let answer = serve(&world).await;
                if world.travel().await.is_some() {
                    drop(sender.send(answer));
                }
            }
        });
        let answer = async {
            match receiver.await {
                Ok(answer) => answer,
                Err(_) => pending().await,
            }
        };
        self.executor.until(deadline, answer).await
    }

    /// Appends a command that the coordinator itself issues.
    pub(super) fn command(&self, shard: ShardId, command: Command) {
        self.order(shard, Request { who: Principal::Machine, token: None, command, change: None });
    }

    /// Appends an entry, applies it, and checks what it has done.
    pub(super) fn order(&self, shard: ShardId, request: Request) -> ApplyResult {
        let Request { who, token, command, change } = request;
        let (before, result, id) = self.at(shard, |cluster| {
            let before = cluster.store.revision();
            (before, cluster.append(who, token, command.clone()), cluster.store.applied())
        });
        self.log(|| format!("{shard} {id} after {before}: {change:?} {command:?} -> {result:?}"));
        match &result {
            ApplyResult::Answer(stored) if stored.entry_id == id => {
                let answer = &stored.answer;
                let entry = Executed { shard, command: &command, change, answer, before };
                self.check(|checks| self.at(shard, |it| checks.executed(&entry, &it.store)));
                self.count(name_of(&command, answer));
                if let Some(range) = self.moved_by(&command).filter(|_| !self.state().has_lost_data)
                {
                    self.judge(self.with_stores(|checks, stores| checks.owners(stores, &range)));
                }
            }
            ApplyResult::Answer(_) => self.count("answered from a session"),
            ApplyResult::Expired { .. } => self.count("expired"),
            ApplyResult::Outdated => self.count("outdated"),
            ApplyResult::Denied(_) => self.count("denied"),
        }
        result
    }

    /// The keys whose owner a command may change.
    fn moved_by(&self, command: &Command) -> Option<Range> {
        let Command::Shard(command) = command else { return None };
        match &**command {
            ShardCommand::Give(plan) => Some(plan.range.clone()),
            ShardCommand::Take(slice) => Some(slice.range.clone()),
            ShardCommand::Drop { .. } => Some(Range::all()),
            _ => None,
        }
    }
}

fn name_of(command: &Command, answer: &Answer) -> &'static str {
    match (command, answer) {
        (_, Answer::Failed(CommandError::Locked)) => "locked",
        (_, Answer::Failed(CommandError::Moved(_))) => "moved",
        (_, Answer::Failed(_)) => "failed",
        (Command::Shard(command), _) => match &**command {
            ShardCommand::Take(slice) if !slice.leases.is_empty() => "lease moved",
            ShardCommand::Remove { .. } => "shard removed",
            ShardCommand::Resume { .. } => "shard resumed",
            command => command.traced_as(),
        },
        (Command::Revoke { granted_at: Some(_), .. }, _) => "lease expired",
        _ => "other entry",
    }
}

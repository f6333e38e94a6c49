//! The state that all tasks share: the clock, the shards and the checkers.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Answer, Command, CommandError, Range, ShardCommand};
use quorate_protocol::entry::TokenId;
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::jump;
use quorate_protocol::lineage::Lineage;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::ApplyResult;
use serde::Serialize;

use super::check::{ChangeId, Checks, Executed, Stores, Verdict, require};
use super::cluster::{Cluster, Committed, Condition, Followed};
use super::plan::Plan;
use crate::check::Violation;
use crate::executor::{Executor, Sleep};
use crate::figures::Figures;
use crate::host::{Host, time_of_day};
use crate::rng::RngExt as _;
use crate::trace::Trace;
use crate::world::World as Machines;

const LOGINS: &str = "logins";
const REVISIONS: &str = "revisions";

/// The timeout of a request while no faults are injected.
const CALM_TIMEOUT: Millis = Millis(5_000);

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
    /// Whether the traffic includes the regular probes of the recovery tasks, which belong to no operation.
    pub(super) measures_probes: bool,
    /// The client change that each token belongs to.
    pub(super) changes: BTreeMap<TokenId, ChangeId>,
    cluster_ids: BTreeMap<ShardId, ClusterId>,
    /// The end of the last partition between each pair of shards. The lower id comes first.
    cuts: BTreeMap<(ShardId, ShardId), Moment>,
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

impl World {
    pub(super) fn new(plan: Plan, rng: SeededRng, is_traced: bool) -> Rc<Self> {
        Rc::new(Self {
            executor: Executor::default(),
            rng: RefCell::new(rng),
            clusters: RefCell::default(),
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

    /// Starts the machines of an empty cluster, which is to become this shard or to replace its lost cluster.
    pub(super) fn start_cluster(&self, shard: ShardId) {
        // The id has the encoded size of a random one.
        let id = ClusterId(u128::MAX - u128::from(self.number()));
        self.state().cluster_ids.insert(shard, id);
        let plan = self.draw(|rng| self.plan.draw_cluster(id, rng));
        self.log(|| format!("{shard} has {} nodes and {} servers", plan.nodes, plan.server_count));
        let rng = SeededRng::new(self.draw(SeededRng::next_u64));
        let trace = Trace::new(self.state().trace.is_enabled());
        let machines = Machines::start_machines(self.now(), plan, rng, trace);
        if let Some(mut old) = self.clusters.borrow_mut().insert(shard, Cluster::new(machines)) {
            self.state().figures.add(&old.machines.take_figures());
        }
    }

    pub(super) fn cluster_id(&self, shard: ShardId) -> ClusterId {
        self.state().cluster_ids[&shard]
    }

    /// Returns the predecessors of a shard's cluster.
    pub(super) fn lineage(&self, shard: ShardId) -> Lineage {
        self.at(shard, |cluster| cluster.machines.plan.settings.lineage.clone())
    }

    /// Returns the site of a shard: three machines, with addresses of a realistic length. The addresses change when
    /// nodes are replaced. Callers ignore them, and find a cluster by its id.
    pub(super) fn site(&self, shard: ShardId) -> Site {
        let nodes =
            |cluster: &mut Cluster| cluster.machines.hosts.values().filter_map(Host::node).min();
        let first = self.at(shard, nodes).map_or(1, |node| node.0);
        let addresses =
            (first..first + 3).map(|machine| format!("10.20.{}.{machine}:7400", shard.0));
        Site { cluster: self.cluster_id(shard), addresses: addresses.collect() }
    }

    /// Returns the shards whose clusters were started.
    pub(super) fn shards(&self) -> Vec<ShardId> {
        self.clusters.borrow().keys().copied().collect()
    }

    /// Returns the shards that are not permanently lost.
    pub(super) fn live_shards(&self) -> Vec<ShardId> {
        let clusters = self.clusters.borrow();
        clusters
            .iter()
            .filter(|(_, it)| it.condition != Condition::Gone)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the shard whose addresses a new client gets: `wanted`, unless it is permanently lost.
    pub(super) fn entry_point(&self, wanted: ShardId) -> ShardId {
        let live = self.live_shards();
        if live.contains(&wanted) { wanted } else { live[0] }
    }

    pub(super) fn at<T>(&self, shard: ShardId, work: impl FnOnce(&mut Cluster) -> T) -> T {
        let mut clusters = self.clusters.borrow_mut();
        let cluster = clusters.get_mut(&shard).expect("each shard has a cluster");
        cluster.machines.advance_to(self.now());
        let result = work(cluster);
        self.state().trace.absorb(shard, &mut cluster.machines.checks.trace);
        result
    }

    pub(super) fn checks<T>(&self, work: impl FnOnce(&mut Checks) -> T) -> T {
        work(&mut self.checks.borrow_mut())
    }

    /// Passes the states of the available shards to a check.
    pub(super) fn with_stores<T>(&self, work: impl FnOnce(&Checks, &Stores<'_>) -> T) -> T {
        let clusters = self.clusters.borrow();
        let available = clusters.iter().filter(|(_, cluster)| cluster.is_available());
        let stores = available.map(|(shard, cluster)| (*shard, &cluster.store));
        work(&self.checks.borrow(), &stores.collect())
    }

    pub(super) fn check(&self, check: impl FnOnce(&mut Checks) -> Verdict) {
        self.judge(self.checks(check));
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
            traffic.bytes += postcard::to_vec(content).expect("it can be encoded").len() as u64;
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

    pub(super) fn sleep_us(&self, time_us: u64) -> Sleep<'_> {
        self.executor.sleep_until(Moment(self.now().0 + time_us))
    }

    /// Returns the deadline of a request that starts now.
    pub(super) fn deadline(&self) -> Moment {
        self.now() + if self.is_stormy() { self.plan.timeout } else { CALM_TIMEOUT }
    }

    /// Partitions two shards, until the given time or the end of all faults.
    pub(super) fn cut(&self, one: ShardId, other: ShardId, until: Moment) {
        self.state().cuts.insert((one.min(other), one.max(other)), until);
    }

    pub(super) fn is_cut(&self, one: ShardId, other: ShardId) -> bool {
        let until = self.state().cuts.get(&(one.min(other), one.max(other))).copied();
        self.is_stormy() && until.is_some_and(|until| self.now() < until)
    }

    /// Polls a task, or handles the next timer or the next event of a cluster. Returns the shard whose cluster had an
    /// event.
    pub(super) fn step(&self) -> Option<ShardId> {
        if self.executor.has_ready_task() {
            self.executor.poll_next();
            return None;
        }
        let is_next = |at| self.executor.next_timer().is_none_or(|timer| at <= timer);
        let Some((at, shard)) = self.next_cluster_event().filter(|(at, _)| is_next(*at)) else {
            self.executor.fire_timer();
            return None;
        };
        self.executor.advance_to(at);
        let violation = self.at(shard, |cluster| {
            cluster.machines.step();
            cluster.wake_callers();
            cluster.machines.violation()
        });
        if let Some(Violation { checker, what }) = violation {
            self.judge(Err(Violation { checker, what: format!("{shard}: {what}") }));
            return None;
        }
        while let Some(followed) = self.at(shard, Cluster::follow) {
            match followed {
                Followed::Entry(committed) => self.check_entry(shard, *committed),
                Followed::Recovered(source) => {
                    let (id, first) =
                        self.at(shard, |it| (it.machines.plan.cluster, it.store.applied()));
                    self.state().cluster_ids.insert(shard, id);
                    self.checks(|checks| checks.recovered(shard, source, first));
                }
            }
        }
        if self.at(shard, |cluster| cluster.has_reopened()) {
            self.log(|| format!("{shard} accepts requests again"));
            self.at(shard, |cluster| cluster.condition = Condition::Intact);
            self.check_condition(shard);
        }
        Some(shard)
    }

    fn next_cluster_event(&self) -> Option<(Moment, ShardId)> {
        let clusters = self.clusters.borrow();
        clusters.iter().filter_map(|(shard, it)| Some((it.machines.next_event_at()?, *shard))).min()
    }

    /// Checks the keys that a shard serves, and its access control, after a change of its state or its condition.
    pub(super) fn check_condition(&self, shard: ShardId) {
        let clusters = self.clusters.borrow();
        let cluster = &clusters[&shard];
        if !cluster.has_joined {
            return;
        }
        if cluster.is_available() {
            self.check(|checks| checks.note_available(shard, &cluster.store));
            let is_protected = !self.plan.has_users || cluster.store.access_is_on();
            return self.judge(require(is_protected, LOGINS, || format!("{shard} needs no login")));
        }
        self.checks(|checks| checks.note_unavailable(shard));
        if cluster.condition == Condition::Gone {
            self.checks(|checks| checks.note_gone(shard));
        }
    }

    /// Checks what an entry has done.
    fn check_entry(&self, shard: ShardId, Committed { entry, result, before }: Committed) {
        let id = entry.id;
        let command = entry.command;
        let entry_author = entry.author.who;
        let change = entry.token.and_then(|token| self.state().changes.get(&token.id()).copied());
        let revision = before.revision;
        self.log(|| format!("{shard} {id} after {revision}: {change:?} {command:?} -> {result:?}"));
        self.checks(|checks| self.at(shard, |it| checks.applied(shard, before, &it.store)));
        // A recovery from nothing relies on the clock being ahead of every lost revision.
        let soon = time_of_day(self.now() + Millis(1_000));
        self.judge(require(jump::past(revision, soon).is_by_clock, REVISIONS, || {
            format!("{shard} has revision {revision}, which is ahead of the clock")
        }));
        match &result {
            ApplyResult::Answer(stored) if stored.entry_id == id => {
                let answer = &stored.answer;
                let entry = Executed { shard, command: &command, change, answer, before };
                self.check(|checks| self.at(shard, |it| checks.executed(&entry, &it.store)));
                self.check_condition(shard);
                let is_intruder = self.plan.has_users && entry_author == Principal::Unknown;
                self.judge(require(
                    !is_intruder || matches!(answer, Answer::Failed(_)),
                    LOGINS,
                    || format!("{shard} executes {command:?} for a client without a login"),
                ));
                self.count(name_of(&command, answer));
                if let Some(range) = moved_by(&command) {
                    self.judge(self.with_stores(|checks, stores| checks.owners(stores, &range)));
                }
            }
            ApplyResult::Answer(_) => self.count("answered from a session"),
            ApplyResult::Expired { .. } => self.count("expired"),
            ApplyResult::Outdated => self.count("outdated"),
            ApplyResult::Denied(_) => self.count("denied"),
        }
    }
}

/// The keys whose owner a command may change.
fn moved_by(command: &Command) -> Option<Range> {
    let Command::Shard(command) = command else { return None };
    match &**command {
        ShardCommand::Give(plan) => Some(plan.range.clone()),
        ShardCommand::Take(slice) => Some(slice.range.clone()),
        ShardCommand::Drop { .. } => Some(Range::all()),
        _ => None,
    }
}

fn name_of(command: &Command, answer: &Answer) -> &'static str {
    match (command, answer) {
        (_, Answer::Failed(CommandError::Locked)) => "locked",
        (_, Answer::Failed(CommandError::Moved(_))) => "moved",
        (_, Answer::Failed(_)) => "failed",
        (Command::Shard(command), _) => match &**command {
            ShardCommand::Take(slice) if !slice.leases.is_empty() => "lease moved",
            ShardCommand::Resume { .. } => "shard resumed",
            ShardCommand::Relocate { .. } => "shard relocated",
            ShardCommand::Fence { .. } => "slices fenced",
            ShardCommand::Remove { .. } => "shard removed",
            command => command.traced_as(),
        },
        (Command::Revoke { granted_at: Some(_), .. }, _) => "lease expired",
        _ => "other entry",
    }
}

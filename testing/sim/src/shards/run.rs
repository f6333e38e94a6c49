//! The phases of a run: the shards are set up, work under faults, and must then become idle.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{RemoteHandle, join, join_all};
use quorate_client::router::Level;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Get, Operation, Range, Txn};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;

use super::check::{Checks, require};
use super::operator::Operator;
use super::plan::{DELAY_MAX, Plan};
use super::recovery::RecoveryTasks;
use super::workload::{self, Client};
use super::world::World;
use super::{disasters, faults, limit, watch};
use crate::check::Violation;
use crate::fault::PAUSE_MAX;
use crate::rng::RngExt as _;
use crate::world::Outcome;

const REST: &str = "comes to rest";

/// The timeout for each activity that must finish after the faults have ended. It allows for the 30 s that a shard can
/// wait to receive a lost shard map again.
const SETTLE_TIMEOUT: Millis = Millis(60_000);

/// The maximum time for which clients and faults continue while the shards recover from disasters.
const DISASTERS_TIME_MAX: Millis = Millis(8_000);

/// The maximum number of steps per shard. Exceeding it means that a task is spinning.
const STEPS_MAX: u64 = 2_000_000;

pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut rng = SeededRng::new(seed);
    let plan = Plan { delays_commits: seed.is_multiple_of(8), ..Plan::draw(&mut rng) };
    let world = World::new(plan, rng, is_traced);
    world.log(|| format!("{:?}", world.plan));
    play(&world, async |world| {
        let Some(who) = in_time(&world, "the shards are not set up", set_up(&world)).await else {
            return;
        };
        storm(&world, &who).await;
        if world.plan.deletes_too_many {
            limit::delete_too_many(&world, who).await;
        }
    })
}

/// Adds the users and the shards, and gives each shard some keys. Returns the principal that the clients use.
async fn set_up(world: &Rc<World>) -> Principal {
    let operator = Operator::new(world);
    let who = operator.add_users().await;
    let early = world.plan.shards - u32::from(world.plan.adds_late);
    for shard in (2..=early).map(ShardId) {
        operator.add(shard).await;
        operator.move_range(ShardId::FIRST, world.plan.share(shard), shard).await;
    }
    who
}

/// Runs a script until it ends, or a check fails.
pub(super) fn play(world: &Rc<World>, script: impl AsyncFnOnce(Rc<World>) + 'static) -> Outcome {
    for shard in world.plan.all_shards() {
        world.start_cluster(shard);
    }
    let has_ended = Rc::new(Cell::new(false));
    let own = Rc::clone(world);
    let ended = Rc::clone(&has_ended);
    world.executor.spawn(async move {
        script(own).await;
        ended.set(true);
    });
    // Catch panics, so that the trace of the run is not lost.
    if let Err(why) = catch_unwind(AssertUnwindSafe(|| run_until(world, &has_ended))) {
        world.judge(Err(Violation::of_panic(&*why)));
    }
    world.executor.clear();
    let mut figures = std::mem::take(&mut world.state().figures);
    figures.seeds = 1;
    for shard in world.shards() {
        figures.add(&world.at(shard, |cluster| cluster.machines.take_figures()));
    }
    let mut state = world.state();
    Outcome { figures, violation: state.violation.take(), trace: state.trace.take() }
}

fn run_until(world: &Rc<World>, has_ended: &Cell<bool>) {
    let mut recovery_tasks = RecoveryTasks::default();
    let steps_max = STEPS_MAX * u64::from(world.plan.shards);
    while !has_ended.get() && world.state().violation.is_none() {
        match world.step() {
            Some(shard) => recovery_tasks.supervise(world, shard),
            None => world.state().figures.steps += 1,
        }
        let steps = world.state().figures.steps;
        world.judge(require(steps < steps_max, REST, || "the run does not end".to_owned()));
    }
}

fn spawn<T: 'static>(world: &World, task: impl Future<Output = T> + 'static) -> RemoteHandle<T> {
    let (task, handle) = task.remote_handle();
    world.executor.spawn(task);
    handle
}

/// Runs clients, watchers and the operator under faults. Afterwards, all activity must finish.
pub(super) async fn storm(world: &Rc<World>, who: &Principal) {
    let plan = &world.plan;
    // Choose only shards that are never removed, because a client knows only the addresses of its local shard.
    let lasting = || ShardId(world.draw(|rng| rng.between(1, (plan.shards - 1).into())) as u32);
    world.state().is_stormy = true;
    let clients = (0..plan.clients).map(|_| {
        let local = lasting();
        spawn(
            world,
            workload::run(Rc::clone(world), who.clone(), local).map(move |map| (local, map)),
        )
    });
    let clients: Vec<_> = clients.collect();
    for _ in 0..plan.watchers {
        world.executor.spawn(watch::run(Rc::clone(world), lasting()));
    }
    world.executor.spawn(faults::run(Rc::clone(world)));
    world.executor.spawn(faults::compact(Rc::clone(world)));
    let operator = Operator::new(world);
    let meddling = spawn(world, async move { operator.meddle().await });
    if plan.has_users {
        world.executor.spawn(disasters::intrude(Rc::clone(world)));
    }
    let resizing = spawn(world, resize(Rc::clone(world))).shared();
    let extension = if plan.disaster_rounds > 0 { DISASTERS_TIME_MAX } else { Millis(0) };
    let recovery = world.executor.until(world.now() + extension, resizing.clone());
    join(world.sleep(plan.duration), recovery).await;
    world.state().is_stormy = false;
    for shard in world.shards() {
        world.at(shard, |cluster| cluster.machines.heal());
    }
    in_time(world, "the operator does not finish", join(meddling, resizing)).await;
    let maps = in_time(world, "a client does not finish", join_all(clients)).await;
    world.sleep(DELAY_MAX.max(PAUSE_MAX)).await;
    // A delayed command may have revoked a permission or set a quota again.
    in_time(world, "the permissions are not restored", Operator::new(world).restore_access()).await;
    settle(world).await;
    for (local, map) in maps.unwrap_or_default() {
        in_time(world, "a client cannot reach all keys", probe(world, local, map)).await;
    }
    settle(world).await;
}

/// Adds and removes shards, as planned and after disasters.
async fn resize(world: Rc<World>) {
    let operator = Operator::new(&world);
    let last = ShardId(world.plan.shards);
    if world.plan.adds_late {
        world.sleep_up_to(Millis(world.plan.duration.0 / 2)).await;
        operator.add(last).await;
    }
    if world.plan.removes {
        world.sleep_up_to(world.plan.duration).await;
        operator.remove(last).await;
    }
    disasters::run(&world).await;
}

async fn in_time<T>(world: &World, what: &str, work: impl Future<Output = T>) -> Option<T> {
    let result = world.executor.until(world.now() + SETTLE_TIMEOUT, work).await;
    if result.is_none() {
        log_machines(world);
    }
    world.judge(require(result.is_some(), REST, || what.to_owned()));
    result
}

fn log_machines(world: &World) {
    for shard in world.shards() {
        let machines = world.at(shard, |cluster| cluster.machines.describe());
        world.log(|| format!("{shard}: {machines}"));
    }
}

/// Waits until nothing is under way.
pub(super) async fn settle(world: &World) {
    let deadline = world.now() + SETTLE_TIMEOUT;
    loop {
        let verdict = world.with_stores(Checks::rest);
        if verdict.is_ok() || world.now() >= deadline {
            return world.judge(verdict);
        }
        world.sleep(Millis(250)).await;
    }
}

/// Checks that a client can read and write all keys at once, starting from the possibly stale map that it had after the
/// faults.
async fn probe(world: &Rc<World>, local: ShardId, map: Arc<ShardMap>) {
    let local = world.entry_point(local);
    let mut client = Client::new(world, Principal::Machine, local, map);
    while client.caller.map().shards.is_empty() {
        client.caller.refresh_map(local).await;
    }
    let all = Txn::of([Operation::Get(Get::of(Range::all()))]);
    while client.read(all.clone(), Level::Linearizable).await.is_err() {
        world.sleep(Millis(250)).await;
    }
    loop {
        let puts = world.plan.keys.iter().map(|key| client.put(key.clone(), LeaseId::NONE));
        let txn = Txn::of(puts.collect::<Vec<_>>());
        if client.change(txn, Vec::new()).await.is_ok() {
            return;
        }
        world.sleep(Millis(250)).await;
    }
}

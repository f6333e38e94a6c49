//! The phases of a run: the shards are set up, work under faults, and must then become idle.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{RemoteHandle, join_all};
use quorate_client::router::Level;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, Get, Operation, Range, Txn};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;

use super::check::require;
use super::operator::Operator;
use super::plan::{DELAY_MAX, Plan};
use super::workload::{self, Client};
use super::world::World;
use super::{coordinator, faults, limit, watch};
use crate::rng::RngExt as _;
use crate::world::Outcome;

const REST: &str = "comes to rest";

/// The timeout for each activity that must finish after the faults have ended. It allows for the 30 s that a shard can
/// wait to receive a lost shard map again.
const SETTLE_TIMEOUT: Millis = Millis(60_000);

/// The maximum number of steps per shard. Exceeding it means that a task is spinning.
const STEPS_MAX: u64 = 1_000_000;

pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut rng = SeededRng::new(seed);
    let world = World::new(Plan::draw(&mut rng), rng, is_traced);
    world.log(|| format!("{:?}", world.plan));
    play(&world, async |world| {
        let operator = Operator::new(&world);
        for shard in world.plan.all_shards().filter(|_| world.plan.has_quotas) {
            world.command(shard, Command::RaiseRules { to: 2 });
        }
        let who = operator.add_users();
        let early = world.plan.shards - u32::from(world.plan.adds_late);
        for shard in (2..=early).map(ShardId) {
            operator.add(shard).await;
            operator.move_range(ShardId::FIRST, world.plan.share(shard), shard).await;
        }
        storm(&world, &who).await;
        let is_limited = world.plan.has_quotas && world.plan.has_users;
        if is_limited && !world.state().has_lost_data && world.percent(10) {
            limit::delete_too_many(&world, who).await;
        }
    })
}

/// Runs a script until it ends, or a check fails.
pub(super) fn play(world: &Rc<World>, script: impl AsyncFnOnce(Rc<World>) + 'static) -> Outcome {
    for shard in world.plan.all_shards() {
        coordinator::start(world, shard);
    }
    let has_ended = Rc::new(Cell::new(false));
    let own = Rc::clone(world);
    let ended = Rc::clone(&has_ended);
    world.executor.spawn(async move {
        script(own).await;
        ended.set(true);
    });
    let mut steps = 0;
    while !has_ended.get() && world.state().violation.is_none() {
        world.executor.step();
        steps += 1;
        let steps_max = STEPS_MAX * u64::from(world.plan.shards);
        world.judge(require(steps < steps_max, REST, || "the run does not end".to_owned()));
    }
    world.executor.clear();
    let mut figures = std::mem::take(&mut world.state().figures);
    figures.seeds = 1;
    figures.steps = steps;
    figures.views = u64::from(world.plan.shards) + figures.faults.get("failover").unwrap_or(&0);
    figures.entries =
        world.plan.all_shards().map(|it| world.at(it, |it| it.entries() as u64)).sum();
    let mut state = world.state();
    Outcome { figures, violation: state.violation.take(), trace: state.trace.take() }
}

fn spawn<T: 'static>(world: &World, task: impl Future<Output = T> + 'static) -> RemoteHandle<T> {
    let (task, handle) = task.remote_handle();
    world.executor.spawn(task);
    handle
}

/// Runs clients, watchers and the operator under faults. Afterwards, all activity must finish.
pub(super) async fn storm(world: &Rc<World>, who: &Principal) {
    let plan = &world.plan;
    // Choose only shards that are never removed, because a client knows only the addresses of its local shard. The
    // shard that will lose data keeps the log entries written so far, so it remains in the cluster.
    let lasting = || ShardId(world.draw(|rng| rng.between(1, (plan.shards - 1).into())) as u32);
    let victim = lasting();
    let kept = world.at(victim, |cluster| cluster.entries());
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
    let resizing = spawn(world, resize(Rc::clone(world)));
    world.sleep(plan.duration).await;
    world.state().is_stormy = false;
    // Skip the data loss in two cases. The first shard must not lose its list of shards. And if a shard is removed, the
    // data loss could roll back the state against which the removal was validated.
    if plan.loses_data && !plan.removes && !(plan.adds_late && victim == ShardId::FIRST) {
        faults::lose_data(world, victim, kept);
        in_time(world, "the shard does not resume", Operator::new(world).resume(victim)).await;
    }
    in_time(world, "the operator does not finish", join_all([meddling, resizing])).await;
    let maps = in_time(world, "a client does not finish", join_all(clients)).await;
    world.sleep(DELAY_MAX).await;
    settle(world).await;
    for (local, map) in maps.unwrap_or_default() {
        in_time(world, "a client cannot reach all keys", probe(world, local, map)).await;
    }
    settle(world).await;
}

async fn resize(world: Rc<World>) {
    let operator = Operator::new(&world);
    let last = ShardId(world.plan.shards);
    if world.plan.adds_late {
        world.sleep_up_to(Millis(world.plan.duration.0 / 2)).await;
        operator.add(last).await;
    }
    if world.plan.removes {
        world.sleep_up_to(world.plan.duration).await;
        if world.plan.adds_late {
            // Wait, because a delayed duplicate of `Add` would add the shard again.
            world.sleep(DELAY_MAX).await;
        }
        operator.remove(last).await;
    }
}

async fn in_time<T>(world: &World, what: &str, work: impl Future<Output = T>) -> Option<T> {
    let result = world.executor.until(world.now() + SETTLE_TIMEOUT, work).await;
    world.judge(require(result.is_some(), REST, || what.to_owned()));
    result
}

/// Waits until nothing is under way.
pub(super) async fn settle(world: &World) {
    let deadline = world.now() + SETTLE_TIMEOUT;
    loop {
        let has_lost_data = world.state().has_lost_data;
        let verdict = world.with_stores(|checks, stores| {
            checks.rest(stores)?;
            if has_lost_data { Ok(()) } else { checks.nothing_lost(stores) }
        });
        if verdict.is_ok() || world.now() >= deadline {
            return world.judge(verdict);
        }
        world.sleep(Millis(250)).await;
    }
}

/// Checks that a client can read and write all keys at once, starting from the possibly stale map that it had after the
/// faults.
async fn probe(world: &Rc<World>, local: ShardId, map: Arc<ShardMap>) {
    let mut client = Client::new(world, Principal::Machine, local, map);
    while client.caller.map().shards.is_empty() {
        client.caller.refresh_map(local).await;
    }
    let all = Txn::of([Operation::Get(Get::of(Range::all()))]);
    while client.read(all.clone(), Level::Majority).await.is_err() {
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

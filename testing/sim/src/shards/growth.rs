//! Measures the network traffic of common operations for a given number of shards, and then runs the same shards under
//! faults.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::router::Level;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Get, Operation, Range, STATE_MACHINE_VERSION, Txn};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;
use quorate_store::SessionLimits;

use super::operator::Operator;
use super::plan::{Plan, keys};
use super::run::{play, settle, storm};
use super::workload::Client;
use super::world::{Traffic, World};
use crate::check::Violation;

/// The traffic of each kind of operation, including all follow-up messages.
pub type Costs = Vec<(&'static str, Traffic)>;

/// Runs `shards` shards (at least three), each with one range, and returns the traffic of each kind of operation.
///
/// # Errors
/// Fails if a check finds a violation.
pub fn count_costs(shards: u32, seed: u64) -> Result<Costs, Violation> {
    let mut rng = SeededRng::new(seed);
    let plan = Plan {
        shards,
        keys: keys(2 * u64::from(shards)),
        adds_late: false,
        removes: false,
        disaster_rounds: 0,
        replicated_percent: 0,
        version: STATE_MACHINE_VERSION,
        has_users: false,
        deletes_too_many: false,
        watchers: 2,
        duration: Millis(2_000),
        timeout: Millis(3_000),
        latency_us_max: 2_000,
        part_bytes: 2_500,
        sessions: SessionLimits::default(),
        ..Plan::draw(&mut rng)
    };
    let costs = Rc::new(RefCell::new(Costs::new()));
    let found = Rc::clone(&costs);
    let outcome = play(&World::new(plan, rng, false), async move |world| {
        found.replace(measure_all(&world).await);
        storm(&world, &Principal::Unknown).await;
    });
    outcome.violation.map_or_else(|| Ok(costs.take()), Err)
}

async fn measure(world: &World, work: impl Future<Output = ()>) -> Traffic {
    world.state().traffic = Some(Traffic::default());
    work.await;
    settle(world).await;
    world.state().traffic.take().expect("it was just set")
}

async fn measure_all(world: &Rc<World>) -> Costs {
    let plan = &world.plan;
    let operator = Operator::new(world);
    let last = ShardId(plan.shards);
    for shard in (2..last.0).map(ShardId) {
        operator.add(shard).await;
    }
    for shard in (2..last.0).map(ShardId) {
        operator.move_range(ShardId::FIRST, plan.share(shard), shard).await;
    }
    settle(world).await;
    let mut costs = vec![("add a shard", measure(world, operator.add(last)).await)];
    let moving = operator.move_range(ShardId::FIRST, plan.share(last), last);
    costs.push(("move a range of one slice", measure(world, moving).await));

    let mut client = Client::new(world, Principal::Unknown, ShardId::FIRST, Arc::default());
    costs.push(("fetch the map", measure(world, client.caller.refresh_map(ShardId::FIRST)).await));
    let all = Txn::of([Operation::Get(Get::of(Range::all()))]);
    let reading = async { client.read(all, Level::Linearizable).await.expect("nothing fails") };
    costs.push(("read all shards at one moment", measure(world, reading).await));
    let writes =
        [("write a key", 1), ("write to two shards", 2), ("write to all shards", last.0 as usize)];
    for (name, shards) in writes {
        let keys = plan.keys.iter().step_by(2).take(shards);
        let puts: Vec<_> = keys.map(|key| client.put(key.clone(), LeaseId::NONE)).collect();
        // Refresh the shard map now if it is too old, so that the refresh is not counted in the measurement.
        client.caller.route(None).await;
        let writing =
            async { client.change(Txn::of(puts), Vec::new()).await.expect("nothing fails") };
        costs.push((name, measure(world, writing).await));
    }
    world.state().measures_probes = true;
    costs.push(("an idle minute", measure(world, world.sleep(Millis(60_000))).await));
    costs
}

//! Faults of machines, partitions between shards, and compaction. Message loss and delay are in `network`.

use std::rc::Rc;

use quorate_protocol::access::Principal;
use quorate_protocol::command::Command;
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::time::Millis;

use super::caller::Caller;
use super::cluster::Condition;
use super::world::World;
use crate::rng::RngExt as _;

pub(super) async fn run(world: Rc<World>) {
    world.sleep_up_to(world.plan.fault_pause).await;
    while world.is_stormy() {
        let shard = world.draw(|rng| rng.one_of(&world.live_shards()));
        if world.percent(20) {
            partition(&world, shard);
        } else if !matches!(world.at(shard, |cluster| cluster.condition), Condition::Gone) {
            world.at(shard, |cluster| cluster.machines.inject_any_fault());
        }
        world.sleep_up_to(world.plan.fault_pause).await;
    }
}

/// Cuts the link between `shard` and another shard for a while. Clients still reach both.
fn partition(world: &World, shard: ShardId) {
    let other = world.draw(|rng| rng.one_of(&world.live_shards()));
    if other == shard {
        return;
    }
    let longest = world.draw(|rng| rng.one_of(&[100, 500, 2_000]));
    let until = world.now() + Millis(world.draw(|rng| rng.between(1, longest)));
    world.cut(shard, other, until);
    world.log(|| format!("{shard} and {other} are partitioned until {until}"));
    world.state().figures.fault("partition between shards");
}

pub(super) async fn compact(world: Rc<World>) {
    let caller = Caller::direct(&world, Principal::Machine);
    while world.plan.compacts && world.is_stormy() {
        let shard = world.draw(|rng| world.plan.any_shard(rng));
        let newest = world.at(shard, |cluster| cluster.store.revision());
        let revision = Revision(newest.0.saturating_sub(world.draw(|rng| rng.below(4))));
        let compact = (Command::Compact { revision }, None);
        if caller.send(shard, compact, world.deadline()).await.is_ok() {
            world.state().figures.fault("compaction");
        }
        world.sleep_up_to(world.plan.operator_pause).await;
    }
}

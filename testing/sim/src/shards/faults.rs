//! Faults that affect whole shards. Network faults are in `world`.

use std::rc::Rc;

use quorate_protocol::command::Command;
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::time::Millis;

use super::cluster::Cluster;
use super::coordinator;
use super::world::World;
use crate::rng::RngExt as _;

pub(super) async fn run(world: Rc<World>) {
    world.sleep_up_to(world.plan.fault_pause).await;
    while world.is_stormy() {
        let shard = world.draw(|rng| world.plan.any_shard(rng));
        let fault = match world.draw(|rng| rng.below(4)) {
            0 => {
                let longest = world.draw(|rng| rng.one_of(&[100, 500, 2_000]));
                let until = world.now() + Millis(world.draw(|rng| rng.between(1, longest)));
                world.at(shard, |cluster| cluster.down_until = cluster.down_until.max(until));
                "outage"
            }
            1 => {
                world.replicate(shard);
                world.at(shard, Cluster::restart_member);
                "restart from a snapshot"
            }
            _ => {
                world.at(shard, Cluster::fail_over);
                coordinator::start(&world, shard);
                "failover"
            }
        };
        note(&world, shard, fault);
        world.sleep_up_to(world.plan.fault_pause).await;
    }
}

pub(super) async fn compact(world: Rc<World>) {
    while world.plan.compacts && world.is_stormy() {
        let shard = world.draw(|rng| world.plan.any_shard(rng));
        let newest = world.at(shard, |cluster| cluster.store.revision());
        let revision = Revision(newest.0.saturating_sub(world.draw(|rng| rng.below(4))));
        world.command(shard, Command::Compact { revision });
        note(&world, shard, "compaction");
        world.sleep_up_to(world.plan.operator_pause).await;
    }
}

/// Makes a shard lose a random suffix of its log, keeping at least the first `kept` entries.
pub(super) fn lose_data(world: &Rc<World>, shard: ShardId, kept: usize) {
    world.state().has_lost_data = true;
    world.at(shard, |cluster| {
        let kept = world.draw(|rng| rng.between(kept as u64, cluster.entries() as u64));
        cluster.lose_all_but(kept as usize);
    });
    coordinator::start(world, shard);
    note(world, shard, "lost data");
}

fn note(world: &World, shard: ShardId, fault: &'static str) {
    world.log(|| format!("{shard}: {fault}"));
    world.state().figures.fault(fault);
}

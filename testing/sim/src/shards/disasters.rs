//! Disasters: a shard loses committed data, or all its machines. One or several shards are struck at about the same
//! time, while clients, moves and the other faults continue. The operator then resumes the shards, and restores them
//! from a backup.

use std::rc::Rc;

use futures::future::join_all;
use quorate_node::driver::Driver;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, Range, Txn};
use quorate_protocol::ids::ShardId;
use quorate_protocol::time::Millis;

use super::caller::Caller;
use super::check::FILLER_PREFIX;
use super::cluster::{Cluster, Condition};
use super::operator::Operator;
use super::plan::DELAY_MAX;
use super::rescue::Rescue;
use super::restore::Backup;
use super::world::World;
use crate::message::Endpoint;
use crate::rng::RngExt as _;
use crate::world::{LostNodes, Manner};

/// The interval at which a disaster checks whether it can strike, and the number of checks before it is called off.
const CHECK_INTERVAL: Millis = Millis(50);
const CHECKS_MAX: u32 = 60;

/// The longest time for which a disaster waits for a move that it has ordered.
const MOVE_TIME_MAX: Millis = Millis(2_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disaster {
    /// One node survives, and the registry is lost.
    MajorityAndRegistry,
    /// One of several nodes survives, and so does the registry.
    Majority,
    /// Only the registry survives.
    AllNodes,
    /// Nothing survives.
    Gone,
}

/// The disasters after which a shard still has a shard map and the users.
const WITH_SURVIVOR: &[Disaster] = &[Disaster::MajorityAndRegistry, Disaster::Majority];

const ALL: &[Disaster] =
    &[Disaster::MajorityAndRegistry, Disaster::Majority, Disaster::AllNodes, Disaster::Gone];

/// Runs the plan's rounds of disasters. Returns when all shards have recovered.
pub(super) async fn run(world: &Rc<World>) {
    let mut backup = Backup::default();
    for _ in 0..world.plan.disaster_rounds {
        world.sleep_up_to(Millis(world.plan.duration.0 / 2)).await;
        backup = Backup::take(world).await.unwrap_or(backup);
        strike_several(world).await;
        let mut rescue = Rescue::new(world);
        let mut strikes_again = world.percent(20);
        while rescue.is_needed().await {
            rescue.resume_one().await;
            if std::mem::take(&mut strikes_again) {
                // A real operator is too slow for a duplicate of one `Resume` to arrive after the next disaster.
                world.sleep(DELAY_MAX).await;
                let shard = world.draw(|rng| rng.one_of(&world.live_shards()));
                strike(world, shard, WITH_SURVIVOR).await;
            }
        }
        for shard in rescue.into_resumed() {
            backup.restore(world, shard).await;
        }
        if world.plan.disaster_rounds > 1 {
            world.sleep(DELAY_MAX).await;
        }
    }
}

async fn strike_several(world: &Rc<World>) {
    let mut shards = world.live_shards();
    // If all shards lost the map and the users, only a complete restore would help.
    let keeper = world.draw(|rng| rng.one_of(&shards));
    let certain = world.draw(|rng| rng.one_of(&shards));
    let percent = world.draw(|rng| rng.one_of(&[0, 50, 100, 100]));
    shards.retain(|shard| *shard == certain || world.percent(percent));
    let strike_later = async |shard| {
        world.sleep_up_to(world.draw(|rng| rng.one_of(&[Millis(10), Millis(1_500)]))).await;
        strike(world, shard, if shard == keeper { WITH_SURVIVOR } else { ALL }).await;
    };
    join_all(shards.into_iter().map(strike_later)).await;
}

/// Orders a shard to move some of its keys. Either waits for the move, or returns while it is probably under way.
async fn move_away(world: &Rc<World>, shard: ShardId) {
    let mut others = world.live_shards();
    others.retain(|other| *other != shard);
    let Some(to) = world.draw(|rng| rng.pick(&others).copied()) else { return };
    let operator = Operator::new(world);
    let range =
        if world.percent(50) { Range::all() } else { world.draw(|rng| world.plan.any_span(rng)) };
    let time = if world.percent(60) {
        MOVE_TIME_MAX
    } else {
        Millis(world.draw(|rng| rng.between(1, 40)))
    };
    world.executor.until(world.now() + time, operator.move_range(shard, range, to)).await;
}

/// Strikes a shard with one of these disasters, unless the shard's state does not allow it for a long time.
async fn strike(world: &Rc<World>, shard: ShardId, kinds: &[Disaster]) {
    let nodes = world.at(shard, |cluster| cluster.machines.plan.nodes);
    let disaster = match world.draw(|rng| rng.one_of(kinds)) {
        Disaster::Majority if nodes == 1 => Disaster::MajorityAndRegistry,
        disaster => disaster,
    };
    let survivor = world.draw(|rng| rng.between(1, nodes.into())) as u32;
    if WITH_SURVIVOR.contains(&disaster) && nodes > 1 {
        world.log(|| format!("{shard}: h{survivor} is cut off"));
        world.at(shard, |cluster| cluster.machines.isolate(Endpoint::Host(survivor)));
    }
    if world.percent(70) {
        move_away(world, shard).await;
    } else {
        world.sleep_up_to(world.draw(|rng| rng.one_of(&[Millis(100), Millis(1_500)]))).await;
    }
    for _ in 0..CHECKS_MAX {
        if world.at(shard, |cluster| may_strike(cluster, disaster, survivor)) {
            return destroy(world, shard, disaster, survivor);
        }
        world.sleep(CHECK_INTERVAL).await;
    }
    world.at(shard, |cluster| cluster.machines.net.heal());
    world.count("disaster called off");
}

fn may_strike(cluster: &Cluster, disaster: Disaster, survivor: u32) -> bool {
    let machines = &cluster.machines;
    let Some(registry) = machines.registry().filter(|_| machines.is_settled()) else {
        return false;
    };
    if cluster.condition != Condition::Intact {
        return false;
    }
    // The survivor may lag, but knows the shard map.
    let driver = machines.steady_driver(survivor);
    let store = driver.and_then(Driver::store);
    let has_survivor = store.is_some_and(|store| store.shard_id().is_some() && !store.awaits_map());
    let members = registry.members();
    let is_member = machines.hosts[&survivor].node().is_some_and(|node| members.contains(node));
    match disaster {
        Disaster::MajorityAndRegistry => has_survivor,
        // One of two members would continue without an operator.
        Disaster::Majority => has_survivor && (!is_member || members.len() > 2),
        Disaster::AllNodes => registry.settings.shard.is_some(),
        Disaster::Gone => true,
    }
}

fn destroy(world: &World, shard: ShardId, disaster: Disaster, survivor: u32) {
    world.log(|| format!("{shard}: disaster {disaster:?}"));
    let name = world.at(shard, |cluster| {
        let nodes = match disaster {
            Disaster::MajorityAndRegistry | Disaster::Majority => LostNodes::AllBut(survivor),
            Disaster::AllNodes => LostNodes::All,
            Disaster::Gone => {
                cluster.machines.switch_off();
                cluster.condition = Condition::Gone;
                return "shard gone";
            }
        };
        let loss = crate::world::Disaster {
            nodes,
            loses_servers: disaster == Disaster::MajorityAndRegistry,
        };
        cluster.condition = Condition::Lost(cluster.machines.plan.cluster);
        cluster.machines.suffer(loss, Manner::Careful);
        if loss.loses_servers {
            // The checkers expect no more commits from the lost cluster.
            cluster.machines.kill(survivor, false);
        }
        loss.name()
    });
    world.state().figures.fault(name);
    world.check_condition(shard);
}

/// Runs a client without a login, which tries to write at each shard as if the shard were an ordinary cluster.
pub(super) async fn intrude(world: Rc<World>) {
    let caller = Caller::direct(&world, Principal::Unknown);
    let put = Command::Txn(Txn::put(format!("{FILLER_PREFIX}intruder").as_str(), ""));
    while world.is_stormy() {
        let shard = world.draw(|rng| rng.one_of(&world.shards()));
        if world.at(shard, |cluster| cluster.has_joined) {
            drop(caller.send(shard, (put.clone(), None), world.deadline()).await);
            world.count("write without a login tried");
        }
        world.sleep_up_to(Millis(200)).await;
    }
}

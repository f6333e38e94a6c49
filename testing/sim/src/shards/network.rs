//! The network between clients and shards, and between shards. Each cluster has a separate network of its own.

use std::rc::Rc;

use futures::channel::oneshot;
use futures::future::pending;
use quorate_client::connection::core::Address;
use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::rpc::kv::KvRequest;
use quorate_protocol::time::{Millis, Moment};

use super::plan::DELAY_MAX;
use super::world::World;
use crate::message::{OutsideOutcome, OutsideRequest};
use crate::network::{Chance, Delay, Network};

/// The path of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Link {
    /// The shard whose machine calls, or `None` for a client.
    pub(super) from: Option<ShardId>,
    pub(super) to: ShardId,
    /// The cluster that the caller takes for that shard.
    pub(super) cluster: ClusterId,
}

/// Calls a process of a shard. Returns `None` if there is no outcome by the deadline. The request stays in flight even
/// if its caller gives up or dies.
pub(super) async fn call(
    world: &Rc<World>,
    link: Link,
    (address, request): (Address, OutsideRequest),
    deadline: Moment,
) -> Option<OutsideOutcome> {
    let (sender, receiver) = oneshot::channel();
    let own = Rc::clone(world);
    world.executor.spawn(async move {
        if let Some(outcome) = exchange(&own, link, &address, request).await {
            drop(sender.send(outcome));
        }
    });
    let outcome = async {
        match receiver.await {
            Ok(outcome) => outcome,
            Err(_) => pending().await,
        }
    };
    world.executor.until(deadline, outcome).await
}

/// Returns `None` if the request or its response is lost.
async fn exchange(
    world: &World,
    link: Link,
    address: &str,
    request: OutsideRequest,
) -> Option<OutsideOutcome> {
    // Only partitions affect discovery. The cluster simulation tests it under message loss, which would here keep most
    // short-lived clients from ever sending a request.
    let is_reliable = matches!(request, OutsideRequest::Find);
    let is_late =
        world.plan.delays_commits && world.is_stormy() && is_commit(&request) && world.percent(50);
    if is_late {
        world.state().figures.fault("late commit");
        world.sleep(DELAY_MAX).await;
    }
    travel(world, link, is_reliable || is_late).await?;
    if world.cluster_id(link.to) != link.cluster {
        // The caller has the addresses of machines that were lost and replaced.
        return None;
    }
    let outcome = world.at(link.to, |cluster| cluster.call(address, request)).await.ok()?;
    travel(world, link, is_reliable).await?;
    Some(outcome)
}

fn is_commit(request: &OutsideRequest) -> bool {
    let OutsideRequest::Kv(_, request) = request else { return false };
    let KvRequest::Change { change, .. } = &**request else { return false };
    matches!(&change.command, Command::Shard(it) if matches!(**it, ShardCommand::Commit { .. }))
}

/// Simulates the transit of one message. Returns `None` if it is lost.
async fn travel(world: &World, link: Link, is_reliable: bool) -> Option<()> {
    world.sleep_us(world.draw(|rng| conditions(world).draw_latency_us(rng))).await;
    if !is_reliable {
        stall(world).await;
        if world.draw(|rng| conditions(world).draw_loss(rng)) {
            world.state().figures.fault("lost");
            return None;
        }
    }
    let is_cut = link.from.is_some_and(|from| world.is_cut(from, link.to));
    (!is_cut).then_some(())
}

/// Occasionally sleeps for a long time, to simulate a delay.
pub(super) async fn stall(world: &World) {
    if let Some(time_us) = world.draw(|rng| conditions(world).draw_lateness_us(rng)) {
        world.state().figures.fault("delayed");
        world.sleep_us(time_us).await;
    }
}

/// Returns the current network conditions. Faults may start or stop while a message is in flight.
fn conditions(world: &World) -> Network {
    let chance = |permille| Chance::permille_if(world.is_stormy(), permille);
    let lateness = Delay::UpToOneOf(&[Millis(100), Millis(400), DELAY_MAX]);
    Network {
        late: Some((chance(world.plan.delayed_permille), lateness)),
        loss: chance(world.plan.lost_permille),
        ..Network::reliable(Delay::Micros(100, world.plan.latency_us_max))
    }
}

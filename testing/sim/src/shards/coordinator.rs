//! The background tasks of a shard's coordinator for one epoch: the real shard recovery task, and the lease timer.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use futures::channel::oneshot;
use futures::future::select;
use quorate_client::Error;
use quorate_client::router::Refused;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Answer, Command, ShardCommand};
use quorate_protocol::ids::{Epoch, ShardId};
use quorate_protocol::rpc::shard_recovery::{ShardStatus, StewardQuery, StewardReply};
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};
use quorate_shards::recovery::core::{self as recovery, Host};

use super::caller::{Caller, unavailable};
use super::cluster::Cluster;
use super::plan::DELAY_MAX;
use super::world::World;

/// The wait time of the shard recovery task, as in the node's driver.
const RECOVERY_POLL_WAIT: Millis = Millis(250);

const LEASE_TICK: Millis = Millis(100);

struct Coordinator {
    caller: Caller,
    epoch: Epoch,
}

/// Starts the coordinator of a shard's current epoch. Its recovery task keeps running for a while after the coordinator
/// is deposed.
pub(super) fn start(world: &Rc<World>, shard: ShardId) {
    let caller = Caller::new(world, Principal::Machine, shard, Arc::default());
    let coordinator = Rc::new(Coordinator { caller, epoch: world.at(shard, |it| it.epoch) });
    let timer = Rc::clone(&coordinator);
    let (on_duty, dismissed) = oneshot::channel::<()>();
    world.executor.spawn(async move {
        timer.end_leases().await;
        timer.caller.world.sleep_up_to(DELAY_MAX).await;
        drop(on_duty);
    });
    world.executor.spawn(async move {
        select(pin!(recovery::run(&*coordinator)), dismissed).await;
    });
}

impl Coordinator {
    fn is_coordinator(&self) -> bool {
        self.caller.world.at(self.caller.local, |cluster| cluster.epoch == self.epoch)
    }

    /// Revokes expired leases, and retries if a revocation runs into a lock. Returns when the epoch is over.
    async fn end_leases(&self) {
        let world = &self.caller.world;
        let shard = self.caller.local;
        while self.is_coordinator() {
            if world.at(shard, |cluster| cluster.store.leases().len() == 0) {
                let _ = world.at(shard, Cluster::next_entry).await;
                continue;
            }
            let mut due = Vec::new();
            world.at(shard, |cluster| {
                for (id, lease) in cluster.store.leases() {
                    let deadline = cluster.deadlines.entry((id, lease.granted_at));
                    if world.now() >= *deadline.or_insert(world.now() + lease.ttl) {
                        due.push((id, Some(lease.granted_at)));
                    }
                }
            });
            for (lease, granted_at) in due.into_iter().filter(|_| world.serves(shard)) {
                world.command(shard, Command::Revoke { lease, granted_at, key: None });
            }
            world.sleep(LEASE_TICK).await;
        }
    }
}

impl Host for Coordinator {
    async fn ask(&self, query: StewardQuery) -> Result<StewardReply, Error> {
        let world = &self.caller.world;
        let shard = self.caller.local;
        if let StewardQuery::Chores { seen } = query {
            let news = async {
                while world.at(shard, |cluster| cluster.store.recovery_work_version()) == seen {
                    let _ = world.at(shard, Cluster::next_entry).await;
                }
            };
            world.executor.until(world.now() + RECOVERY_POLL_WAIT, news).await;
        }
        let reply = world.at(shard, |cluster| match query {
            StewardQuery::Chores { .. } => {
                cluster.store.recovery_work().map(Box::new).map(StewardReply::Chores)
            }
            StewardQuery::Plan => {
                Some(StewardReply::Next(cluster.store.next_step(world.plan.slice_bytes)))
            }
            StewardQuery::Users { after } => {
                Some(StewardReply::Users(cluster.store.copy_users(after)))
            }
            _ => Some(StewardReply::Done),
        });
        let reply = reply.filter(|_| self.is_coordinator() && world.serves(shard));
        // The recovery task's thread may hang, and then act on stale information.
        world.stall().await;
        reply.ok_or(Error::Refused(Refused::NotServing))
    }

    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error> {
        let world = &self.caller.world;
        self.caller.find(to).map_err(|_| unavailable("it is not in the map"))?;
        let deadline = world.now() + world.plan.timeout;
        let (_, answer, _) = self.caller.send(to, (command.into(), None), deadline).await?;
        Ok(answer)
    }

    async fn probe(&self, shard: ShardId) -> Result<Option<ShardStatus>, Error> {
        Ok(self.caller.world.at(shard, |cluster| cluster.store.shard_status()))
    }

    async fn own_site(&self) -> Option<(Site, Epoch)> {
        None
    }

    fn note_status(&self, status: &ShardStatus) {
        self.caller.merge(&status.map);
    }

    fn note_failure(&self, job: &'static str, error: &Error) {
        self.caller.world.log(|| format!("{} cannot {job}: {error}", self.caller.local));
    }

    async fn sleep(&self, time: Millis) {
        self.caller.world.sleep(time).await;
    }

    fn now(&self) -> Moment {
        self.caller.world.now()
    }
}

//! The shell around the real shard recovery task. As in a real machine, the task runs while its node believes that it
//! coordinates a shard, so a deposed coordinator's task can run beside that of its successor.

use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;

use futures::channel::oneshot;
use futures::future::select;
use quorate_client::Error;
use quorate_node::driver::Driver;
use quorate_protocol::access::Author;
use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::{Epoch, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::shard_recovery::{RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};
use quorate_shards::recovery::core::{self as recovery, Host};

use super::caller::{Caller, unavailable};
use super::network;
use super::world::World;
use crate::address::address;
use crate::message::{OutsideRequest, OutsideResponse};

/// The recovery tasks that run, by shard and host.
#[derive(Default)]
pub(super) struct RecoveryTasks(BTreeMap<(ShardId, u32), Running>);

struct Running {
    /// Identifies the process that the task belongs to.
    life: u64,
    /// The task ends when this sender is dropped.
    _stop: oneshot::Sender<()>,
}

struct OwnShard {
    caller: Caller,
    host: u32,
}

impl RecoveryTasks {
    /// Starts and stops the tasks of a shard, after an event in its cluster.
    pub(super) fn supervise(&mut self, world: &Rc<World>, shard: ShardId) {
        world.at(shard, |cluster| {
            for (name, host) in &cluster.machines.hosts {
                let is_wanted = host.process.as_ref().is_some_and(|it| coordinates(&it.driver));
                let running = self.0.get(&(shard, *name));
                if !is_wanted {
                    self.0.remove(&(shard, *name));
                } else if running.is_none_or(|it| it.life != host.life) {
                    let running = Running { life: host.life, _stop: start(world, shard, *name) };
                    self.0.insert((shard, *name), running);
                }
            }
        });
    }
}

fn coordinates(driver: &Driver) -> bool {
    let node = driver.node();
    let is_shard = driver.store().is_some_and(|store| store.shard_id().is_some());
    is_shard && node.view().is_some_and(|view| Some(view.coordinator) == node.node())
}

fn start(world: &Rc<World>, shard: ShardId, host: u32) -> oneshot::Sender<()> {
    let own = OwnShard { caller: Caller::of_shard(world, shard), host };
    let (stop, stopped) = oneshot::channel();
    world.executor.spawn(async move {
        select(stopped, pin!(recovery::run(&own))).await;
    });
    stop
}

impl Host for OwnShard {
    async fn ask(&self, query: RecoveryQuery) -> Result<RecoveryReply, Error> {
        let world = &self.caller.world;
        let request =
            OutsideRequest::Kv(Author::MACHINE, Box::new(KvRequest::ShardRecovery { query }));
        let outcome = world.at(self.caller.local, |it| it.call(&address(self.host), request)).await;
        // The recovery task's thread may hang, and then act on stale information.
        network::stall(world).await;
        let Ok(Ok(OutsideResponse::Kv(response))) = outcome else {
            return Err(unavailable("the node does not respond"));
        };
        match *response {
            KvResponse::ShardRecovery(reply) => reply.map_err(Error::Refused),
            other => unreachable!("a query is answered with {other:?}"),
        }
    }

    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error> {
        self.caller.find(to).map_err(|_| unavailable("it is not in the map"))?;
        let deadline = self.caller.world.deadline();
        let (_, answer, _) = self.caller.send(to, (command.into(), None), deadline).await?;
        Ok(answer)
    }

    async fn probe(&self, shard: ShardId) -> Result<Option<ShardStatus>, Error> {
        self.caller.find(shard).map_err(|_| unavailable("it is not in the map"))?;
        self.caller.status(shard, self.caller.world.deadline()).await
    }

    async fn own_site(&self) -> Option<(Site, Epoch)> {
        let Caller { world, local, .. } = &self.caller;
        let epoch = world.at(*local, |cluster| {
            let process = cluster.machines.hosts.get(&self.host)?.process.as_ref()?;
            Some(process.driver.node().view()?.epoch)
        });
        Some((world.site(*local), epoch?))
    }

    fn note_status(&self, status: &ShardStatus) {
        self.caller.learn(status);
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

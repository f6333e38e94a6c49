//! A client's shard map and connections, mirroring those of the library's router. The real routing code runs on top of
//! this module.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_client::connection::core::{self as connection, Delivery, Outcome, Request};
use quorate_client::router::{Level, QueryResult};
use quorate_client::shards::core::{Applied, Shards};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, Pace, ShardCommand, ShardError, Txn};
use quorate_protocol::ids::{AttemptId, ShardId};
use quorate_protocol::rpc::kv::Read;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::{Millis, Moment};

use super::check::ChangeId;
use super::connection::Connection;
use super::world::{TRY_TIMEOUT, World};

/// The age at which the shard map is fetched again. It is lower than in the client library, because a simulated run is
/// short.
const MAP_AGE_MAX: Millis = Millis(1_000);

const ABORT_TIMEOUT: Millis = Millis(500);

/// The timeout of a weak read at one node.
const NODE_TIMEOUT: Millis = Millis(500);

pub(super) struct Caller {
    pub(super) world: Rc<World>,
    who: Principal,
    pub(super) local: ShardId,
    map: RefCell<Arc<ShardMap>>,
    /// The time of the last request for the shard map, and the shard that was asked.
    asked: Cell<(Moment, ShardId)>,
    connections: RefCell<BTreeMap<ShardId, Rc<Connection>>>,
}

pub(super) fn unavailable(why: &str) -> Error {
    Error::Unavailable { why: why.to_owned() }
}

impl Caller {
    pub(super) fn new(
        world: &Rc<World>,
        who: Principal,
        local: ShardId,
        map: Arc<ShardMap>,
    ) -> Self {
        let asked = Cell::new((world.now(), local));
        let map = RefCell::new(map);
        let connections = RefCell::default();
        Self { world: Rc::clone(world), who, local, map, asked, connections }
    }

    pub(super) fn map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.map.borrow())
    }

    pub(super) fn merge(&self, other: &ShardMap) {
        let mut map = self.map.borrow_mut();
        if other.version != map.version {
            Arc::make_mut(&mut map).merge(other);
        }
    }

    /// Fails unless we have the addresses of a shard.
    pub(super) fn find(&self, shard: ShardId) -> Result<(), Error> {
        let is_known = shard == self.local || self.map.borrow().shards.contains_key(&shard);
        if is_known { Ok(()) } else { Err(Error::Failed(ShardError::NoShard(shard).into())) }
    }

    pub(super) async fn refresh_map(&self, from: ShardId) {
        if self.find(from).is_err() {
            return;
        }
        let status = self.world.call(from, self.world.now() + TRY_TIMEOUT, async move |world| {
            let node = world.any_node(from);
            let status = world.at(from, |cluster| cluster.store_of(node).shard_status());
            world.measure(&());
            world.measure(&status);
            status
        });
        if let Some(Some(status)) = status.await {
            self.merge(&status.map);
        }
    }

    /// Returns the route for one request. Refreshes the shard map first if it is too old.
    pub(super) async fn route(&self, change: Option<ChangeId>) -> Route<'_> {
        let (at, last) = self.asked.get();
        if self.world.now() > at + MAP_AGE_MAX {
            let next = self.map().shards.keys().copied().find(|shard| *shard > last);
            let next = next.unwrap_or(ShardId::FIRST);
            self.asked.set((self.world.now(), next));
            self.refresh_map(next).await;
        }
        Route { caller: self, deadline: self.world.now() + self.world.plan.timeout, change }
    }

    fn connection(&self, shard: ShardId) -> Rc<Connection> {
        let new = || Connection::new(&self.world, shard, self.who.clone());
        Rc::clone(self.connections.borrow_mut().entry(shard).or_insert_with(new))
    }

    pub(super) async fn send(
        &self,
        shard: ShardId,
        (command, change): (Command, Option<ChangeId>),
        deadline: Moment,
    ) -> Result<Applied, Error> {
        let request = Request::Change {
            command,
            pace: Pace::Unpaced,
            user: None,
            delivery: Delivery::NewToken,
        };
        match self.connection(shard).run(request, change, deadline).await? {
            Outcome::Applied(applied) => Ok(applied),
            other => unreachable!("a change ends with {other:?}"),
        }
    }
}

/// Provides access to the shards for one request.
pub(super) struct Route<'a> {
    caller: &'a Caller,
    deadline: Moment,
    change: Option<ChangeId>,
}

impl Shards for Route<'_> {
    fn map(&self) -> Arc<ShardMap> {
        self.caller.map()
    }

    fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T {
        update(Arc::make_mut(&mut self.caller.map.borrow_mut()))
    }

    fn local(&self) -> ShardId {
        self.caller.local
    }

    async fn refresh_map(&self, from: ShardId) {
        self.caller.refresh_map(from).await;
    }

    async fn change(&self, shard: ShardId, command: Command) -> Result<Applied, Error> {
        self.caller.find(shard)?;
        self.caller.send(shard, (command, self.change), self.deadline).await
    }

    async fn read(&self, shard: ShardId, txn: Txn, level: Level) -> Result<QueryResult, Error> {
        self.caller.find(shard)?;
        let route = match level {
            Level::Majority => connection::Route::Coordinator,
            _ => connection::Route::AnyNode { timeout: NODE_TIMEOUT, max_age: None },
        };
        let read = Read { level, ..Read::majority(txn) };
        let request = Request::Read { read, user: None, route, waits_for_locks: false };
        match self.caller.connection(shard).run(request, None, self.deadline).await? {
            Outcome::Read(found) => Ok(found),
            other => unreachable!("a read ends with {other:?}"),
        }
    }

    async fn abort(&self, shard: ShardId, attempt: AttemptId) {
        let finish = ShardCommand::Finish { attempt, commit: false }.into();
        let deadline = self.caller.world.now() + ABORT_TIMEOUT;
        drop(self.caller.send(shard, (finish, None), deadline).await);
    }

    async fn pause(&self, shard: ShardId, time: Millis) -> bool {
        let world = &self.caller.world;
        let serve = async move |world: &World| {
            world.count("pause asked for");
            world.at(shard, |cluster| {
                cluster.pause(world.now(), time);
                cluster.is_paused(world.now())
            })
        };
        world.call(shard, world.now() + TRY_TIMEOUT, serve).await == Some(true)
    }

    async fn back_off(&self, round: u32, why: &str) -> Result<(), Error> {
        let world = &self.caller.world;
        world.sleep_up_to(Millis(2 << round.min(6))).await;
        if world.now() < self.deadline { Ok(()) } else { Err(unavailable(why)) }
    }

    fn new_attempt(&self) -> AttemptId {
        AttemptId(self.caller.world.number().into())
    }
}

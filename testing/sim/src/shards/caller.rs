//! A client's shard map and connections, mirroring those of the library's router. The real routing code runs on top of
//! this module.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_client::connection::core::{self as connection, Delivery, Outcome, Request};
use quorate_client::router::{Level, QueryResult};
use quorate_client::shards::core::{Applied, Shards, learn_map};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, ShardCommand, ShardError, Txn};
use quorate_protocol::ids::{AttemptId, ClusterId, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, Read};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::{Millis, Moment};

use super::check::ChangeId;
use super::connection::Connection;
use super::network::Link;
use super::world::World;

/// The age at which the shard map is fetched again. It is lower than in the client library, because a simulated run is
/// short.
const MAP_AGE_MAX: Millis = Millis(1_000);

/// The timeout for fetching the shard map or requesting a write pause.
const HINT_TIMEOUT: Millis = Millis(250);

const ABORT_TIMEOUT: Millis = Millis(500);

/// The timeout of a stale read at one node.
const NODE_TIMEOUT: Millis = Millis(500);

pub(super) struct Caller {
    pub(super) world: Rc<World>,
    who: Principal,
    pub(super) local: ShardId,
    /// The cluster at the addresses that the caller was given.
    local_cluster: ClusterId,
    kind: Kind,
    map: RefCell<Arc<ShardMap>>,
    /// The time of the last request for the shard map, and the shard that was asked.
    asked: Cell<(Moment, ShardId)>,
    connections: RefCell<BTreeMap<ShardId, Rc<Connection>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Client,
    /// The caller runs on a machine of its local shard, so partitions between shards affect it.
    Machine,
    /// The caller treats each shard as an ordinary cluster, so its requests name no shard.
    Direct,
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
        let local_cluster = world.cluster_id(local);
        Self {
            world: Rc::clone(world),
            who,
            local,
            local_cluster,
            kind: Kind::Client,
            map,
            asked,
            connections,
        }
    }

    /// Creates a caller that runs on a machine of a shard.
    pub(super) fn of_shard(world: &Rc<World>, shard: ShardId) -> Self {
        Self { kind: Kind::Machine, ..Self::new(world, Principal::Machine, shard, Arc::default()) }
    }

    /// Creates a caller that has the current addresses of all shards.
    pub(super) fn direct(world: &Rc<World>, who: Principal) -> Self {
        Self { kind: Kind::Direct, ..Self::new(world, who, ShardId::FIRST, Arc::default()) }
    }

    /// Returns whether the machines at the caller's addresses are permanently lost.
    pub(super) fn is_stranded(&self) -> bool {
        self.world.cluster_id(self.local) != self.local_cluster()
            || !self.world.live_shards().contains(&self.local)
    }

    /// Returns the cluster at the given addresses, or its successor. The cluster simulation tests how a client finds it.
    fn local_cluster(&self) -> ClusterId {
        let is_recovered = self
            .world
            .at(self.local, |it| it.machines.plan.settings.lineage.succeeds(self.local_cluster));
        if is_recovered { self.world.cluster_id(self.local) } else { self.local_cluster }
    }

    pub(super) fn map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.map.borrow())
    }

    /// Records the status of the local shard.
    pub(super) fn learn(&self, status: &ShardStatus) {
        learn_map(&mut self.map.borrow_mut(), status, true);
    }

    pub(super) fn merge(&self, status: &ShardStatus) {
        learn_map(&mut self.map.borrow_mut(), status, false);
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
        let route = connection::Route::AnyNode { timeout: NODE_TIMEOUT, max_age: None };
        let request = (KvRequest::Shard { user: None }, route);
        let response = self.call(from, request, self.world.now() + HINT_TIMEOUT).await;
        if let Ok(KvResponse::Shard(Ok(Some(status)))) = response {
            self.merge(&status);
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
        Route { caller: self, deadline: self.world.deadline(), change }
    }

    fn connection(&self, shard: ShardId) -> Rc<Connection> {
        let known = match self.kind {
            Kind::Direct => None,
            _ if shard == self.local => Some(self.local_cluster()),
            _ => self.map.borrow().cluster_of(shard),
        };
        let cluster = known.unwrap_or_else(|| self.world.cluster_id(shard));
        let from = (self.kind == Kind::Machine).then_some(self.local);
        let link = Link { from, to: shard, cluster };
        let mut connections = self.connections.borrow_mut();
        if let Some(connection) = connections.get(&shard).filter(|it| it.link == link) {
            return Rc::clone(connection);
        }
        let connection = Connection::new(&self.world, link, self.who.clone());
        if self.kind != Kind::Direct {
            connection.expect_shard();
        }
        connections.insert(shard, Rc::clone(&connection));
        connection
    }

    /// Fetches a shard's status from its coordinator. Returns `None` if the cluster is not a shard.
    pub(super) async fn status(
        &self,
        shard: ShardId,
        deadline: Moment,
    ) -> Result<Option<ShardStatus>, Error> {
        let request = (KvRequest::Shard { user: None }, connection::Route::Coordinator);
        match self.call(shard, request, deadline).await? {
            KvResponse::Shard(Ok(status)) => Ok(status.map(|status| *status)),
            other => unreachable!("a request for the status ends with {other:?}"),
        }
    }

    /// Makes a call that is safe to repeat.
    pub(super) async fn call(
        &self,
        shard: ShardId,
        (request, route): (KvRequest, connection::Route),
        deadline: Moment,
    ) -> Result<KvResponse, Error> {
        match self.connection(shard).run(Request::Call { request, route }, None, deadline).await? {
            Outcome::Response(response) => Ok(response),
            other => unreachable!("a call ends with {other:?}"),
        }
    }

    pub(super) async fn read(
        &self,
        shard: ShardId,
        (txn, level): (Txn, Level),
        deadline: Moment,
    ) -> Result<QueryResult, Error> {
        let route = match level {
            Level::Linearizable => connection::Route::Coordinator,
            _ => connection::Route::AnyNode { timeout: NODE_TIMEOUT, max_age: None },
        };
        let read = Read { level, ..Read::linearizable(txn) };
        let request = Request::Read { read, user: None, route, waits_for_locks: false };
        match self.connection(shard).run(request, None, deadline).await? {
            Outcome::Read(found) => Ok(found),
            other => unreachable!("a read ends with {other:?}"),
        }
    }

    pub(super) async fn send(
        &self,
        shard: ShardId,
        (command, change): (Command, Option<ChangeId>),
        deadline: Moment,
    ) -> Result<Applied, Error> {
        let request = Request::Change { command, user: None, delivery: Delivery::NewToken };
        match self.connection(shard).run(request, change, deadline).await? {
            Outcome::Applied(applied, _) => Ok(applied),
            other => unreachable!("a change ends with {other:?}"),
        }
    }
}

/// Provides access to the shards for one request.
pub(super) struct Route<'a> {
    caller: &'a Caller,
    pub(super) deadline: Moment,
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
        self.caller.read(shard, (txn, level), self.deadline).await
    }

    async fn abort(&self, shard: ShardId, attempt: AttemptId) {
        let finish = ShardCommand::Finish { attempt, commit: false }.into();
        let deadline = self.caller.world.now() + ABORT_TIMEOUT;
        drop(self.caller.send(shard, (finish, None), deadline).await);
    }

    async fn pause(&self, shard: ShardId, time: Millis) -> bool {
        if self.caller.find(shard).is_err() {
            return false;
        }
        let world = &self.caller.world;
        world.count("pause asked for");
        let request = (KvRequest::Pause { time, user: None }, connection::Route::Coordinator);
        let response = self.caller.call(shard, request, world.now() + HINT_TIMEOUT).await;
        matches!(response, Ok(KvResponse::Pause(Ok(true))))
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

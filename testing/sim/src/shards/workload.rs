//! The clients' workload. Each operation goes through the real routing, and its outcome is passed to the checkers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_client::connection::core::Route;
use quorate_client::router::Level;
use quorate_client::shards::core::{Retries, Shards as _, change, cut, read};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{
    Answer, Command, CommandError, Compare, Delete, Get, Item, Operation, OperationResult, Put,
    Range, Relation, Target, Txn,
};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::{KeepAliveReply, KvRequest, KvResponse};
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::{Millis, Moment};

use super::caller::Caller;
use super::check::{Reading, Shown};
use super::world::World;
use crate::rng::RngExt as _;

pub(super) struct Client {
    pub(super) caller: Caller,
    /// The values that the client wrote last, which it uses in conditions.
    written: BTreeMap<Key, Value>,
    lease: Option<(LeaseId, Key)>,
    /// The earliest time at which `lease` can expire.
    lease_ends: Moment,
}

/// Runs one client after another while the faults last. Each client dies at a random moment. Returns the shard map of
/// the last client.
pub(super) async fn run(world: Rc<World>, who: Principal, local: ShardId) -> Arc<ShardMap> {
    let mut map = Arc::default();
    while world.is_stormy() {
        let mut client = Client::new(&world, who.clone(), world.entry_point(local), map);
        let life = Millis(world.draw(|rng| rng.between(1, world.plan.lifetime.0)));
        if world.executor.until(world.now() + life, client.work()).await.is_none() {
            world.state().figures.fault("client dies");
        }
        // Most clients inherit the previous client's map, so that it accumulates hints like the map of a long-lived
        // client.
        let is_new = world.is_stormy() && world.percent(20);
        map = if is_new { Arc::default() } else { client.caller.map() };
    }
    map
}

impl Client {
    pub(super) fn new(
        world: &Rc<World>,
        who: Principal,
        local: ShardId,
        map: Arc<ShardMap>,
    ) -> Self {
        let caller = Caller::new(world, who, local, map);
        Self { caller, written: BTreeMap::new(), lease: None, lease_ends: Moment(0) }
    }

    async fn work(&mut self) {
        let world = Rc::clone(&self.caller.world);
        while world.is_stormy() {
            if self.caller.map().shards.is_empty() {
                self.caller.refresh_map(self.caller.local).await;
                world.sleep_up_to(world.plan.client_pause).await;
                continue;
            }
            let outcome = match world.draw(|rng| rng.below(100)) {
                0..40 => {
                    let txn = self.any_change();
                    self.change(txn, Vec::new()).await
                }
                40..55 => self.closure().await,
                55..75 => self.read(self.any_read(), Level::Linearizable).await,
                75..80 => self.read(self.any_read(), Level::Stale).await,
                80..86 => self.list(world.draw(|rng| world.plan.any_span(rng))).await.map(drop),
                _ => self.use_lease().await,
            };
            if let Err(error) = outcome {
                world.log(|| format!("a client gives up: {error}"));
                world.state().figures.given_up += 1;
                if matches!(error, Error::Failed(CommandError::Limit(_))) {
                    world.count("refused by a quota");
                }
            }
            world.sleep_up_to(world.plan.client_pause).await;
        }
    }

    fn any_key(&self) -> Key {
        self.caller.world.draw(|rng| rng.one_of(&self.caller.world.plan.keys))
    }

    fn any_range(&self) -> Range {
        let world = &self.caller.world;
        match world.percent(40) {
            true => world.draw(|rng| world.plan.any_span(rng)),
            false => Range::Key(self.any_key()),
        }
    }

    fn some<T>(&self, (least, most): (u64, u64), make: impl Fn() -> T) -> Vec<T> {
        (0..self.caller.world.draw(|rng| rng.between(least, most))).map(|_| make()).collect()
    }

    fn any_get(&self) -> Operation {
        let world = &self.caller.world;
        let limit = world.percent(25).then(|| world.draw(|rng| rng.between(1, 3) as u32));
        Operation::Get(Get { limit, reverse: world.percent(25), ..Get::of(self.any_range()) })
    }

    fn any_read(&self) -> Txn {
        Txn::of(self.some((1, 3), || self.any_get()))
    }

    /// Builds a put with a value that is unique in the run.
    pub(super) fn put(&self, key: Key, lease: LeaseId) -> Operation {
        let value = format!("v{}", self.caller.world.number()).into();
        Operation::Put(Put { previous: true, ..Put::of(key, value) }.with_lease(lease))
    }

    /// Returns random writes that do not overlap.
    fn any_writes(&self) -> Vec<Operation> {
        let world = &self.caller.world;
        let deleted = if world.percent(20) { self.any_range() } else { Range::none() };
        let mut keys = self.some((1, 3), || self.any_key());
        keys.sort();
        keys.dedup();
        let puts = keys.into_iter().filter(|key| !deleted.contains(key)).map(|key| {
            let lease = self.lease.as_ref().filter(|(_, own)| *own == key || world.percent(10));
            self.put(key, lease.map_or(LeaseId::NONE, |(lease, _)| *lease))
        });
        let mut writes: Vec<_> = puts.collect();
        if !deleted.is_empty() {
            writes.push(Operation::Delete(Delete { range: deleted, previous: true }));
        }
        writes
    }

    fn any_change(&self) -> Txn {
        let compare = || {
            let range = self.any_range();
            let known = self.written.get(range.first()).filter(|_| matches!(range, Range::Key(_)));
            let target = known.cloned().map_or(Target::Changes(0), Target::Value);
            Compare { range, relation: Relation::Equal, target }
        };
        let most = if self.caller.world.percent(30) { 2 } else { 0 };
        let mut then = self.some((0, 1), || self.any_get());
        then.extend(self.any_writes());
        Txn { compares: self.some((0, most), compare), then, otherwise: Vec::new() }
    }

    pub(super) async fn change(&mut self, txn: Txn, premises: Vec<Reading>) -> Result<(), Error> {
        let world = &self.caller.world;
        let id = world.checks(|checks| checks.serial.begin(txn.clone(), premises));
        world.log(|| format!("{id:?} begins: {txn:?}"));
        let outcome = change(&self.caller.route(Some(id)).await, &Command::Txn(txn.clone())).await;
        let outcome = outcome.map(|(_, answer, _)| match answer {
            Answer::Txn(result) => result,
            other => panic!("a transaction was answered with {other:?}"),
        });
        world.log(|| format!("{id:?} ends: {outcome:?}"));
        world.check(|checks| checks.serial.end(id, outcome.as_ref()));
        world.state().figures.operations += 1;
        if outcome?.succeeded {
            world.state().figures.acknowledged += 1;
            for operation in txn.then {
                if let Operation::Put(Put { key, value: Some(value), .. }) = operation {
                    self.written.insert(key, value);
                }
            }
        }
        Ok(())
    }

    fn moment(&self) -> usize {
        self.caller.world.checks(|checks| checks.serial.now())
    }

    fn check_read(&self, moments: (usize, usize), readings: &[Reading]) {
        let world = &self.caller.world;
        world.check(|checks| checks.serial.read(moments, readings));
        let figures = &mut world.state().figures;
        figures.operations += 1;
        figures.reads += 1;
    }

    /// Runs a read, and checks its result. A stale read may see each shard at a different moment, so its result is not
    /// checked.
    pub(super) async fn read(&self, txn: Txn, level: Level) -> Result<(), Error> {
        let began = self.moment();
        let (found, _) = read(&self.caller.route(None).await, &txn, level).await?;
        if level != Level::Stale {
            self.check_read((began, self.moment()), &[(txn, Shown::of(&found.result))]);
        }
        Ok(())
    }

    /// Reads one range after the other, and commits if none has changed, as `Client::transaction` does.
    async fn closure(&mut self) -> Result<(), Error> {
        let began = self.moment();
        let mut premises = Vec::new();
        let mut txn = Txn::default();
        for range in self.some((1, 3), || self.any_range()) {
            let get = Txn::of([Operation::Get(Get::of(range))]);
            let (found, cut) =
                read(&self.caller.route(None).await, &get, Level::Linearizable).await?;
            txn.compares
                .extend(cut.0.into_iter().map(|(range, _, at)| Compare::unchanged(range, at)));
            premises.push((get, Shown::of(&found.result)));
        }
        if self.caller.world.percent(70) {
            txn.then = self.any_writes();
            return self.change(txn, premises).await;
        }
        let (found, _) = read(&self.caller.route(None).await, &txn, Level::Linearizable).await?;
        if found.result.succeeded {
            self.check_read((began, self.moment()), &premises);
        }
        Ok(())
    }

    /// Takes a consistent snapshot of the shards (a cut), and reads its pages later, as a backup does.
    pub(super) async fn list(&self, range: Range) -> Result<Vec<Item>, Error> {
        let world = &self.caller.world;
        let began = self.moment();
        let (_, cut) = cut(&self.caller.route(None).await, &range, Level::Linearizable).await?;
        let ended = self.moment();
        let mut pages = Vec::new();
        let mut items = Vec::new();
        for (range, shard, at) in cut.0 {
            world.sleep_up_to(world.plan.client_pause).await;
            let txn = Txn::of([Operation::Get(Get { at: Some(at), ..Get::of(range) })]);
            let route = self.caller.route(None).await;
            let page = route.read(shard, txn.clone(), Level::Linearizable).await?;
            pages.push((txn, Shown::of(&page.result)));
            if let Some(OperationResult::Get(got)) = page.result.results.into_iter().next() {
                items.extend(got.items);
            }
        }
        world.count("listed");
        self.check_read((began, ended), &pages);
        Ok(items)
    }

    async fn use_lease(&mut self) -> Result<(), Error> {
        let world = Rc::clone(&self.caller.world);
        let Some((lease, key)) = self.lease.take() else {
            let lease = LeaseId(world.number());
            let key = self.any_key();
            let ttl = Millis(world.draw(|rng| rng.between(50, 800)));
            let grant = Command::Grant { lease, ttl, key: Some(key.clone()) };
            self.lease_ends = world.now() + ttl;
            change(&self.caller.route(None).await, &grant).await?;
            self.lease = Some((lease, key.clone()));
            return self.change(Txn::of([self.put(key, lease)]), Vec::new()).await;
        };
        if world.percent(40) {
            let revoke = Command::Revoke { lease, granted_at: None, key: Some(key) };
            return change(&self.caller.route(None).await, &revoke).await.map(drop);
        }
        self.lease_ends = self.keep_alive(lease, &key).await?;
        self.lease = Some((lease, key));
        Ok(())
    }

    /// Renews a lease. Returns the earliest time at which it can expire.
    async fn keep_alive(&self, lease: LeaseId, key: &Key) -> Result<Moment, Error> {
        let world = &self.caller.world;
        let route = self.caller.route(None).await;
        let mut retries = Retries::default();
        loop {
            let shard = route.map().shard_of(key);
            self.caller.find(shard)?;
            let key = Some(key.clone());
            let request = KvRequest::KeepAlive { lease, key, renew: true, user: None };
            let sent_at = world.now();
            match self.caller.call(shard, (request, Route::Coordinator), route.deadline).await? {
                KvResponse::KeepAlive(KeepAliveReply::Alive { ttl }) => return Ok(sent_at + ttl),
                KvResponse::KeepAlive(KeepAliveReply::Failed(failure)) => {
                    retries.after(&route, Error::Failed(failure)).await?;
                }
                KvResponse::KeepAlive(KeepAliveReply::Gone) => {
                    // A coordinator also reports an expired lease as gone while it is still revoking the lease.
                    if world.now() < self.lease_ends {
                        world.check(|checks| checks.serial.lease_is_gone(lease));
                    }
                    return Err(Error::Failed(CommandError::NoLease { lease }));
                }
                other => unreachable!("a keepalive ends with {other:?}"),
            }
        }
    }
}

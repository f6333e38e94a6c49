//! A client's map, tokens and retries, as the library's router has them. The real routing runs over this.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use quorate_client::shards::core::{Applied, Shards};
use quorate_client::{Agreement, Error, Level, QueryResult, Refused};
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Answer, Command, ShardCommand, ShardError, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, ClientId, Index, NodeId, RequestNumber, ShardId};
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{Action, ApplyResult};

use super::check::ChangeId;
use super::cluster::Node;
use super::world::{Request, TRY_TIMEOUT, World};

/// A map that is older than this is fetched again. Shorter than in the library, as a run is short.
const MAP_AGE_MAX: Millis = Millis(1_000);

const ABORT_TIMEOUT: Millis = Millis(500);

/// The wait before a shard that is down is tried again.
const DOWN_WAIT: Millis = Millis(50);

pub(super) struct Caller {
    pub(super) world: Rc<World>,
    who: Principal,
    pub(super) local: ShardId,
    map: RefCell<Arc<ShardMap>>,
    /// When the map was last asked for, and at which shard.
    asked: Cell<(Moment, ShardId)>,
    sessions: RefCell<BTreeMap<ShardId, Session>>,
}

#[derive(Default)]
struct Session {
    client: ClientId,
    last: RequestNumber,
    /// The requests whose answers may still be needed.
    open: BTreeSet<RequestNumber>,
    born: Index,
    newest: EntryId,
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
        let (map, sessions) = (RefCell::new(map), RefCell::default());
        Self { world: Rc::clone(world), who, local, map, asked, sessions }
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

    /// The shards for one request. Fetches the map first, if that is due.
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

    fn session<T>(&self, shard: ShardId, work: impl FnOnce(&mut Session) -> T) -> T {
        let new = || Session {
            client: ClientId(self.world.number().into()),
            born: self.world.at(shard, |cluster| cluster.store.applied().index),
            ..Session::default()
        };
        work(self.sessions.borrow_mut().entry(shard).or_insert_with(new))
    }

    fn mint(&self, shard: ShardId) -> Token {
        self.session(shard, |it| {
            it.last = it.last.next();
            it.open.insert(it.last);
            let done = *it.open.first().expect("this one is open");
            Token { client: it.client, request: it.last, done, born: it.born }
        })
    }

    /// Sends a command until it is answered. Every try has the same token, and an earlier one may arrive after a later one.
    pub(super) async fn send(
        &self,
        shard: ShardId,
        (command, change): (Command, Option<ChangeId>),
        deadline: Moment,
    ) -> Result<Applied, Error> {
        let world = &self.world;
        let (mut token, mut is_unanswered) = (self.mint(shard), false);
        while world.now() < deadline {
            if !world.serves(shard) {
                world.sleep(DOWN_WAIT).await;
                continue;
            }
            let (who, command) = (self.who.clone(), command.clone());
            let request = Request { who, token: Some(token), command, change };
            let serve = async move |world: &World| serve_change(world, shard, request).await;
            let result = world.call(shard, deadline.min(world.now() + TRY_TIMEOUT), serve).await;
            let outcome = match result {
                None | Some(ApplyResult::Outdated) => {
                    is_unanswered = true;
                    continue;
                }
                Some(ApplyResult::Expired { .. }) if is_unanswered => Err(Error::Expired { token }),
                Some(ApplyResult::Expired { now }) => {
                    self.session(shard, |it| {
                        it.open.remove(&token.request);
                        it.born = now;
                    });
                    token = self.mint(shard);
                    continue;
                }
                Some(ApplyResult::Denied(_)) if is_unanswered => break,
                Some(ApplyResult::Denied(denial)) => Err(Error::Refused(Refused::Denied(denial))),
                Some(ApplyResult::Answer(stored)) => {
                    self.note_entry(shard, stored.entry_id);
                    match stored.answer.clone() {
                        Answer::Failed(failure) => Err(Error::Failed(failure)),
                        answer => Ok((stored.entry_id, answer, NodeId(1))),
                    }
                }
            };
            self.session(shard, |it| it.open.remove(&token.request));
            return outcome;
        }
        if is_unanswered {
            return Err(Error::Unknown { token, why: "no answer".to_owned() });
        }
        self.session(shard, |it| it.open.remove(&token.request));
        Err(unavailable("it is down"))
    }

    fn note_entry(&self, shard: ShardId, entry: EntryId) {
        self.session(shard, |it| {
            it.born = it.born.max(entry.index);
            it.newest = it.newest.max(entry);
        });
    }
}

/// A pause holds back the same commands as in the node's driver.
async fn serve_change(world: &World, shard: ShardId, request: Request) -> ApplyResult {
    let begins = match &request.command {
        Command::Shard(it) => matches!(**it, ShardCommand::Prepare { .. } | ShardCommand::Give(_)),
        command => command.txn().is_some(),
    };
    while begins && world.at(shard, |cluster| cluster.is_paused(world.now())) {
        world.sleep(Millis(10)).await;
    }
    world.measure(&(request.token, &request.command));
    let result = world.order(shard, request);
    world.measure(&result.reply());
    result
}

fn serve_read(
    world: &World,
    shard: ShardId,
    (who, txn): (&Principal, &Txn),
    level: Level,
) -> Result<QueryResult, Error> {
    let node = if level == Level::Weak { world.any_node(shard) } else { Node::Coordinator };
    world.at(shard, |cluster| {
        let store = cluster.store_of(node);
        store.authorize(who, Action::Txn(txn)).map_err(|it| Error::Refused(Refused::Denied(it)))?;
        let answer = if level == Level::Weak { store.read_weakly(txn) } else { store.read(txn) };
        world.log(|| format!("{shard} {level:?} read: {txn:?} -> {answer:?}"));
        world.measure(txn);
        world.measure(&answer);
        match answer {
            Answer::Txn(result) => Ok(QueryResult {
                result,
                applied: store.applied(),
                by: NodeId(1),
                heard_ms_ago: None,
                agreement: Agreement::default(),
            }),
            Answer::Failed(failure) => Err(Error::Failed(failure)),
            other => panic!("a read was answered with {other:?}"),
        }
    })
}

/// The shards, for one request.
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
        let Caller { world, who, .. } = self.caller;
        self.caller.find(shard)?;
        while world.now() < self.deadline {
            let (who, txn) = (who.clone(), txn.clone());
            let serve = async move |world: &World| serve_read(world, shard, (&who, &txn), level);
            if let Some(found) = world.call(shard, world.now() + TRY_TIMEOUT, serve).await {
                return found.inspect(|found| self.caller.note_entry(shard, found.applied));
            }
        }
        Err(unavailable("no answer"))
    }

    async fn born(&self, shard: ShardId) -> Result<EntryId, Error> {
        self.caller.find(shard)?;
        match self.caller.session(shard, |it| it.newest) {
            EntryId::ZERO => Ok(self.read(shard, Txn::default(), Level::Majority).await?.applied),
            known => Ok(known),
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

//! The simulated operator, who adds and removes shards, moves ranges back and forth, and changes permissions.

use std::rc::Rc;

use quorate_client::Error;
use quorate_client::router::Level;
use quorate_protocol::access::{
    AccessChange, Grant, Name, Password, PasswordHash, Principal, Proof,
};
use quorate_protocol::command::{Command, Range, ShardCommand, Txn};
use quorate_protocol::ids::{ClusterId, Revision, ShardId};
use quorate_protocol::jump;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::time::Millis;

use super::caller::Caller;
use super::world::World;
use crate::host::time_of_day;
use crate::rng::RngExt;

/// The delay before the operator polls again or repeats a command.
pub(super) const RETRY_PAUSE: Millis = Millis(100);

/// The timeout for one shard's part of a survey.
const SURVEY_TIMEOUT: Millis = Millis(2_000);

pub(super) struct Operator(Caller);

fn name(text: &str) -> Name {
    text.parse().expect("it is a valid name")
}

fn set_role(has: bool) -> AccessChange {
    AccessChange::SetRole { user: name("app"), role: name("all"), has }
}

/// Sets a quota that covers all keys of each shard.
fn set_quota(bytes_max: u64) -> AccessChange {
    AccessChange::SetQuota { prefix: String::new(), bytes_max: Some(bytes_max) }
}

impl Operator {
    pub(super) fn new(world: &Rc<World>) -> Self {
        Self(Caller::direct(world, Principal::Machine))
    }

    /// Returns the committed status of a shard, without asking it.
    pub(super) fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.0.world.at(shard, |cluster| cluster.store.shard_status())
    }

    /// Asks a shard for its status, after a majority read has shown that its coordinator is current.
    pub(super) async fn confirmed_status(
        &self,
        shard: ShardId,
    ) -> Result<Option<ShardStatus>, Error> {
        let deadline = self.0.world.now() + SURVEY_TIMEOUT;
        self.0.read(shard, (Txn::default(), Level::Linearizable), deadline).await?;
        self.0.status(shard, deadline).await
    }

    /// Makes the revision of a shard jump past both its current revision and `old`.
    pub(super) async fn jump_past(&self, shard: ShardId, old: Revision) {
        let world = &self.0.world;
        let old = old.max(world.at(shard, |cluster| cluster.store.revision()));
        let revision = jump::past(old, time_of_day(world.now())).revision;
        self.insist(shard, Command::SkipTo { revision }).await;
    }

    pub(super) async fn send(
        &self,
        shard: ShardId,
        command: impl Into<Command>,
    ) -> Result<(), Error> {
        self.0.send(shard, (command.into(), None), self.0.world.deadline()).await.map(drop)
    }

    pub(super) async fn insist(&self, shard: ShardId, command: impl Into<Command>) {
        let command = command.into();
        while self.send(shard, command.clone()).await.is_err() {
            self.0.world.sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn wait_until(&self, is_done: impl Fn() -> bool) {
        while !is_done() {
            self.0.world.sleep(RETRY_PAUSE).await;
        }
    }

    /// Enables access control if the plan asks for it. Returns the principal that the clients use.
    pub(super) async fn add_users(&self) -> Principal {
        let world = &self.0.world;
        if !world.plan.has_users {
            return Principal::Unknown;
        }
        let password = Some(Password { salt: ClusterId(1), hash: PasswordHash([0; 32]) });
        let grant = Grant { keys: Range::all(), read: true, write: true };
        let changes = vec![
            AccessChange::AddUser { user: Name::root(), password },
            AccessChange::AddUser { user: name("app"), password },
            AccessChange::AddRole { role: name("all") },
            AccessChange::Allow { role: name("all"), grant },
            set_role(true),
            AccessChange::Switch { on: true },
        ];
        self.insist(ShardId::FIRST, Command::Access(changes)).await;
        let user =
            world.at(ShardId::FIRST, |it| it.store.user(&name("app"))).expect("it was added");
        Principal::user(name("app"), Proof::Password(user.password_set_at))
    }

    /// Runs `upgrade finish` at a new cluster, as `shard add` demands. A new cluster keeps the older state machine version
    /// if its first coordinator fails at the wrong moment.
    pub(super) async fn finish_upgrade(&self, shard: ShardId) {
        self.insist(shard, Command::RaiseVersion { to: self.0.world.plan.version }).await;
    }

    /// Adds a shard, and waits until every node of every shard knows that.
    pub(super) async fn add(&self, shard: ShardId) {
        let world = &self.0.world;
        self.finish_upgrade(shard).await;
        let add = ShardCommand::Add {
            own: world.site(ShardId::FIRST),
            id: shard,
            new: world.site(shard),
        };
        self.insist(ShardId::FIRST, add).await;
        let map = self.status(ShardId::FIRST).unwrap_or_default().map;
        // A recovered shard gets no map until `shard resume` has put it in the place of its predecessor.
        let is_in_map = |it: &ShardId| map.cluster_of(*it) == Some(world.cluster_id(*it));
        for other in world.live_shards().into_iter().filter(is_in_map) {
            self.wait_until(|| self.status(other).is_some_and(|it| it.map.last >= shard)).await;
            let committed = world.at(other, |cluster| cluster.store.applied());
            self.wait_until(|| world.at(other, |cluster| cluster.is_on_all_nodes(committed))).await;
        }
    }

    /// Moves a range, and waits until the move has finished.
    pub(super) async fn move_range(&self, from: ShardId, range: Range, to: ShardId) {
        self.insist(from, ShardCommand::Order { range, to }).await;
        let is_moving = |it: ShardStatus| it.order.is_some() || it.outgoing.is_some();
        self.wait_until(|| !self.status(from).is_some_and(is_moving)).await;
    }

    /// Issues random commands while faults are injected. Many of them are invalid, and must be rejected.
    pub(super) async fn meddle(&self) {
        let world = &self.0.world;
        let mut back = None;
        while world.is_stormy() {
            let (from, to) =
                world.draw(|rng| (world.plan.any_shard(rng), world.plan.any_shard(rng)));
            match world.draw(|rng| rng.below(10)) {
                0 => drop(self.send(from, ShardCommand::Cancel { number: None, why: None }).await),
                1 | 2 if world.plan.has_users => {
                    self.change_access(set_role(false)).await;
                    world.sleep_up_to(RETRY_PAUSE).await;
                    self.change_access(set_role(true)).await;
                }
                3 if world.plan.has_quotas => {
                    self.change_access(set_quota(world.draw(|rng| rng.one_of(&[450, 900])))).await;
                }
                _ if from == to => continue,
                _ => {
                    let new = (from, world.draw(|rng| world.plan.any_span(rng)), to);
                    let (from, range, to) =
                        back.take().filter(|_| world.percent(60)).unwrap_or(new);
                    if self
                        .send(from, ShardCommand::Order { range: range.clone(), to })
                        .await
                        .is_ok()
                    {
                        back = Some((to, range, from));
                    }
                }
            }
            world.sleep_up_to(world.plan.operator_pause).await;
        }
        if world.plan.removes {
            // A quota could keep the leaving shard's keys out of the first shard.
            self.restore_access().await;
        }
    }

    /// Changes a permission or a quota. Gives up when the faults end.
    async fn change_access(&self, change: AccessChange) {
        let world = &self.0.world;
        let command = Command::Access(vec![change]);
        while world.is_stormy() && self.send(ShardId::FIRST, command.clone()).await.is_err() {
            world.sleep(RETRY_PAUSE).await;
        }
    }

    /// Gives the clients their permissions back, and lifts the quota.
    pub(super) async fn restore_access(&self) {
        let plan = &self.0.world.plan;
        if plan.has_users {
            self.insist(ShardId::FIRST, Command::Access(vec![set_role(true)])).await;
        }
        if plan.has_quotas {
            self.insist(ShardId::FIRST, Command::Access(vec![set_quota(u64::MAX)])).await;
        }
    }

    /// Empties a shard, removes it, and perhaps stops its machines.
    pub(super) async fn remove(&self, shard: ShardId) {
        let world = &self.0.world;
        let mut attempts = 0;
        while self.send(shard, ShardCommand::Retire).await.is_err() {
            attempts += 1;
            if attempts % 100 == 0 && !world.is_stormy() {
                // A delayed command may have set the quota again.
                self.restore_access().await;
            }
            let order = ShardCommand::Order { range: Range::all(), to: ShardId::FIRST };
            drop(self.send(shard, order).await);
            world.sleep(RETRY_PAUSE).await;
        }
        self.insist(ShardId::FIRST, ShardCommand::Remove { shard }).await;
        if world.percent(70) {
            world.at(shard, |cluster| cluster.machines.switch_off());
        }
    }
}

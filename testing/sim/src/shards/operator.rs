//! The simulated operator, who adds and removes shards, moves ranges back and forth, and changes permissions.

use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_protocol::access::{
    AccessChange, Grant, Name, Password, PasswordHash, Principal, Proof,
};
use quorate_protocol::command::{Command, Range, ShardCommand};
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};

use super::caller::Caller;
use super::plan::DELAY_MAX;
use super::world::World;
use crate::rng::RngExt;

/// The delay before the operator polls again or repeats a command.
const RETRY_PAUSE: Millis = Millis(100);

pub(super) struct Operator(Caller);

fn name(text: &str) -> Name {
    text.parse().expect("it is a valid name")
}

fn set_role(has: bool) -> AccessChange {
    AccessChange::SetRole { user: name("app"), role: name("all"), has }
}

/// Returns the site of a shard: three machines, with addresses of a realistic length.
fn site(shard: ShardId) -> Site {
    let addresses = (1..=3).map(|machine| format!("10.20.{}.{machine}:7400", shard.0));
    Site { cluster: ClusterId(u128::MAX - u128::from(shard.0)), addresses: addresses.collect() }
}

impl Operator {
    pub(super) fn new(world: &Rc<World>) -> Self {
        Self(Caller::new(world, Principal::Machine, ShardId::FIRST, Arc::default()))
    }

    fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.0.world.at(shard, |cluster| cluster.store.shard_status())
    }

    async fn send(&self, shard: ShardId, command: ShardCommand) -> Result<(), Error> {
        let deadline = self.0.world.now() + self.0.world.plan.timeout;
        self.0.send(shard, (command.into(), None), deadline).await.map(drop)
    }

    async fn insist(&self, shard: ShardId, command: ShardCommand) {
        while self.send(shard, command.clone()).await.is_err() {
            self.0.world.sleep(RETRY_PAUSE).await;
        }
    }

    /// Enables access control if the plan asks for it. Returns the principal that the clients use.
    pub(super) fn add_users(&self) -> Principal {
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
        world.command(ShardId::FIRST, Command::Access(changes));
        let user =
            world.at(ShardId::FIRST, |it| it.store.user(&name("app"))).expect("it was added");
        Principal::user(name("app"), Proof::Password(user.password_set_at))
    }

    pub(super) async fn add(&self, shard: ShardId) {
        let add = ShardCommand::Add { own: site(ShardId::FIRST), new: site(shard) };
        self.insist(ShardId::FIRST, add).await;
    }

    /// Moves a range, and waits until the move has finished.
    pub(super) async fn move_range(&self, from: ShardId, range: Range, to: ShardId) {
        self.insist(from, ShardCommand::Order { range, to }).await;
        while self.status(from).is_some_and(|it| it.order.is_some() || it.outgoing.is_some()) {
            self.0.world.sleep(RETRY_PAUSE).await;
        }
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
                    world.command(ShardId::FIRST, Command::Access(vec![set_role(false)]));
                    world.sleep_up_to(RETRY_PAUSE).await;
                    world.command(ShardId::FIRST, Command::Access(vec![set_role(true)]));
                }
                3 if world.plan.has_quotas => {
                    self.set_quota(world.draw(|rng| rng.one_of(&[450, 900])));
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
        if world.plan.has_quotas {
            self.set_quota(u64::MAX);
        }
    }

    /// Sets a quota that covers all keys of each shard.
    fn set_quota(&self, bytes_max: u64) {
        let change = AccessChange::SetQuota { prefix: String::new(), bytes_max: Some(bytes_max) };
        self.0.world.command(ShardId::FIRST, Command::Access(vec![change]));
    }

    /// Empties a shard, removes it, and perhaps stops its machines.
    pub(super) async fn remove(&self, shard: ShardId) {
        let world = &self.0.world;
        while self.send(shard, ShardCommand::Retire).await.is_err() {
            let order = ShardCommand::Order { range: Range::all(), to: ShardId::FIRST };
            drop(self.send(shard, order).await);
            world.sleep(RETRY_PAUSE).await;
        }
        self.insist(ShardId::FIRST, ShardCommand::Remove { shard }).await;
        if world.percent(70) {
            world.at(shard, |cluster| cluster.down_until = Moment(u64::MAX));
        }
    }

    /// Resumes a shard that has lost data. Waits until no slice is being moved, then assigns to the shard all keys that
    /// no other shard owns.
    pub(super) async fn resume(&self, shard: ShardId) {
        let world = &self.0.world;
        let statuses = || world.plan.all_shards().filter_map(|shard| self.status(shard));
        loop {
            // Cancel all moves, because a move might be waiting for a transaction that this shard has to decide.
            for source in statuses().filter(|it| it.order.is_some()).map(|it| it.id) {
                self.insist(source, ShardCommand::Cancel { number: None, why: None }).await;
            }
            world.sleep(DELAY_MAX.times(2)).await;
            let is_moving =
                |it: ShardStatus| it.outgoing.is_some() || (it.order.is_some() && it.id != shard);
            if !statuses().any(is_moving) {
                break;
            }
        }
        let mut is_free = RangeMap::of(true);
        for range in statuses().filter(|it| it.id != shard).flat_map(|it| it.owned) {
            is_free.set(&range, &false);
        }
        let owned =
            is_free.iter().filter(|(_, is_free)| **is_free).map(|(range, _)| range).collect();
        self.insist(shard, ShardCommand::Resume { owned }).await;
    }
}

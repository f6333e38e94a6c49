//! The operator who brings shards back after a disaster. The steps are those of `quorate shard resume` and `quorate
//! shard add --replaces 1`, and the real `next_step` decides which ranges each shard gets.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures::future::join_all;
use quorate_client::Error;
use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::ids::{Epoch, ShardId};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::time::Millis;
use quorate_shards::recovery::resume::{
    Obstacle, Plan, Statuses, Step, highest_revision, next_step, succession,
};

use super::cluster::Condition;
use super::operator::{Operator, RETRY_PAUSE};
use super::world::World;
use crate::rng::RngExt as _;

/// The time for which the operator tries to remove a lost shard, while other shards are still suspended.
const REMOVE_TIMEOUT: Millis = Millis(500);

pub(super) struct Rescue {
    world: Rc<World>,
    operator: Operator,
    resumed: BTreeSet<ShardId>,
}

impl Rescue {
    pub(super) fn new(world: &Rc<World>) -> Self {
        Self { world: Rc::clone(world), operator: Operator::new(world), resumed: BTreeSet::new() }
    }

    pub(super) fn into_resumed(self) -> BTreeSet<ShardId> {
        self.resumed
    }

    fn condition(&self, shard: ShardId) -> Condition {
        self.world.at(shard, |cluster| cluster.condition)
    }

    fn suspended(&self) -> Vec<ShardId> {
        let mut shards = self.world.live_shards();
        shards.retain(|shard| self.world.at(*shard, |cluster| cluster.store.is_suspended()));
        shards
    }

    /// Returns the permanently lost shards that the first shard has not removed.
    fn gone(&self) -> Vec<ShardId> {
        let map = self.operator.status(ShardId::FIRST).unwrap_or_default().map;
        let mut shards = self.world.shards();
        shards
            .retain(|shard| self.condition(*shard) == Condition::Gone && !map.has_removed(*shard));
        shards
    }

    /// Waits until every shard that is not gone has a coordinator again. Returns whether a shard must be resumed.
    pub(super) async fn is_needed(&self) -> bool {
        let is_lost = |shard| matches!(self.condition(shard), Condition::Lost(_));
        self.operator.wait_until(|| !self.world.shards().into_iter().any(is_lost)).await;
        self.condition(ShardId::FIRST) == Condition::Gone
            || !self.suspended().is_empty()
            || !self.gone().is_empty()
    }

    /// Resumes a random one of the shards that the command accepts now.
    pub(super) async fn resume_one(&mut self) {
        let world = &self.world;
        if self.condition(ShardId::FIRST) == Condition::Gone {
            self.replace_first().await;
        }
        self.admit_successors().await;
        let suspended = self.suspended();
        let gone = self.gone();
        let id = match suspended.first() {
            Some(_) if gone.is_empty() => world.draw(|rng| rng.one_of(&suspended)),
            Some(lowest) if !self.may_add(&suspended) || world.percent(50) => *lowest,
            _ => self.add_replacement().await,
        };
        self.resume(id, &gone).await;
        for shard in gone {
            let removal = self.operator.insist(ShardId::FIRST, ShardCommand::Remove { shard });
            // The map assigns a range to the lost shard until the range's new owner is resumed.
            match self.suspended().is_empty() {
                true => removal.await,
                false => drop(world.executor.until(world.now() + REMOVE_TIMEOUT, removal).await),
            }
        }
        self.resumed.insert(id);
    }

    /// Returns whether a shard can be added while these shards are suspended. The first shard must be able to change
    /// the map, and none of them may have gone back to the time before the first shard was replaced.
    fn may_add(&self, suspended: &[ShardId]) -> bool {
        let first = self.world.cluster_id(ShardId::FIRST);
        let follows_first = |shard: &ShardId| {
            let map = self.operator.status(*shard).unwrap_or_default().map;
            map.cluster_of(ShardId::FIRST).is_none_or(|cluster| cluster == first)
        };
        !suspended.contains(&ShardId::FIRST) && suspended.iter().all(follows_first)
    }

    async fn add_replacement(&self) -> ShardId {
        let id = self.world.shards().last().expect("there are shards").next();
        self.world.start_cluster(id);
        self.operator.add(id).await;
        self.world.count("shard replaced");
        id
    }

    async fn replace_first(&self) {
        let world = &self.world;
        world.start_cluster(ShardId::FIRST);
        self.operator.finish_upgrade(ShardId::FIRST).await;
        while self.operator.status(ShardId::FIRST).is_none() {
            self.point_to_first().await;
            world.sleep(RETRY_PAUSE.times(5)).await;
        }
        world.count("first shard replaced");
    }

    /// Tells the other shards which cluster is the first shard.
    async fn point_to_first(&self) {
        let site = self.world.site(ShardId::FIRST);
        let relocate = ShardCommand::Relocate { shard: ShardId::FIRST, site, epoch: Epoch(0) };
        let others = self.world.live_shards().into_iter().filter(|it| *it != ShardId::FIRST);
        join_all(others.map(|shard| self.operator.send(shard, relocate.clone()))).await;
    }

    /// Puts the recovered clusters into the maps that still have their predecessors.
    async fn admit_successors(&self) {
        let world = &self.world;
        for holder in world.live_shards() {
            for shard in world.live_shards() {
                let status = self.operator.status(holder).unwrap_or_default();
                if let Some(command) =
                    succession(&status, shard, &world.site(shard), &world.lineage(shard))
                    && self.operator.send(holder, command).await.is_ok()
                {
                    world.count("successor admitted");
                }
            }
        }
    }

    async fn resume(&self, id: ShardId, gone: &[ShardId]) {
        let (plan, statuses) = self.agree_on_plan(id, gone).await;
        self.world.log(|| format!("{id} is to be resumed without {gone:?}: {plan:?}"));
        let mut slices = statuses.values().filter_map(|status| status.outgoing.as_ref());
        for (event, is_seen) in [
            (
                "slice lost with its target",
                slices.any(|(range, to)| !range.is_empty() && gone.contains(to)),
            ),
            ("resumed with lost keys", !plan.lost.is_empty()),
            ("resumed with outdated keys", !plan.outdated.is_empty()),
            ("resumed without an older copy", !plan.dropped.is_empty()),
            (
                "newer copy left to a suspended shard",
                plan.dropped.iter().any(|it| statuses[&it.1].is_suspended),
            ),
        ] {
            if is_seen {
                self.world.count(event);
            }
        }
        self.operator.jump_past(id, highest_revision(&statuses)).await;
        self.operator.insist(id, Command::from(ShardCommand::Resume { owned: plan.owned })).await;
    }

    /// Surveys the shards until two consecutive surveys give the same plan. Returns it with the last survey.
    async fn agree_on_plan(&self, id: ShardId, gone: &[ShardId]) -> (Plan, Statuses) {
        let mut last = None;
        loop {
            let earlier = last.take();
            self.admit_successors().await;
            let survey = self.survey(gone).await;
            let Some(statuses) = survey.ok().filter(|it| it.contains_key(&id)) else {
                self.world.sleep(RETRY_PAUSE).await;
                continue;
            };
            // The command fails unless the first shard has admitted the successor, and the operator then repeats it.
            let (site, lineage) = (self.world.site(id), self.world.lineage(id));
            let is_admitted = succession(&statuses[&ShardId::FIRST], id, &site, &lineage).is_none();
            match next_step(id, gone, &statuses) {
                Step::Ready(plan) if is_admitted && earlier.as_ref() == Some(&plan) => {
                    return (plan, statuses);
                }
                Step::Ready(plan) => last = Some(plan),
                Step::Send(to, command) => drop(self.operator.send(to, command).await),
                Step::Wait(obstacle) => self.clear(obstacle).await,
            }
        }
    }

    /// Follows the advice that the command gives for an obstacle.
    async fn clear(&self, obstacle: Obstacle) {
        self.world.log(|| format!("the operator waits for {obstacle:?}"));
        match obstacle {
            Obstacle::Moving(shard) if self.world.percent(30) => {
                let cancel = ShardCommand::Cancel { number: None, why: None };
                drop(self.operator.send(shard, cancel).await);
            }
            Obstacle::OtherFirst(_) => self.point_to_first().await,
            _ => {}
        }
        self.world.sleep(RETRY_PAUSE).await;
    }

    /// Asks the shards that the first shard's map lists, because a real operator knows of no others.
    async fn survey(&self, gone: &[ShardId]) -> Result<Statuses, Error> {
        let map = self.report(ShardId::FIRST).await?.map;
        let shards = map.shards.into_keys().filter(|shard| !gone.contains(shard));
        let report = async |shard| Ok((shard, self.report(shard).await?));
        join_all(shards.map(report)).await.into_iter().collect()
    }

    async fn report(&self, shard: ShardId) -> Result<ShardStatus, Error> {
        let status = self.operator.confirmed_status(shard).await?;
        Ok(status.unwrap_or(ShardStatus { id: shard, ..ShardStatus::default() }))
    }
}

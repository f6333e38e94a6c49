//! Backups, and restores of one shard. The steps are those of `quorate backup` and `quorate import --shard`.

use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{Compare, Item, Operation, Put, Range, Relation, Target, Txn};
use quorate_protocol::ids::{LeaseId, Revision, ShardId};
use quorate_protocol::time::Millis;

use super::operator::{Operator, RETRY_PAUSE};
use super::workload::Client;
use super::world::World;

/// The number of attempts at a backup or a restore. Either can fail while faults are injected.
const TRIES: u32 = 3;

/// A simulated client may pause for many seconds between pages. The operator then does without a backup.
const BACKUP_TIME_MAX: Millis = Millis(3_000);

/// All keys at one moment.
#[derive(Default)]
pub(super) struct Backup(Vec<Item>);

async fn connect(world: &Rc<World>) -> Option<Client> {
    let client = Client::new(world, Principal::Machine, ShardId::FIRST, Arc::default());
    client.caller.refresh_map(ShardId::FIRST).await;
    (!client.caller.map().shards.is_empty()).then_some(client)
}

impl Backup {
    pub(super) async fn take(world: &Rc<World>) -> Option<Self> {
        let list = async { connect(world).await?.list(Range::all()).await.ok().map(Self) };
        world.executor.until(world.now() + BACKUP_TIME_MAX, list).await?
    }

    /// Writes the keys that a shard owns now. Either overwrites existing keys, or keeps them.
    pub(super) async fn restore(&self, world: &Rc<World>, shard: ShardId) {
        let operator = Operator::new(world);
        let owned = operator.status(shard).unwrap_or_default().owned;
        let is_wanted = |item: &&Item| owned.iter().any(|range| range.contains(&item.key));
        let items: Vec<_> = self.0.iter().filter(is_wanted).collect();
        let Some(newest) = items.iter().map(|item| item.modified).max() else { return };
        operator.jump_past(shard, newest).await;
        let keeps_existing = world.percent(50);
        for _ in 0..TRIES {
            if let Some(client) = connect(world).await
                && write(client, &items, keeps_existing).await.is_ok()
            {
                return world.state().figures.fault("restore");
            }
            world.sleep(RETRY_PAUSE).await;
        }
    }
}

async fn write(mut client: Client, items: &[&Item], keeps_existing: bool) -> Result<(), Error> {
    let put = |item: &&Item| {
        let put = Put::of(item.key.clone(), item.value.clone());
        Operation::Put(Put { previous: true, ..put }.with_lease(LeaseId::NONE))
    };
    if !keeps_existing {
        return client.change(Txn::of(items.iter().map(put).collect::<Vec<_>>()), Vec::new()).await;
    }
    for item in items {
        let range = Range::Key(item.key.clone());
        let is_missing =
            Compare { range, relation: Relation::Equal, target: Target::Created(Revision(0)) };
        client
            .change(Txn { compares: vec![is_missing], ..Txn::of([put(item)]) }, Vec::new())
            .await?;
    }
    Ok(())
}

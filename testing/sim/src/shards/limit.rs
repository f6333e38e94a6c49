//! Tests a user's delete that exceeds the limit on keys per request, within one shard and across shards. This test
//! comes at the end of a run, because the model cannot handle so many keys.

use std::rc::Rc;
use std::sync::Arc;

use quorate_client::Error;
use quorate_protocol::access::Principal;
use quorate_protocol::command::{
    Command, CommandError, Delete, LimitError, OPERATIONS_MAX, Operation, Put, Range, Txn,
    USER_KEYS_MAX,
};
use quorate_protocol::ids::{LeaseId, ShardId};
use quorate_protocol::time::Millis;

use super::check::{FILLER_PREFIX, require};
use super::operator::Operator;
use super::workload::Client;
use super::world::World;

pub(super) async fn delete_too_many(world: &Rc<World>, who: Principal) {
    let mut client = Client::new(world, who, ShardId::FIRST, Arc::default());
    let range = Range::prefix(&FILLER_PREFIX.into());
    let owns = |shard: &ShardId| {
        world.at(*shard, |it| {
            it.store.shard_status().is_some_and(|it| it.owned.iter().any(|it| it.covers(&range)))
        })
    };
    let Some(owner) = world.plan.all_shards().find(owns) else { return };
    let keys = || world.at(owner, |cluster| cluster.store.keys());
    let put =
        |number| Operation::Put(Put::of(format!("{FILLER_PREFIX}{number}").into(), "".into()));
    let puts: Vec<_> = (0..=USER_KEYS_MAX).map(put).collect();
    let operator = Operator::new(world);
    for puts in puts.chunks(OPERATIONS_MAX) {
        let fill = Command::Txn(Txn::of(puts.to_vec()));
        operator.insist(owner, fill).await;
    }
    let delete = Operation::Delete(Delete::of(range.clone()));
    let writes: Vec<_> =
        world.plan.keys.iter().map(|key| client.put(key.clone(), LeaseId::NONE)).collect();
    let before = keys();
    for txn in [Txn::of([delete.clone()]), Txn::of([writes, vec![delete]].concat())] {
        let outcome = loop {
            client.caller.refresh_map(ShardId::FIRST).await;
            match client.change(txn.clone(), Vec::new()).await {
                Err(Error::Unavailable { .. } | Error::Unknown { .. }) => {
                    world.sleep(Millis(250)).await;
                }
                outcome => break outcome,
            }
        };
        let is_refused = outcome == Err(Error::Failed(CommandError::from(LimitError::DeletedKeys)));
        world.judge(require(is_refused && keys() == before, "bounded requests", || {
            format!("{outcome:?}")
        }));
        world.count("refused for too many keys");
    }
}

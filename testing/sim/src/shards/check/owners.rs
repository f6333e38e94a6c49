//! Checks that each key has exactly one owner, or is being moved to one. Once the system is idle, nothing may be in
//! progress and all shard maps must be correct.

use std::collections::BTreeMap;

use quorate_protocol::command::{Answer, Range, Txn};
use quorate_protocol::ids::ShardId;
use quorate_protocol::record::Key;
use quorate_store::Store;

use super::model::{Model, Shown};
use super::verdict::{Verdict, require};
use crate::check::Violation;

const OWNERS: &str = "one owner";
const REST: &str = "comes to rest";

/// The minimum size of a space reservation. All keys together are far smaller, so a store of this size must hold a
/// reservation.
const RESERVATION_BYTES_MIN: usize = 1 << 20;

/// The states of the available shards.
pub(crate) type Stores<'a> = BTreeMap<ShardId, &'a Store>;

/// The ranges that each available shard serves.
#[derive(Default)]
pub(super) struct Served(BTreeMap<ShardId, Vec<Range>>);

impl Served {
    /// Checks that no other shard serves a key that `shard` serves from this state. A state that has forgotten that it
    /// is a shard serves all keys.
    pub(super) fn update(&mut self, shard: ShardId, store: &Store) -> Verdict {
        let open = store.tenures(&Range::all()).into_iter().filter(|(_, it)| it.is_open());
        let ranges = match store.shard_id() {
            Some(_) => open.map(|(range, _)| range).collect(),
            None => vec![Range::all()],
        };
        if self.0.get(&shard) == Some(&ranges) {
            return Ok(());
        }
        for (other, theirs) in self.0.iter().filter(|(other, _)| **other != shard) {
            let overlaps = ranges.iter().any(|range| theirs.iter().any(|it| it.overlaps(range)));
            require(!overlaps, OWNERS, || {
                format!("{shard} serves {ranges:?}, and {other} serves {theirs:?}")
            })?;
        }
        self.0.insert(shard, ranges);
        Ok(())
    }

    pub(super) fn withdraw(&mut self, shard: ShardId) {
        self.0.remove(&shard);
    }
}

fn owners_of(stores: &Stores<'_>, key: &Key) -> Vec<ShardId> {
    let owns = |store: &Store| store.shard_id().is_some() && store.owns_key(Some(key)).is_ok();
    stores.iter().filter(|(_, store)| owns(store)).map(|(shard, _)| *shard).collect()
}

/// Checks that a key has one owner, and that the owner's value matches the model unless the key is locked.
pub(super) fn check_key(stores: &Stores<'_>, key: &Key, model: &Model) -> Verdict {
    let owners = owners_of(stores, key);
    let [owner] = owners[..] else {
        let mut slices = stores.values().filter_map(|store| store.shard_status()?.outgoing);
        let is_moving = owners.is_empty() && slices.any(|(range, _)| range.contains(key));
        return require(is_moving, OWNERS, || format!("{key} belongs to {owners:?}"));
    };
    let txn = Txn::get(key.clone());
    let Answer::Txn(found) = stores[&owner].read(&txn) else { return Ok(()) };
    require(model.shows(&txn, &Shown::of(&found)), "no key lost", || {
        format!("{owner} has {:?} as {key}, not {:?}", found.item(), model.keys.get(key))
    })
}

pub(super) fn check_rest(stores: &Stores<'_>, keys: &[Key]) -> Verdict {
    let store_of = |shard: &ShardId| {
        let what = format!("{shard} is in the map, but unavailable");
        stores.get(shard).ok_or(Violation { checker: REST, what })
    };
    let first = store_of(&ShardId::FIRST)?;
    let map = first.shard_status().expect("the cluster is sharded").map;
    let users = first.copy_users(None).records;
    for shard in map.shards.keys() {
        let store = store_of(shard)?;
        let status = store.shard_status().unwrap_or_default();
        let is_idle = status.prepared.is_empty()
            && status.decisions == 0
            && status.order.is_none()
            && status.outgoing.is_none()
            && store.leases().len() == 0;
        require(is_idle, REST, || format!("{shard} stays at {status:?}"))?;
        require(status.map == map, REST, || format!("{shard} has {:?}, not {map:?}", status.map))?;
        require(store.copy_users(None).records == users, REST, || {
            format!("{shard} has other users")
        })?;
    }
    for key in keys {
        let owners = owners_of(stores, key);
        let mapped = map.shard_of(key);
        require(owners == [mapped], OWNERS, || {
            format!("{key} belongs to {owners:?}, and the map says {mapped}")
        })?;
        // The map's claim for the key must be at least as new as the key's last move. Otherwise a client might prefer
        // an outdated hint forever.
        let taken = stores[&mapped].tenures(&Range::Key(key.clone()))[0].1.from;
        require(map.owners.get(key).revision >= taken, REST, || {
            format!("the claim for {key} is older than its last move")
        })?;
    }
    Ok(())
}

pub(super) fn check_reservations(stores: &Stores<'_>) -> Verdict {
    let keeper = stores.iter().find(|(_, store)| store.live_bytes() >= RESERVATION_BYTES_MIN);
    let keeper = keeper.map(|(shard, _)| shard);
    require(keeper.is_none(), REST, || {
        format!("{keeper:?} keeps room for a slice that never comes")
    })
}

//! Checks that no shard discards the newest surviving copy of a key, or serves an older copy in its place.
//!
//! The checker does not use the revisions and tenures by which the shards compare their copies. It numbers the changes
//! of ownership in the order in which they really happen, and tracks the copies that each shard holds after each entry.

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_protocol::command::{Answer, KeyChange, Plan, Range, Slice, Txn};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::ShardId;
use quorate_protocol::record::{Key, Value};
use quorate_store::Store;

use super::verdict::{Verdict, require};

const NEWEST: &str = "newest copy";

/// A position in the true order of ownership. A copy with a higher rank is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank(u64);

/// What one shard knows about one key. It may know that the key does not exist.
#[derive(Clone, Debug, Default)]
struct KeyCopy {
    rank: Rank,
    value: Option<Value>,
    /// The target and the number of the slice that contains the copy, after the shard has given the key away.
    slice: Option<(ShardId, u64)>,
}

type Held = BTreeMap<Key, KeyCopy>;

/// The copies of one shard after each of its entries, because data loss can return the shard to any of them.
#[derive(Default)]
struct History {
    after: BTreeMap<EntryId, Rc<Held>>,
    newest: EntryId,
}

#[derive(Default)]
pub(super) struct Copies {
    /// The shards that are not permanently lost.
    shards: BTreeMap<ShardId, History>,
    /// The rank that each slice gives to its target, by source and number.
    slices: BTreeMap<(ShardId, u64), Rank>,
    last: Rank,
}

impl Copies {
    /// Records that a shard applies the entry `next` after `prev`.
    pub(super) fn follow(&mut self, shard: ShardId, prev: EntryId, next: EntryId) {
        let history = self.shards.entry(shard).or_default();
        let held = history.after.get(&prev).cloned().unwrap_or_default();
        history.after.insert(next, held);
        history.newest = next;
    }

    pub(super) fn lose_permanently(&mut self, shard: ShardId) {
        self.shards.remove(&shard);
    }

    fn held(&mut self, shard: ShardId) -> &mut Held {
        let history = self.shards.get_mut(&shard).expect("the shard has applied an entry");
        Rc::make_mut(history.after.entry(history.newest).or_default())
    }

    fn next_rank(&mut self) -> Rank {
        self.last.0 += 1;
        self.last
    }

    /// Returns all surviving copies of a key. A slice for a permanently lost shard is not among them, because
    /// `resume --replaces` tells the operator that such keys are lost.
    fn of_key<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = (ShardId, &'a KeyCopy)> {
        let copies = self.shards.iter().filter_map(|(shard, history)| {
            Some((*shard, history.after.get(&history.newest)?.get(key)?))
        });
        copies.filter(|(_, copy)| copy.slice.is_none_or(|(to, _)| self.shards.contains_key(&to)))
    }

    /// Returns the shards that the newest copy of a key depends on: its holder, and the shard that it is being sent to.
    pub(super) fn keepers(&self, key: &Key) -> Vec<ShardId> {
        let Some((holder, copy)) = self.of_key(key).max_by_key(|(_, copy)| copy.rank) else {
            return Vec::new();
        };
        [holder].into_iter().chain(copy.slice.map(|(to, _)| to)).collect()
    }

    /// Records that a cluster has become the first shard, and owns all keys.
    pub(super) fn found(&mut self, shard: ShardId, keys: &[Key]) {
        *self.held(shard) = keys.iter().map(|key| (key.clone(), KeyCopy::default())).collect();
    }

    pub(super) fn change(&mut self, shard: ShardId, change: &KeyChange) {
        if let Some(copy) = self.held(shard).get_mut(&change.key) {
            copy.value = change.item.as_ref().map(|item| item.value.clone());
        }
    }

    pub(super) fn give(&mut self, plan: &Plan) {
        let rank = self.next_rank();
        self.slices.entry((plan.from, plan.number)).or_insert(rank);
        for (_, copy) in self.held(plan.from).range_mut::<Key, _>(plan.range.bounds()) {
            copy.slice = Some((plan.to, plan.number));
        }
    }

    pub(super) fn take(&mut self, slice: &Slice, keys: &[Key]) -> Verdict {
        let rank = self.slices[&(slice.from, slice.number)];
        for key in keys.iter().filter(|key| slice.range.contains(key)) {
            let value = slice.items.iter().find(|it| it.key == *key).map(|it| it.value.clone());
            let old = self.held(slice.to).insert(key.clone(), KeyCopy { rank, value, slice: None });
            require(old.as_ref().is_none_or(|old| old.rank <= rank), NEWEST, || {
                format!("{} replaces {old:?} of {key} with a slice of {rank:?}", slice.to)
            })?;
        }
        Ok(())
    }

    pub(super) fn drop_slice(&mut self, shard: ShardId, number: u64) {
        self.held(shard).retain(|_, copy| copy.slice.is_none_or(|(_, of)| of != number));
    }

    /// Records that a shard is suspended. It no longer delivers its slice, but must keep the keys.
    pub(super) fn suspend(&mut self, shard: ShardId) {
        self.held(shard).values_mut().for_each(|copy| copy.slice = None);
    }

    /// Checks a shard that has just been resumed as the owner of `owned`.
    pub(super) fn resume(
        &mut self,
        (shard, store): (ShardId, &Store),
        owned: &[Range],
        keys: &[Key],
    ) -> Verdict {
        let rank = self.next_rank();
        for key in keys {
            let own = self.held(shard).remove(key);
            let own_rank = own.as_ref().map(|copy| copy.rank);
            let other = self.of_key(key).map(|(holder, copy)| (copy.rank, holder)).max();
            let is_newest = own_rank >= other.map(|(rank, _)| rank);
            if !owned.iter().any(|range| range.contains(key)) {
                require(own.is_none() || !is_newest, NEWEST, || {
                    format!("{shard} drops {own:?} of {key}, and the best other copy is {other:?}")
                })?;
                continue;
            }
            require(is_newest, NEWEST, || {
                format!("{shard} resumes with {own:?} of {key}, although {other:?} is newer")
            })?;
            let value = own.and_then(|copy| copy.value);
            let found = store.read_stale(&Txn::get(key.clone()));
            let is_intact = matches!(&found, Answer::Txn(result)
                if result.item().map(|item| &item.value) == value.as_ref());
            require(is_intact, NEWEST, || {
                format!("{shard} held {value:?} as {key}, but resumes with {found:?}")
            })?;
            self.held(shard).insert(key.clone(), KeyCopy { rank, value, slice: None });
        }
        Ok(())
    }
}

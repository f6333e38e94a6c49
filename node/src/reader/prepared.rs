//! Tracks the age of a shard's prepared transactions. The store cannot, because it has no clock.
//!
//! A prepared transaction may already have committed at its deciding shard. The keys that it writes are then stale here,
//! however closely this node follows its own coordinator. But the transaction cannot have committed before the last
//! moment at which this node was up to date without having seen it. That moment bounds the staleness.

use std::collections::BTreeMap;

use quorate_protocol::command::Txn;
use quorate_protocol::ids::AttemptId;
use quorate_protocol::rpc::kv::AGE_UNKNOWN;
use quorate_protocol::rpc::shard_recovery::{LOCK_HOLDERS_MAX, OverdueLocks};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{LOCK_HOLDERS_OF_RANGE_MAX, Store};

/// The age at which a prepared transaction is overdue. Its outcome is normally known within about a second, or two if
/// the deciding shard fails over.
const OVERDUE_AFTER: Millis = Millis(4_000);

/// A moment, and how stale the state was at that moment.
type Freshness = Option<(Moment, Millis)>;

#[derive(Debug, Default)]
pub(crate) struct PreparedTimes {
    /// The [`Store::shard_hash`] at the last update.
    hash: u128,
    /// The freshness at the last update at which it was known.
    freshness: Freshness,
    /// For each prepared transaction, when the state applied it, and the freshness of the state before that.
    times: BTreeMap<AttemptId, (Moment, Freshness)>,
}

impl PreparedTimes {
    /// Notes the transactions that were prepared or finished since the last update. `age` is the staleness of `store`.
    pub(super) fn update(&mut self, now: Moment, store: &Store, age: Option<Millis>) {
        if std::mem::replace(&mut self.hash, store.shard_hash()) != self.hash {
            let new = (now, self.freshness);
            let times =
                store.prepared().map(|(it, _)| (it.id, *self.times.get(&it.id).unwrap_or(&new)));
            self.times = times.collect();
        }
        self.freshness = age.map(|age| (now, age)).or(self.freshness);
    }

    /// Returns how long a transaction has been prepared.
    pub(crate) fn age(&self, now: Moment, attempt: AttemptId) -> Millis {
        self.times.get(&attempt).map_or(Millis(0), |(at, _)| now.since(*at))
    }

    /// Returns how stale the keys of a stale read may be because of prepared transactions.
    pub(super) fn staleness(&self, now: Moment, store: &Store, read: &Txn) -> Millis {
        let of = |attempt: &AttemptId| {
            let before = self.times.get(attempt).map_or(self.freshness, |(_, before)| *before);
            before.map_or(AGE_UNKNOWN, |(at, age)| Millis(now.since(at).0.saturating_add(age.0)))
        };
        let holders: Vec<_> = store.lock_holders(read).take(LOCK_HOLDERS_OF_RANGE_MAX).collect();
        // If the list of holders may be incomplete, consider all prepared transactions.
        let all = self.times.keys().filter(|_| holders.len() == LOCK_HOLDERS_OF_RANGE_MAX);
        match holders.is_empty() {
            true => Millis(0),
            false => holders.iter().chain(all).map(of).max().unwrap_or_default(),
        }
    }

    /// Returns the overdue transactions by deciding shard, and by user if `names_users` is set.
    pub(super) fn overdue(
        &self,
        now: Moment,
        store: &Store,
        names_users: bool,
    ) -> Vec<OverdueLocks> {
        let mut groups = BTreeMap::<_, (u32, Millis)>::new();
        for (attempt, owner) in store.prepared() {
            let age = self.age(now, attempt.id);
            if age >= OVERDUE_AFTER {
                let group = groups
                    .entry((attempt.deciding_shard, owner.filter(|_| names_users)))
                    .or_default();
                *group = (group.0 + 1, group.1.max(age));
            }
        }
        let groups = groups.into_iter().take(LOCK_HOLDERS_MAX);
        groups
            .map(|((deciding_shard, user), (transactions, age))| OverdueLocks {
                deciding_shard,
                user: user.cloned(),
                transactions,
                age,
            })
            .collect()
    }
}

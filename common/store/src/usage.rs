//! Tracks the usage of each quota. Usage is derived from the records, so it is not part of snapshots or fingerprints.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Range;
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::record::Key;

#[derive(Debug, Default)]
pub(crate) struct Usage {
    /// The quotas by their prefixes, which do not overlap.
    quotas: BTreeMap<Key, QuotaUsage>,
    /// The prefix of each quota, ordered by its usage in percent. A write changes this index only if it changes the
    /// percentage.
    by_percent: BTreeSet<(Reverse<u64>, Key)>,
}

impl Usage {
    pub(crate) fn is_empty(&self) -> bool {
        self.quotas.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.quotas.len()
    }

    /// Returns the quotas that overlap a range, with their prefixes, in key order.
    pub(crate) fn overlapping(&self, range: &Range) -> impl Iterator<Item = (&Key, &QuotaUsage)> {
        let first = self.of(range.first()).map_or(range.first(), |(prefix, _)| prefix);
        let later = self.quotas.range::<Key, _>(first..);
        later.take_while(move |(prefix, _)| Range::prefix(prefix).overlaps(range))
    }

    /// Returns all quotas, the fullest first.
    pub(crate) fn fullest(&self) -> impl Iterator<Item = &QuotaUsage> {
        self.by_percent.iter().map(|(_, prefix)| &self.quotas[prefix])
    }

    /// Returns the quota that covers a key, with its prefix. Quotas never cover system keys.
    pub(crate) fn of(&self, key: &Key) -> Option<(&Key, &QuotaUsage)> {
        let nearest = self.quotas.range::<Key, _>(..=key).next_back();
        nearest.filter(|(prefix, _)| covers(prefix, key))
    }

    pub(crate) fn set(&mut self, prefix: Key, quota: Option<QuotaUsage>) {
        if let Some(old) = self.quotas.remove(&prefix) {
            self.by_percent.remove(&(Reverse(old.percent()), prefix.clone()));
        }
        if let Some(quota) = quota {
            self.by_percent.insert((Reverse(quota.percent()), prefix.clone()));
            self.quotas.insert(prefix, quota);
        }
    }

    /// Counts a change of a key's size. A missing key has size zero.
    pub(crate) fn count(&mut self, key: &Key, before: u64, after: u64) {
        let nearest = self.quotas.range_mut::<Key, _>(..=key).next_back();
        let Some((prefix, quota)) = nearest.filter(|(prefix, _)| covers(prefix, key)) else {
            return;
        };
        let old_percent = quota.percent();
        quota.bytes = quota.bytes + after - before;
        quota.keys = quota.keys + u64::from(after > 0) - u64::from(before > 0);
        if quota.percent() != old_percent {
            self.by_percent.remove(&(Reverse(old_percent), prefix.clone()));
            self.by_percent.insert((Reverse(quota.percent()), prefix.clone()));
        }
    }
}

fn covers(prefix: &Key, key: &Key) -> bool {
    key.as_bytes().starts_with(prefix.as_bytes()) && !key.is_system()
}

//! Tracks the usage of each quota. Usage is derived from the records, so it is not part of snapshots or fingerprints.

use std::collections::BTreeMap;

use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::record::Key;

/// The quotas by their prefixes, which do not overlap.
#[derive(Debug, Default)]
pub(crate) struct Usage(BTreeMap<Key, QuotaUsage>);

impl Usage {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Key, &QuotaUsage)> {
        self.0.iter()
    }

    /// Returns the quota that covers a key, with its prefix. Quotas never cover system keys.
    pub(crate) fn of(&self, key: &Key) -> Option<(&Key, &QuotaUsage)> {
        let nearest = self.0.range::<Key, _>(..=key).next_back();
        nearest.filter(|(prefix, _)| covers(prefix, key))
    }

    pub(crate) fn set(&mut self, prefix: Key, quota: Option<QuotaUsage>) {
        match quota {
            Some(quota) => self.0.insert(prefix, quota),
            None => self.0.remove(&prefix),
        };
    }

    /// Counts a change of a key's size. A missing key has size zero.
    pub(crate) fn count(&mut self, key: &Key, before: u64, after: u64) {
        let nearest = self.0.range_mut::<Key, _>(..=key).next_back();
        if let Some((_, quota)) = nearest.filter(|(prefix, _)| covers(prefix, key)) {
            quota.bytes = quota.bytes + after - before;
            quota.keys = quota.keys + u64::from(after > 0) - u64::from(before > 0);
        }
    }
}

fn covers(prefix: &Key, key: &Key) -> bool {
    key.as_bytes().starts_with(prefix.as_bytes()) && !key.is_system()
}

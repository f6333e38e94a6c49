//! Enforces quotas. A transaction that increases the total size of the keys under a prefix fails if that size ends up
//! above the prefix's quota.
//!
//! Only the net growth of a whole transaction counts, so deletes and writes that reduce the size always pass. A
//! prepared transaction reserves space for its writes, and is not checked again when it is finished.

use std::collections::BTreeMap;

use quorate_protocol::command::{LimitError, Range};
use quorate_protocol::metrics::{FULLEST_MAX, QuotaUsage};
use quorate_protocol::record::Key;

use crate::record::ChangeSeq;
use crate::records::{RECORD_BYTES, size_of_key};
use crate::{Store, cost};

impl Store {
    /// All quotas, by prefix.
    #[must_use]
    pub fn quotas(&self) -> Vec<QuotaUsage> {
        self.quotas_in(&Range::all()).cloned().collect()
    }

    /// The quotas that overlap a range, by prefix.
    pub fn quotas_in(&self, keys: &Range) -> impl Iterator<Item = &QuotaUsage> {
        self.records.usage().overlapping(keys).map(|(_, quota)| quota)
    }

    /// The [`FULLEST_MAX`] fullest quotas, by prefix.
    #[must_use]
    pub fn fullest_quotas(&self) -> Vec<QuotaUsage> {
        let mut fullest: Vec<_> =
            self.records.usage().fullest().take(FULLEST_MAX).cloned().collect();
        fullest.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        fullest
    }

    #[must_use]
    pub fn quota_count(&self) -> usize {
        self.records.usage().len()
    }

    /// Checks change `first` and all later changes against the quotas. The changes have already been made to the state.
    pub(crate) fn check_quotas(&self, first: ChangeSeq) -> Result<(), LimitError> {
        let usage = self.records.usage();
        if usage.is_empty() {
            return Ok(());
        }
        let mut growths = BTreeMap::<&Key, (i64, &QuotaUsage)>::new();
        let changes = (first.0..).map_while(|seq| self.changes.get(ChangeSeq(seq)));
        for change in changes.filter(|change| !change.is_event) {
            let Some((prefix, quota)) = usage.of(&change.key().into()) else { continue };
            let [before, after] = [&change.before, &change.after]
                .map(|record| size_of_key(record.as_ref()).cast_signed());
            growths.entry(prefix).or_insert((0, quota)).0 += after - before;
        }
        let mut grown = growths.into_iter().filter(|(_, (growth, _))| *growth > 0);
        grown.try_for_each(|(prefix, (_, quota))| self.check_capacity(prefix, quota, 0))
    }

    /// Checks the quotas for a range of about `bytes` bytes that will move here from another shard. If the range also
    /// has keys outside a quota's prefix, the size within the prefix is unknown. The check then only requires that the
    /// quota is not already exceeded.
    pub(crate) fn check_quotas_of_move(&self, range: &Range, bytes: u64) -> Result<(), LimitError> {
        for (prefix, quota) in self.records.usage().overlapping(range) {
            let more = if Range::prefix(prefix).covers(range) { bytes } else { 0 };
            self.check_capacity(prefix, quota, more)?;
        }
        Ok(())
    }

    fn check_capacity(
        &self,
        prefix: &Key,
        quota: &QuotaUsage,
        more: u64,
    ) -> Result<(), LimitError> {
        let keys = Range::prefix(prefix);
        let prepared = self.prepared_values(&keys).inspect(|_| self.spend(cost::scan::NEXT_KEY));
        let prepared = prepared.filter(|(key, _)| keys.contains(key));
        let reserved: u64 = prepared.map(|(key, bytes)| self.growth_by(key, bytes)).sum();
        if quota.bytes + reserved + more > quota.bytes_max {
            return Err(LimitError::Quota { prefix: prefix.clone(), bytes_max: quota.bytes_max });
        }
        Ok(())
    }

    fn growth_by(&self, key: &Key, value_bytes: usize) -> u64 {
        let after = (key.len() + value_bytes + RECORD_BYTES) as u64;
        after.saturating_sub(size_of_key(self.records.get(key)))
    }
}

//! All records, in key order, with their fingerprint.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::sync::Arc;

use quorate_protocol::access::SystemKey;
use quorate_protocol::command::Range;
use quorate_protocol::exact;
use quorate_protocol::ids::Fingerprint;
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::record::Key;

use crate::record::Record;
use crate::usage::Usage;

/// The approximate memory use of a record, excluding its key and value. Quotas count this size, so changing it requires
/// a new state machine version.
pub(crate) const RECORD_BYTES: usize = 200;

/// The live records. `fingerprint` is the sum of their hashes, and `bytes` is their approximate memory use.
#[derive(Debug, Default)]
pub(crate) struct Records {
    live: BTreeMap<Key, Arc<Record>>,
    fingerprint: u128,
    bytes: usize,
    /// The number of records with system keys.
    system_keys: usize,
    /// Whether the key that turns access control on exists. Cached because every request checks it.
    has_switch: bool,
    usage: Usage,
}

impl Records {
    pub(crate) fn get(&self, key: &Key) -> Option<&Arc<Record>> {
        self.live.get(key)
    }

    /// Replaces or deletes the record of a key. Returns the old one.
    pub(crate) fn set(&mut self, key: &Key, after: Option<Arc<Record>>) -> Option<Arc<Record>> {
        let Ok(before) = self.update::<Infallible>(key, |_| Ok(after));
        before
    }

    /// Passes a key's record to `change`, and replaces the record with the result, or deletes it if the result is
    /// `None`. Returns the old record.
    pub(crate) fn update<E>(
        &mut self,
        key: &Key,
        change: impl FnOnce(Option<&Arc<Record>>) -> Result<Option<Arc<Record>>, E>,
    ) -> Result<Option<Arc<Record>>, E> {
        let entry = self.live.entry(key.clone());
        let after = match &entry {
            Entry::Occupied(place) => change(Some(place.get()))?,
            Entry::Vacant(_) => change(None)?,
        };
        let after_bytes = size_of_key(key, after.as_ref());
        if let Some(after) = &after {
            self.fingerprint = self.fingerprint.wrapping_add(after.hash());
            self.bytes += bytes_of(key, after);
            self.system_keys += usize::from(key.is_system());
        }
        let before = match (entry, after) {
            (Entry::Occupied(mut place), Some(after)) => Some(place.insert(after)),
            (Entry::Occupied(place), None) => Some(place.remove()),
            (Entry::Vacant(place), Some(after)) => {
                place.insert(after);
                None
            }
            (Entry::Vacant(_), None) => None,
        };
        if let Some(before) = &before {
            self.fingerprint = self.fingerprint.wrapping_sub(before.hash());
            self.bytes -= bytes_of(key, before);
            self.system_keys -= usize::from(key.is_system());
        }
        if key.is_system() {
            self.note_system_key(key);
        } else if !self.usage.is_empty() {
            self.usage.count(key, size_of_key(key, before.as_ref()), after_bytes);
        }
        Ok(before)
    }

    /// Updates the cached data that depends on a system key.
    fn note_system_key(&mut self, key: &Key) {
        match SystemKey::of(key) {
            Some(SystemKey::Switch) => self.has_switch = self.get(key).is_some(),
            Some(SystemKey::Quota(prefix)) => self.measure_quota(key, prefix),
            _ => {}
        }
    }

    /// Counts the keys with the prefix of a quota.
    fn measure_quota(&mut self, key: &Key, prefix: String) {
        let start = Key::from(prefix.as_str());
        let bytes_max = self.get(key).and_then(|record| exact::decode(record.value.as_bytes()));
        let quota = bytes_max.map(|bytes_max| {
            let mut quota = QuotaUsage { prefix, bytes_max, bytes: 0, keys: 0 };
            for (key, record) in self.range(&Range::prefix(&start).before_system()) {
                quota.bytes += bytes_of(key, record) as u64;
                quota.keys += 1;
            }
            quota
        });
        self.usage.set(start, quota);
    }

    pub(crate) fn has_switch(&self) -> bool {
        self.has_switch
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    /// The records of a range, in key order.
    pub(crate) fn range(
        &self,
        range: &Range,
    ) -> impl DoubleEndedIterator<Item = (&Key, &Arc<Record>)> {
        self.live.range::<Key, _>(range.bounds())
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(self.fingerprint)
    }

    pub(crate) fn len(&self) -> usize {
        self.live.len()
    }

    pub(crate) fn system_keys(&self) -> usize {
        self.system_keys
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// Returns the approximate memory use of a key and its record.
pub(crate) fn bytes_of(key: &Key, record: &Record) -> usize {
    key.len() + record.bytes() + RECORD_BYTES
}

/// Returns the approximate memory use of a key and its record, or zero if the key does not exist.
pub(crate) fn size_of_key(key: &Key, record: Option<&Arc<Record>>) -> u64 {
    record.map_or(0, |record| bytes_of(key, record) as u64)
}

/// Builds the whole tree from sorted records: faster than single inserts, and its nodes are full.
impl FromIterator<(Key, Arc<Record>)> for Records {
    fn from_iter<I: IntoIterator<Item = (Key, Arc<Record>)>>(records: I) -> Self {
        let mut fingerprint = 0u128;
        let mut all_bytes = 0;
        let records = records.into_iter().inspect(|(key, record)| {
            fingerprint = fingerprint.wrapping_add(record.hash());
            all_bytes += bytes_of(key, record);
        });
        let live: BTreeMap<Key, _> = records.collect();
        let system_keys = live.keys().rev().take_while(|key| key.is_system()).count();
        let mut records =
            Self { live, fingerprint, bytes: all_bytes, system_keys, ..Self::default() };
        let quotas: Vec<_> =
            records.range(&SystemKey::quotas()).map(|(key, _)| key.clone()).collect();
        for key in quotas.iter().chain([&SystemKey::Switch.key()]) {
            records.note_system_key(key);
        }
        records
    }
}

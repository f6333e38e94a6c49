//! All records, in key order, with their fingerprint.

use quorate_protocol::access::SystemKey;
use quorate_protocol::command::Range;
use quorate_protocol::exact;
use quorate_protocol::ids::Fingerprint;
use quorate_protocol::metrics::QuotaUsage;
use quorate_protocol::record::Key;

use crate::record::Record;
use crate::tree::Tree;
use crate::usage::Usage;

/// The size that is counted for a record besides its key and value. Quotas and the limit of the state count this size, so
/// changing it requires a new state machine version. It does not follow the memory layout, which usually needs less.
pub(crate) const RECORD_BYTES: usize = 200;

/// The approximate memory use of a lease, in the store and in the coordinator together.
pub(crate) const LEASE_BYTES: usize = 300;

/// The live records. `fingerprint` is the sum of their hashes, and `bytes` is their approximate memory use.
#[derive(Debug, Default)]
pub(crate) struct Records {
    live: Tree,
    fingerprint: u128,
    bytes: usize,
    /// The number of records with system keys.
    system_keys: usize,
    /// Whether the key that turns access control on exists. Cached because every request checks it.
    has_switch: bool,
    usage: Usage,
}

impl Records {
    pub(crate) fn get(&self, key: &Key) -> Option<&Record> {
        self.live.get(key)
    }

    /// Replaces or deletes the record of a key. Returns the old one.
    pub(crate) fn set(&mut self, key: &Key, after: Option<Record>) -> Option<Record> {
        let Ok(before) = self.update::<!>(key, |_| Ok(after));
        before
    }

    /// Passes a key's record to `change`, and replaces the record with the result, or deletes it if the result is
    /// `None`. Returns the old record.
    pub(crate) fn update<E>(
        &mut self,
        key: &Key,
        change: impl FnOnce(Option<&Record>) -> Result<Option<Record>, E>,
    ) -> Result<Option<Record>, E> {
        let has_quotas = !self.usage.is_empty();
        let mut after_bytes = 0;
        let before = self.live.update(key, |before| {
            let after = change(before)?;
            if let Some(after) = &after {
                after_bytes = size_of_key(has_quotas.then_some(after));
                self.fingerprint = self.fingerprint.wrapping_add(after.hash());
                self.bytes += bytes_of(after);
                self.system_keys += usize::from(key.is_system());
            }
            Ok(after)
        })?;
        if let Some(before) = &before {
            self.fingerprint = self.fingerprint.wrapping_sub(before.hash());
            self.bytes -= bytes_of(before);
            self.system_keys -= usize::from(key.is_system());
        }
        if key.is_system() {
            self.note_system_key(key);
        } else if has_quotas {
            self.usage.count(key, size_of_key(before.as_ref()), after_bytes);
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
        let bytes_max = self.get(key).and_then(|record| exact::decode(record.value()));
        let quota = bytes_max.map(|bytes_max| {
            let mut quota = QuotaUsage { prefix, bytes_max, bytes: 0, keys: 0 };
            for record in self.range(&Range::prefix(&start).before_system()) {
                quota.bytes += size_of_key(Some(record));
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
    pub(crate) fn range(&self, range: &Range) -> impl DoubleEndedIterator<Item = &Record> {
        self.live.range(range)
    }

    pub(crate) fn keys(&self, range: &Range) -> impl DoubleEndedIterator<Item = Key> {
        self.range(range).map(Record::to_key)
    }

    pub(crate) fn fingerprint(&self) -> Fingerprint {
        Fingerprint(self.fingerprint)
    }

    pub(crate) fn flip_fingerprint(&mut self) {
        self.fingerprint ^= 1 << 127;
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

/// Returns the size that is counted for a record.
pub(crate) fn bytes_of(record: &Record) -> usize {
    record.key().len() + record.bytes() + RECORD_BYTES
}

/// Returns the size that a quota counts for a key's record and its TTL, or zero if the key does not exist.
pub(crate) fn size_of_key(record: Option<&Record>) -> u64 {
    let ttl_bytes =
        |it: &Record| it.metadata().expiry.ttl.map_or(0, |_| LEASE_BYTES + it.key().len());
    record.map_or(0, |record| (bytes_of(record) + ttl_bytes(record)) as u64)
}

/// Collects records in strictly ascending key order, which is faster than single inserts.
#[derive(Debug, Default)]
pub(crate) struct SortedRecords {
    all: Vec<Record>,
    fingerprint: u128,
    bytes: usize,
}

impl SortedRecords {
    pub(crate) fn last_key(&self) -> Option<&[u8]> {
        self.all.last().map(Record::key)
    }

    pub(crate) fn push(&mut self, record: Record) {
        self.fingerprint = self.fingerprint.wrapping_add(record.hash());
        self.bytes += bytes_of(&record);
        self.all.push(record);
    }

    pub(crate) fn finish(self) -> Records {
        let Self { all, fingerprint, bytes } = self;
        let system_keys = all.iter().rev().take_while(|it| it.to_key().is_system()).count();
        let live = Tree::from_sorted(all);
        let mut records = Records { live, fingerprint, bytes, system_keys, ..Records::default() };
        let quotas: Vec<_> = records.keys(&SystemKey::quotas()).collect();
        for key in quotas.iter().chain([&SystemKey::Switch.key()]) {
            records.note_system_key(key);
        }
        records
    }
}

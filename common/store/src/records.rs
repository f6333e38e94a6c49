//! All records, in key order, with their fingerprint.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::sync::Arc;

use quorate_protocol::command::Range;
use quorate_protocol::ids::Fingerprint;
use quorate_protocol::record::Key;

use crate::record::Record;

/// About how much memory a record takes, without its key and value.
const RECORD_BYTES: usize = 200;

/// The live records. `fingerprint` is the sum of their hashes, `bytes` about how much memory they take.
#[derive(Debug, Default)]
pub(crate) struct Records {
    live: BTreeMap<Key, Arc<Record>>,
    fingerprint: u128,
    bytes: usize,
    /// How many of them have system keys.
    system_keys: usize,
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

    /// Gives `change` the record of a key, and replaces it by the result, or deletes it. Returns the old one.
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
        Ok(before)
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

/// About how much memory a key takes.
pub(crate) fn bytes_of(key: &Key, record: &Record) -> usize {
    key.len() + record.bytes() + RECORD_BYTES
}

/// Builds the whole tree from sorted records: faster than single inserts, and its nodes are full.
impl FromIterator<(Key, Arc<Record>)> for Records {
    fn from_iter<I: IntoIterator<Item = (Key, Arc<Record>)>>(records: I) -> Self {
        let (mut fingerprint, mut all_bytes) = (0u128, 0);
        let records = records.into_iter().inspect(|(key, record)| {
            fingerprint = fingerprint.wrapping_add(record.hash());
            all_bytes += bytes_of(key, record);
        });
        let live: BTreeMap<Key, _> = records.collect();
        let system_keys = live.keys().rev().take_while(|key| key.is_system()).count();
        Self { live, fingerprint, bytes: all_bytes, system_keys }
    }
}

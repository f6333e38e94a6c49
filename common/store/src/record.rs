//! The record of a key: its value and metadata.

use quorate_protocol::command::Item;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

/// The sequence number of a change, counted from the very first one.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ChangeSeq(pub(crate) u64);

impl ChangeSeq {
    /// No change.
    pub(crate) const NONE: Self = Self(u64::MAX);
}

/// For values of at least this length, the hash covers checksums of the value instead of its bytes, because processors
/// compute a CRC several times faster than the hash.
const LONG_BYTES: usize = 4 << 10;

/// The checksum of each quarter of a long value.
fn checksums(value: &[u8]) -> [u8; 16] {
    let mut checksums = [0; 16];
    let quarters = value.chunks(value.len().div_ceil(4));
    for (to, quarter) in checksums.chunks_exact_mut(4).zip(quarters) {
        to.copy_from_slice(&crc32c::crc32c(quarter).to_le_bytes());
    }
    checksums
}

/// The value and metadata of a key. A record is immutable: a change replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(crate) value: Value,
    pub(crate) headers: Headers,
    pub(crate) created: Revision,
    pub(crate) modified: Revision,
    /// The number of changes to the key since it was created.
    pub(crate) changes: u64,
    pub(crate) lease: LeaseId,
    /// The time of the key's last change.
    pub(crate) time: Timestamp,
    /// The change that wrote this record.
    pub(crate) seq: ChangeSeq,
    /// A hash of the key and all fields above except `seq`. It is stored as two words because a `u128` would need
    /// padding.
    hash: [u64; 2],
}

impl Record {
    /// The record that replaces `before`.
    pub(crate) fn new(
        key: &Key,
        (value, headers): (Value, Headers),
        lease: LeaseId,
        before: Option<&Self>,
        (modified, seq, time): (Revision, ChangeSeq, Timestamp),
    ) -> Self {
        let created = before.map_or(modified, |before| before.created);
        let changes = before.map_or(0, |before| before.changes) + 1;
        let mut record =
            Self { value, headers, created, modified, changes, lease, time, seq, hash: [0; 2] };
        record.hash = record.compute_hash(key);
        record
    }

    /// Creates the record of a key that moves here from another shard. The key keeps its revisions.
    pub(crate) fn of_item(item: Item, seq: ChangeSeq) -> Self {
        let Item { key, value, headers, created, modified, changes, lease, time } = item;
        let mut record =
            Self { value, headers, created, modified, changes, lease, time, seq, hash: [0; 2] };
        record.hash = record.compute_hash(&key);
        record
    }

    /// Returns the size of the record's value and headers.
    pub(crate) fn bytes(&self) -> usize {
        self.value.len() + self.headers.len()
    }

    /// Returns a copy with one bit of the value flipped and the hash unchanged.
    pub(crate) fn with_flipped_bit(&self) -> Self {
        let mut value = self.value.as_bytes().to_vec();
        match value.first_mut() {
            Some(first) => *first ^= 1,
            None => value.push(0),
        }
        Self { value: value.into(), ..self.clone() }
    }

    fn compute_hash(&self, key: &Key) -> [u64; 2] {
        let mut numbers = [0; 40];
        let all = [self.created.0, self.modified.0, self.changes, self.lease.0, self.time.0];
        for (to, number) in numbers.chunks_exact_mut(8).zip(all) {
            to.copy_from_slice(&number.to_le_bytes());
        }
        let mut seed = xxh3_64_with_seed(&numbers, xxh3_64(key.as_bytes()));
        if !self.headers.is_empty() {
            seed = xxh3_64_with_seed(self.headers.as_bytes(), seed);
        }
        let value = self.value.as_bytes();
        let hash = match value.len() < LONG_BYTES {
            true => xxh3_128_with_seed(value, seed),
            false => xxh3_128_with_seed(&checksums(value), seed),
        };
        [hash as u64, (hash >> 64) as u64]
    }

    /// Returns this record's contribution to the fingerprint of the state.
    pub(crate) fn hash(&self) -> u128 {
        u128::from(self.hash[0]) | u128::from(self.hash[1]) << 64
    }

    pub(crate) fn matches_hash(&self, key: &Key) -> bool {
        self.compute_hash(key) == self.hash
    }

    pub(crate) fn item(&self, key: &Key, keys_only: bool) -> Item {
        Item {
            key: key.clone(),
            value: if keys_only { Value::default() } else { self.value.clone() },
            headers: if keys_only { Headers::default() } else { self.headers.clone() },
            created: self.created,
            modified: self.modified,
            changes: self.changes,
            lease: self.lease,
            time: self.time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The encoding and the hash must stay the same, because other releases read records from checkpoints and snapshot
    /// transfers, and compare the hashes through fingerprints.
    #[test]
    fn the_encoding_and_the_hash_never_change() {
        let record = Record::new(
            &"k".into(),
            ("v".into(), Headers::default()),
            LeaseId(5),
            None,
            (Revision(7), ChangeSeq(9), Timestamp(3)),
        );
        let hash: [u64; 2] = [0xde4b_49e0_a60d_4278, 0x1765_faaa_7aef_2cd0];
        let bytes =
            [&[1, b'v', 0, 7, 7, 1, 5, 3, 9][..], &postcard::to_stdvec(&hash).unwrap()].concat();
        assert_eq!(postcard::to_stdvec(&record).unwrap(), bytes);
        assert_eq!(postcard::from_bytes(&bytes), Ok(record));
    }
}

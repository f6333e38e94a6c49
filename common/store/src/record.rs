//! The record of a key: the key, its value and its metadata.
//!
//! Records take most of a node's memory, so each is packed into one allocation, with numbers of variable length. The
//! layout is private to this module. It affects neither snapshots nor the size that decides whether the store is full.

use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::command::{Expiry, Item};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::time::{Millis, Timestamp};
use serde::{Deserialize, Serialize, Serializer};
use triomphe::ThinArc;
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
    for (to, quarter) in checksums.as_chunks_mut().0.iter_mut().zip(quarters) {
        *to = crc32c::crc32c(quarter).to_le_bytes();
    }
    checksums
}

/// The maximum size of a value and its headers that a record holds itself. Longer ones are shared, so that a
/// put that keeps the value copies little.
const PACKED_BYTES_MAX: usize = 1 << 10;

/// A key with its value and metadata. A record is immutable: a change replaces it. Cheap to clone.
///
/// The bytes hold the key, the value, the headers and the metadata, in that order.
#[derive(Clone, PartialEq, Eq)]
pub struct Record(ThinArc<Unpacked, u8>);

const _: () = assert!(size_of::<Option<Record>>() == size_of::<usize>());
const _: () = assert!(size_of::<Unpacked>() == 16);

/// The hash of a record, which covers everything except `seq`, and any content that is not packed.
#[derive(PartialEq, Eq)]
enum Unpacked {
    /// The two halves of the hash. Leaving out zero makes room for the enum's tag.
    Hash(NonZeroU64, u64),
    /// The packed value and headers are empty.
    Shared(Arc<HashedContent>),
}

#[derive(PartialEq, Eq)]
struct HashedContent {
    hash: [u64; 2],
    content: (Value, Headers),
}

impl Unpacked {
    /// Returns `None` if the content cannot be packed.
    fn beside((value, headers): (&[u8], &[u8]), [low, high]: [u64; 2]) -> Option<Self> {
        let low = NonZeroU64::new(low).filter(|_| value.len() + headers.len() <= PACKED_BYTES_MAX);
        Some(Self::Hash(low?, high))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    pub(crate) created: Revision,
    pub(crate) modified: Revision,
    /// The number of changes to the key since it was created.
    pub(crate) changes: u64,
    pub(crate) expiry: Expiry,
    /// The time of the key's last change.
    pub(crate) time: Timestamp,
    /// The change that wrote this record.
    pub(crate) seq: ChangeSeq,
}

/// A record as a snapshot has it. The snapshot stores the key beside it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EncodedRecord<'a> {
    #[serde(borrow)]
    value: Slice<'a>,
    headers: Option<Slice<'a>>,
    metadata: Metadata,
    hash: [u64; 2],
}

/// Bytes that are serialized in one piece. A plain slice would be serialized byte by byte.
#[derive(Clone, Copy, Debug, Deserialize)]
struct Slice<'a>(&'a [u8]);

impl Serialize for Slice<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(self.0)
    }
}

/// Lends the value of a record to a [`Value`].
struct ValueOf(Record);

impl AsRef<[u8]> for ValueOf {
    fn as_ref(&self) -> &[u8] {
        self.0.value()
    }
}

impl Record {
    /// The record that replaces `before`.
    pub(crate) fn new(
        key: &Key,
        content: (Value, Headers),
        expiry: Expiry,
        before: Option<&Self>,
        (modified, seq, time): (Revision, ChangeSeq, Timestamp),
    ) -> Self {
        let before = before.map(Self::metadata);
        let created = before.map_or(modified, |before| before.created);
        let changes = before.map_or(0, |before| before.changes).wrapping_add(1);
        Self::of(key, content, Metadata { created, modified, changes, expiry, time, seq })
    }

    /// Creates the record of a key that moves here from another shard. The key keeps its revisions.
    pub(crate) fn of_item(item: Item, seq: ChangeSeq) -> Self {
        let Item { key, value, headers, created, modified, changes, lease, ttl, time } = item;
        let expiry = Expiry { lease, ttl };
        Self::of(&key, (value, headers), Metadata { created, modified, changes, expiry, time, seq })
    }

    fn of(key: &Key, (value, headers): (Value, Headers), metadata: Metadata) -> Self {
        let content = (value.as_bytes(), headers.as_bytes());
        let hash = hash_of(key.as_bytes(), content, &metadata);
        match Unpacked::beside(content, hash) {
            Some(unpacked) => Self::pack(key, content, metadata, unpacked),
            None => Self::sharing(key, HashedContent { hash, content: (value, headers) }, metadata),
        }
    }

    /// Creates a record from a snapshot, without checking its hash. If `before` has the same long value, the two records
    /// share it again, or the loaded state could use far more memory than the saved state did.
    pub(crate) fn load(key: &Key, saved: &EncodedRecord<'_>, before: Option<&Self>) -> Self {
        let &EncodedRecord { value, headers, metadata, hash } = saved;
        let content = (value.0, headers.map_or(&[][..], |headers| headers.0));
        if let Some(unpacked) = Unpacked::beside(content, hash) {
            return Self::pack(key, content, metadata, unpacked);
        }
        let kept = before.filter(|before| before.content() == content);
        let copy = || (content.0.into(), content.1.to_vec().into());
        let content = kept.map_or_else(copy, Self::to_content);
        Self::sharing(key, HashedContent { hash, content }, metadata)
    }

    fn sharing(key: &Key, shared: HashedContent, metadata: Metadata) -> Self {
        Self::pack(key, (&[], &[]), metadata, Unpacked::Shared(Arc::new(shared)))
    }

    fn pack(key: &Key, content: (&[u8], &[u8]), metadata: Metadata, unpacked: Unpacked) -> Self {
        let (value, headers) = content;
        let Metadata { created, modified, changes, expiry, time, seq } = metadata;
        let mut packer = Packer::with_capacity(key.len() + value.len() + headers.len());
        for bytes in [key.as_bytes(), value, headers] {
            packer.bytes(bytes);
        }
        let age = modified.0.wrapping_sub(created.0);
        for number in [modified.0, age, changes, expiry.lease.0, time.0, seq.0] {
            packer.number(number);
        }
        if let Some(ttl) = expiry.ttl {
            packer.number(ttl.0);
        }
        Self(ThinArc::from_header_and_slice(unpacked, &packer.0))
    }

    fn unpacker(&self) -> Unpacker<'_> {
        Unpacker(&self.0.slice)
    }

    fn shared(&self) -> Option<&(Value, Headers)> {
        match &self.0.header.header {
            Unpacked::Hash(..) => None,
            Unpacked::Shared(shared) => Some(&shared.content),
        }
    }

    fn stored_hash(&self) -> [u64; 2] {
        match &self.0.header.header {
            Unpacked::Hash(low, high) => [low.get(), *high],
            Unpacked::Shared(shared) => shared.hash,
        }
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.unpacker().bytes()
    }

    pub(crate) fn to_key(&self) -> Key {
        self.key().into()
    }

    /// Returns the value and the headers.
    fn content(&self) -> (&[u8], &[u8]) {
        if let Some((value, headers)) = self.shared() {
            return (value.as_bytes(), headers.as_bytes());
        }
        let [_key, value, headers] = self.unpacker().byte_strings();
        (value, headers)
    }

    /// Returns the value and the headers, without copying the value.
    pub(crate) fn to_content(&self) -> (Value, Headers) {
        if let Some(content) = self.shared() {
            return content.clone();
        }
        let (_, headers) = self.content();
        (Bytes::from_owner(ValueOf(self.clone())).into(), headers.to_vec().into())
    }

    pub(crate) fn value(&self) -> &[u8] {
        self.content().0
    }

    pub(crate) fn metadata(&self) -> Metadata {
        let mut unpacker = self.unpacker();
        unpacker.byte_strings();
        let modified = unpacker.number();
        let created = Revision(modified.wrapping_sub(unpacker.number()));
        let changes = unpacker.number();
        let lease = LeaseId(unpacker.number());
        let time = Timestamp(unpacker.number());
        let seq = ChangeSeq(unpacker.number());
        let ttl = (!unpacker.0.is_empty()).then(|| Millis(unpacker.number()));
        let expiry = Expiry { lease, ttl };
        Metadata { created, modified: Revision(modified), changes, expiry, time, seq }
    }

    pub(crate) fn lease(&self) -> LeaseId {
        self.metadata().expiry.lease
    }

    /// Returns the size of the record's value and headers.
    pub(crate) fn bytes(&self) -> usize {
        let (value, headers) = self.content();
        value.len() + headers.len()
    }

    /// Returns a copy with one bit of the value flipped and the hash unchanged.
    pub(crate) fn with_flipped_bit(&self) -> Self {
        let mut value = self.value().to_vec();
        match value.first_mut() {
            Some(first) => *first ^= 1,
            None => value.push(0),
        }
        Self::load(&self.to_key(), &EncodedRecord { value: Slice(&value), ..self.encoded() }, None)
    }

    /// Returns this record's contribution to the fingerprint of the state.
    pub(crate) fn hash(&self) -> u128 {
        let [low, high] = self.stored_hash();
        u128::from(low) | u128::from(high) << 64
    }

    pub(crate) fn matches_hash(&self) -> bool {
        hash_of(self.key(), self.content(), &self.metadata()) == self.stored_hash()
    }

    pub(crate) fn item(&self, keys_only: bool) -> Item {
        let (value, headers) = if keys_only { Default::default() } else { self.to_content() };
        let Metadata { created, modified, changes, expiry, time, .. } = self.metadata();
        let Expiry { lease, ttl } = expiry;
        Item { key: self.to_key(), value, headers, created, modified, changes, lease, ttl, time }
    }

    fn encoded(&self) -> EncodedRecord<'_> {
        let (value, headers) = self.content();
        EncodedRecord {
            value: Slice(value),
            headers: (!headers.is_empty()).then_some(Slice(headers)),
            metadata: self.metadata(),
            hash: self.stored_hash(),
        }
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.encoded().serialize(to)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.item(false).fmt(f)
    }
}

/// Writes numbers with seven bits in each byte. Postcard does the same, but its calls took a tenth of a restart.
struct Packer(Vec<u8>);

impl Packer {
    fn with_capacity(bytes: usize) -> Self {
        /// The longest encoding of the metadata and the three lengths.
        const NUMBERS_BYTES_MAX: usize = 10 * 10;
        Self(Vec::with_capacity(bytes + NUMBERS_BYTES_MAX))
    }

    fn number(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.0.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.0.push(number as u8);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.extend_from_slice(bytes);
    }
}

/// Reads what a [`Packer`] has written. A flipped bit causes no panic, so that the check of the hash can report it.
struct Unpacker<'a>(&'a [u8]);

impl<'a> Unpacker<'a> {
    fn number(&mut self) -> u64 {
        let mut number = 0;
        let mut shift = 0;
        while let Some(&byte) = self.0.split_off_first() {
            number |= u64::from(byte & 0x7f).wrapping_shl(shift);
            if byte < 0x80 {
                break;
            }
            shift += 7;
        }
        number
    }

    fn bytes(&mut self) -> &'a [u8] {
        let length = self.number() as usize;
        self.0.split_off(..length).unwrap_or_default()
    }

    /// Reads the key, the value and the headers.
    fn byte_strings(&mut self) -> [&'a [u8]; 3] {
        [self.bytes(), self.bytes(), self.bytes()]
    }
}

fn hash_of(key: &[u8], (value, headers): (&[u8], &[u8]), metadata: &Metadata) -> [u64; 2] {
    let Metadata { created, modified, changes, expiry, time, .. } = *metadata;
    let numbers = [created.0, modified.0, changes, expiry.lease.0, time.0].map(u64::to_le_bytes);
    let mut seed = xxh3_64_with_seed(numbers.as_flattened(), xxh3_64(key));
    if let Some(ttl) = expiry.ttl {
        seed = xxh3_64_with_seed(&ttl.0.to_le_bytes(), seed);
    }
    if !headers.is_empty() {
        seed = xxh3_64_with_seed(headers, seed);
    }
    let hash = match value.len() < LONG_BYTES {
        true => xxh3_128_with_seed(value, seed),
        false => xxh3_128_with_seed(&checksums(value), seed),
    };
    [hash as u64, (hash >> 64) as u64]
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
            Expiry { lease: LeaseId(5), ttl: None },
            None,
            (Revision(7), ChangeSeq(9), Timestamp(3)),
        );
        let hash: [u64; 2] = [0xde4b_49e0_a60d_4278, 0x1765_faaa_7aef_2cd0];
        let bytes =
            [&[1, b'v', 0, 7, 7, 1, 5, 3, 9][..], &postcard::to_vec(&hash).unwrap()].concat();
        assert_eq!(postcard::to_vec(&record).unwrap(), bytes);
        let saved = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(Record::load(&"k".into(), &saved, None), record);
    }

    #[test]
    fn packed_and_shared_content_is_encoded_like_a_value_with_headers() {
        for length in [0, 200, PACKED_BYTES_MAX - 1, PACKED_BYTES_MAX, 5_000] {
            let key = Key::from("k".repeat(length));
            let content = (Value::from(vec![7; length]), Headers::observer_mark());
            let at = (Revision(u64::MAX), ChangeSeq(u64::MAX), Timestamp(u64::MAX));
            let record = Record::new(&key, content.clone(), u128::MAX.into(), None, at);
            assert_eq!((record.to_key(), record.to_content()), (key.clone(), content.clone()));
            let bytes = postcard::to_vec(&record).unwrap();
            assert!(bytes.starts_with(&postcard::to_vec(&content).unwrap()));
            assert_eq!(Record::load(&key, &postcard::from_bytes(&bytes).unwrap(), None), record);
            assert!(record.matches_hash() && !record.with_flipped_bit().matches_hash());
        }
    }
}

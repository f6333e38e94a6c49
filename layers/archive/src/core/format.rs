//! The contents of an object: a header, and a sequence of compressed and encrypted blocks.
//!
//! ```text
//! header:  magic | protocol version u16 | key id u32 | nonce | crc32c u32
//! block:   is last u8 | length u32 | encrypted(uncompressed length u32 | LZ4 block)
//! ```
//!
//! The first block is the [`Head`], and the last block is empty. The blocks between them are batches of entries in a
//! segment, and parts of the state in a snapshot. Numbers are little-endian.
//!
//! The encryption is XChaCha20-Poly1305 in the STREAM construction, which authenticates the order of the blocks and the
//! end of the object. The header and the object's name are the associated data.

use std::fmt;

use aead_stream::{NewStream as _, StreamBE32, StreamPrimitive as _};
use bytes::{BufMut as _, Bytes};
use chacha20poly1305::XChaCha20Poly1305;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::exact;
use quorate_protocol::ids::Index;
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::rpc::source::Position;
use quorate_protocol::settings::Settings;
use quorate_protocol::since::{PROTOCOL_VERSION_OF_FILES, supports, with_protocol_version};
use ring::hmac;
use serde::{Deserialize, Serialize};

use super::error::{Error, Flaw};
use super::name::Name;

const MAGIC: &[u8; 8] = b"QUORARCH";
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 2 + 4 + size_of::<Nonce>() + 4;
pub(super) const PREFIX_BYTES: usize = 5;

/// The maximum length of a block. It fits the longest page of a snapshot.
const BLOCK_BYTES_MAX: usize = 128 << 20;

/// Random bytes that differ for each object.
pub type Nonce = [u8; 19];

/// The key that encrypts an archive.
#[derive(Clone)]
pub struct ArchiveKey {
    cipher: [u8; 32],
    id: u32,
}

impl ArchiveKey {
    /// A key that everybody knows. It keeps nothing secret, but damage is still detected.
    pub const NONE: Self = Self { cipher: [0; 32], id: 0 };

    /// Derives the key from a long random secret.
    #[must_use]
    pub fn of(secret: &[u8]) -> Self {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |purpose: &[u8]| -> [u8; 32] {
            hmac::sign(&secret, purpose).as_ref().try_into().expect("SHA-256 has 32 bytes")
        };
        let [a, b, c, d, ..] = derive(b"quorate archive key id");
        Self { cipher: derive(b"quorate archive"), id: u32::from_le_bytes([a, b, c, d]).max(1) }
    }

    /// Returns a public number that tells this key from others. Zero stands for [`NONE`](Self::NONE).
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }
}

impl fmt::Debug for ArchiveKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ArchiveKey({:08x})", self.id)
    }
}

/// Identifies a state within one history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Mark {
    pub(super) position: Position,
    /// The hash of the last entry, unless the log had dropped it. After a rollback of all disks, a cluster reuses the ids
    /// of entries, but their times and tokens differ.
    pub(super) entry: Option<u64>,
    /// Reveals such a rollback after the log has dropped the last entry.
    pub(super) period: Option<Period>,
}

impl Mark {
    pub(super) fn hash(frame: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(frame)
    }

    pub(super) fn index(&self) -> Index {
        self.position.applied.index
    }

    pub(super) fn agrees_with(&self, other: &Self) -> bool {
        self.position == other.position && self.ends_with(other.position.applied, other.entry)
    }

    /// Returns whether the entry with this id and hash may be the last one of this state.
    pub(super) fn ends_with(&self, id: EntryId, hash: Option<u64>) -> bool {
        id == self.position.applied && self.entry.zip(hash).is_none_or(|(own, other)| own == other)
    }
}

/// The description of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    /// The state that a segment continues. `None` in a snapshot.
    pub(super) previous: Option<Mark>,
    /// The state at the end of the object.
    pub(super) end: Mark,
    /// The settings, which include the revoked certificates and the predecessors.
    pub(super) settings: Settings,
    /// The addresses of the cluster's nodes.
    pub(super) machines: Vec<String>,
}

/// Encrypts or decrypts the blocks of one object, in order.
pub(super) struct Cipher {
    name: Name,
    version: u16,
    stream: StreamBE32<XChaCha20Poly1305>,
    associated: Vec<u8>,
    next_block: u32,
}

impl Cipher {
    fn new(key: &ArchiveKey, name: Name, version: u16, nonce: Nonce) -> (Self, Vec<u8>) {
        let mut header = MAGIC.to_vec();
        header.put_u16_le(version);
        header.put_u32_le(key.id);
        header.put_slice(&nonce);
        header.put_u32_le(crc32c::crc32c(&header));
        let associated = [&header, name.to_string().as_bytes()].concat();
        let stream = StreamBE32::new(&key.cipher.into(), &nonce.into());
        (Self { name, version, stream, associated, next_block: 0 }, header)
    }

    /// Starts to write an object. Also returns its header and its first block.
    pub(super) fn begin(key: &ArchiveKey, name: Name, head: &Head, nonce: Nonce) -> (Self, Bytes) {
        let (mut cipher, mut start) = Self::new(key, name, PROTOCOL_VERSION_OF_FILES, nonce);
        let head = with_protocol_version(cipher.version, || postcard::to_vec(head));
        start.put(cipher.seal(&head.expect("encoding into memory cannot fail"), false));
        (cipher, start.into())
    }

    pub(super) fn seal(&mut self, plain: &[u8], is_last: bool) -> Bytes {
        assert!(plain.len() <= BLOCK_BYTES_MAX / 4 * 3, "pages and batches are shorter");
        let mut body = lz4_flex::block::compress_prepend_size(plain);
        self.stream
            .encrypt_in_place(self.next_block, is_last, &self.associated, &mut body)
            .expect("a vector has room for the tag");
        self.next_block += 1;
        let length = u32::try_from(body.len()).expect("bounded above").to_le_bytes();
        [&[u8::from(is_last)], &length[..], &body].concat().into()
    }

    /// Starts to read an object.
    pub(super) fn of_header(key: &ArchiveKey, name: Name, header: &[u8]) -> Result<Self, Error> {
        let fields = || {
            let (checked, checksum) = header.split_last_chunk()?;
            let (version, rest) = checked.strip_prefix(MAGIC)?.split_first_chunk()?;
            let (id, nonce) = rest.split_first_chunk()?;
            let nonce = Nonce::try_from(nonce).ok()?;
            (crc32c::crc32c(checked) == u32::from_le_bytes(*checksum))
                .then(|| (u16::from_le_bytes(*version), u32::from_le_bytes(*id), nonce))
        };
        match fields().ok_or_else(|| name.damaged(Flaw::Corrupt))? {
            (version, ..) if !supports(version) => Err(name.damaged(Flaw::OtherRelease)),
            (version, id, nonce) if id == key.id => Ok(Self::new(key, name, version, nonce).0),
            (_, 0, _) => Err(name.damaged(Flaw::NotEncrypted)),
            _ => Err(name.damaged(Flaw::OtherKey)),
        }
    }

    /// Returns whether the block with this prefix is the last one, and the length of its body.
    pub(super) fn prefix(&self, prefix: &[u8]) -> Result<(bool, usize), Error> {
        let &[is_last @ (0 | 1), a, b, c, d] = prefix else {
            return Err(self.name.damaged(Flaw::Corrupt));
        };
        match u32::from_le_bytes([a, b, c, d]) as usize {
            length @ ..=BLOCK_BYTES_MAX => Ok((is_last == 1, length)),
            _ => Err(self.name.damaged(Flaw::Corrupt)),
        }
    }

    pub(super) fn open(&mut self, mut body: Vec<u8>, is_last: bool) -> Result<Bytes, Error> {
        let opened =
            self.stream.decrypt_in_place(self.next_block, is_last, &self.associated, &mut body);
        self.next_block += 1;
        let plain = opened.ok().and_then(|()| {
            let (length, compressed) = body.split_first_chunk()?;
            let length = Some(u32::from_le_bytes(*length) as usize);
            lz4_flex::block::decompress(compressed, length.filter(|it| *it <= BLOCK_BYTES_MAX)?)
                .ok()
        });
        plain.map(Bytes::from).ok_or_else(|| self.name.damaged(Flaw::Corrupt))
    }

    pub(super) fn head(&self, block: &[u8]) -> Result<Head, Error> {
        let Name { index, after, .. } = self.name;
        let fits = |it: &Head| it.end.index() == index && it.previous.map(|it| it.index()) == after;
        with_protocol_version(self.version, || exact::decode(block))
            .filter(fits)
            .ok_or_else(|| self.name.damaged(Flaw::Corrupt))
    }
}

//! Ed25519 keys and signatures, from `ring`.

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use curve25519_dalek::edwards::CompressedEdwardsY;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::hash::{Hash, from_hex, to_hex};

/// The first word of a file with a secret key.
const SECRET_MARK: &str = "quorate-ledger-secret-key";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Signature(pub [u8; 64]);

#[derive(Clone)]
pub struct SecretKey {
    seed: [u8; 32],
    pair: Arc<Ed25519KeyPair>,
}

impl SecretKey {
    /// A new key, from the system's randomness.
    #[must_use]
    pub fn generate() -> Self {
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).expect("the system gives out randomness");
        Self::from_seed(seed)
    }

    #[must_use]
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed");
        Self { seed, pair: Arc::new(pair) }
    }

    /// Reads the first line of a key's file.
    #[must_use]
    pub fn from_text(text: &str) -> Option<Self> {
        let hex = text.lines().next()?.strip_prefix(SECRET_MARK)?.trim();
        from_hex(hex).map(Self::from_seed)
    }

    #[must_use]
    pub fn to_text(&self) -> String {
        format!("{SECRET_MARK} {}\n", to_hex(&self.seed))
    }

    #[must_use]
    pub fn public(&self) -> PublicKey {
        PublicKey(self.pair.public_key().as_ref().try_into().expect("a key has 32 bytes"))
    }

    pub(crate) fn seed(&self) -> &[u8; 32] {
        &self.seed
    }

    pub(super) fn sign_bytes(&self, bytes: &[u8]) -> Signature {
        toy_signature(&self.public(), bytes).unwrap_or_else(|| {
            Signature(self.pair.sign(bytes).as_ref().try_into().expect("a signature has 64 bytes"))
        })
    }
}

impl PublicKey {
    /// Returns whether the key is the canonical encoding of a point on the curve, and is not of small order. Anybody can
    /// sign for a key of small order.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let point = CompressedEdwardsY(self.0).decompress();
        point.is_some_and(|point| !point.is_small_order() && point.compress().0 == self.0)
    }

    pub(super) fn verifies(&self, bytes: &[u8], signature: &Signature) -> bool {
        match toy_signature(self, bytes) {
            Some(toy) => toy == *signature,
            None => UnparsedPublicKey::new(&ED25519, &self.0).verify(bytes, &signature.0).is_ok(),
        }
    }
}

thread_local! {
    static IS_TOY: Cell<bool> = const { Cell::new(false) };
}

/// Replaces signatures on this thread with plain hashes, which anybody can forge. This lets a simulation run ten times
/// as many seeds.
#[cfg(feature = "simulation")]
pub fn use_toy_signatures(is_toy: bool) {
    IS_TOY.set(is_toy);
}

fn toy_signature(key: &PublicKey, bytes: &[u8]) -> Option<Signature> {
    (cfg!(feature = "simulation") && IS_TOY.get()).then(|| {
        let hash = Hash::of(&[&key.0, bytes]);
        Signature(std::array::from_fn(|at| hash.0[at % 32]))
    })
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({:?})", self.public())
    }
}

impl FromStr for PublicKey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            "a public key must have 64 hexadecimal digits, as printed by `quorate ledger keygen`";
        let key = from_hex(text).map(Self).ok_or_else(|| wrong.to_owned())?;
        let invalid =
            "this is not a valid Ed25519 public key; copy it again from `quorate ledger keygen`";
        if key.is_valid() { Ok(key) } else { Err(invalid.to_owned()) }
    }
}

/// Implements the encodings of a byte array: hexadecimal for display and JSON, and a byte string for postcard.
macro_rules! as_hex_or_bytes {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&to_hex(&self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self:.8}")
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                if to.is_human_readable() {
                    to.collect_str(self)
                } else {
                    to.serialize_bytes(&self.0)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                let bytes = match from.is_human_readable() {
                    true => from_hex(&String::deserialize(from)?),
                    false => <&[u8]>::deserialize(from)?.try_into().ok(),
                };
                bytes.map(Self).ok_or_else(|| D::Error::custom("a key or signature is malformed"))
            }
        }
    };
}

as_hex_or_bytes!(PublicKey);
as_hex_or_bytes!(Signature);

//! Passwords.
//!
//! Passwords are neither sent nor stored. A client derives a key from the password with Argon2, which takes tens of
//! milliseconds, and sends that key. The key is used as the seed of an Ed25519 key pair, and the user's record stores
//! the public key as the password hash. Checking a password is therefore cheap for a node, whether the password is
//! right or wrong. A gateway receives the password itself, and has to derive the key.
//!
//! A [generated](generate) password cannot be guessed, so it needs no Argon2. This lets thousands of devices log in at
//! once.

use std::fmt;
use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use quorate_protocol::access::{Name, PasswordHash, Principal, Proof, User};
use quorate_protocol::ids::ClusterId;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use crate::admission::budget::PerKey;
use crate::admission::owner::SourceAddress;
use crate::admission::turns::Turns;
use crate::sync::Mutex;

/// The delay before the answer to a wrong password.
pub const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(300);

/// The cost of deriving the key of one password.
const ARGON_COST: ArgonCost = ArgonCost { memory_kib: 19 << 10, passes: 2, lanes: 1 };

/// A generated password consists of this prefix followed by `GENERATED_DIGITS` hexadecimal digits.
const GENERATED_PREFIX: &str = "qd-";
const GENERATED_DIGITS: usize = 32;

/// Makes a password of random bits.
#[must_use]
pub fn generate(random: u128) -> String {
    format!("{GENERATED_PREFIX}{random:0GENERATED_DIGITS$x}")
}

#[must_use]
pub fn is_generated(password: &str) -> bool {
    password.strip_prefix(GENERATED_PREFIX).is_some_and(|digits| {
        digits.len() == GENERATED_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// A key derived from a password. Clients send this key instead of the password.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordKey(pub [u8; 32]);

impl PasswordKey {
    /// Derives the key of a password, salted with the user and the cluster in which it is set.
    #[must_use]
    pub fn derive(cluster: ClusterId, user: &str, password: &str) -> Self {
        let salt = [&cluster.0.to_le_bytes()[..], user.as_bytes()].concat();
        if is_generated(password) {
            return Self(sha256(&[&salt, password.as_bytes()].concat()));
        }
        let mut key = [0; 32];
        argon2id(ARGON_COST, password.as_bytes(), &salt, &mut key)
            .expect("the cost and the lengths of salt and key are within the bounds of Argon2");
        Self(key)
    }

    /// Returns the hash that the user's record stores.
    #[must_use]
    pub fn hash(&self) -> PasswordHash {
        let pair = self.key_pair();
        PasswordHash(pair.public_key().as_ref().try_into().expect("a public key has 32 bytes"))
    }

    /// Signs a text. The password hash is enough to [verify](is_signed) the signature, but not to create it. This
    /// matters because observers and backups contain the hashes.
    #[must_use]
    pub fn sign(&self, text: &str) -> Vec<u8> {
        self.key_pair().sign(text.as_bytes()).as_ref().to_vec()
    }

    fn key_pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.0).expect("any 32 bytes are a seed")
    }

    /// Like [`derive`](Self::derive), but runs on another thread, [in turn](in_turn) with other passwords.
    pub async fn derive_in_turn(salt: ClusterId, user: &str, password: &str) -> Self {
        if is_generated(password) {
            return Self::derive(salt, user, password);
        }
        let name = user.to_owned();
        let password = password.to_owned();
        in_turn(user, None, move || Self::derive(salt, &name, &password)).await
    }

    /// Returns the logged-in principal, if this key matches the user's password.
    #[must_use]
    pub fn log_in(&self, name: Name, user: &User) -> Option<Principal> {
        // Comparing hashes leaks nothing about the key through timing.
        let is_right = user.password.is_some_and(|password| password.hash == self.hash());
        is_right.then(|| Principal::user(name, Proof::Password(user.password_set_at)))
    }
}

impl fmt::Debug for PasswordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordKey(..)")
    }
}

/// Runs the expensive check of a password on another thread, one check at a time.
///
/// Anyone who can reach a gateway can request a check. Source addresses therefore take turns, and so do the users
/// within one address. An attacker who guesses passwords then delays only the logins of the same user from the same
/// address. If a caller gives up while it waits, its check is never started.
pub async fn in_turn<T: Send + 'static>(
    user: &str,
    from: Option<IpAddr>,
    check: impl FnOnce() -> T + Send + 'static,
) -> T {
    type Queue = PerKey<(Option<SourceAddress>, String), tokio::sync::Mutex<()>>;
    static OF_USER: LazyLock<Queue> = LazyLock::new(PerKey::default);
    static OF_ALL: LazyLock<Turns<Option<SourceAddress>>> = LazyLock::new(|| Turns::new(1, 1));
    let source = from.map(SourceAddress::of);
    let _user = OF_USER.get((source, user.to_owned()), Default::default).lock_owned().await;
    OF_ALL.run_blocking(source, check).await
}

/// The parameters of Argon2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ArgonCost {
    pub memory_kib: u32,
    pub passes: u32,
    pub lanes: u32,
}

/// Fills `hash` with the Argon2id hash of a password. The caller must limit the cost.
///
/// # Errors
/// Fails if Argon2 does not accept the cost, or the length of `salt` or `hash`.
pub fn argon2id(
    cost: ArgonCost,
    password: &[u8],
    salt: &[u8],
    hash: &mut [u8],
) -> Result<(), argon2::Error> {
    let params = Params::new(cost.memory_kib, cost.passes, cost.lanes, Some(hash.len()))?;
    // Compute one hash at a time, because each takes many MiB, and anyone who can reach a node's etcd port can start
    // one. Keep the buffer between calls, because the allocator does not reuse a freed block of this size.
    static MEMORY: Mutex<Vec<Block>> = Mutex::new(Vec::new());
    let mut memory = MEMORY.lock();
    memory.resize(params.block_count(), Block::default());
    let argon = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let outcome = argon.hash_password_into_with_memory(password, salt, hash, &mut memory[..]);
    memory.fill(Block::default());
    outcome
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Whether the key with this hash has [signed](PasswordKey::sign) a text.
#[must_use]
pub fn is_signed(hash: &PasswordHash, text: &str, signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, &hash.0).verify(text.as_bytes(), signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_checks_a_signature_and_cannot_make_one() {
        let key = PasswordKey([7; 32]);
        let hash = key.hash();
        assert!(is_signed(&hash, "root", &key.sign("root")));
        assert!(!is_signed(&hash, "root", &key.sign("ann")));
        assert!(!is_signed(&hash, "root", &PasswordKey(hash.0).sign("root")));
    }

    #[test]
    fn a_password_has_another_key_in_each_cluster() {
        let key = |cluster| PasswordKey::derive(ClusterId(cluster), "alice", "secret");
        assert_eq!(key(1), key(1));
        assert_ne!(key(1), key(2));
        assert_ne!(key(1), PasswordKey::derive(ClusterId(1), "alice", "Secret"));
    }
}

//! Passwords.
//!
//! Passwords are neither sent nor stored. A client derives a key from the password with Argon2, which costs
//! the client tens of milliseconds, and sends that key. The registry stores a hash of it. So checking a
//! password is cheap for a node, whether it is right or wrong.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use argon2::{Algorithm, Argon2, Block, Params, Version};
use quorate_protocol::access::{Access, PasswordHash};
use quorate_protocol::ids::ClusterId;

/// The memory and the number of passes that Argon2 takes for one password.
const ARGON_KIB: u32 = 19 << 10;
const ARGON_PASSES: u32 = 2;

/// A key derived from a password. Clients send it instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PasswordKey(pub [u8; 32]);

impl PasswordKey {
    /// Derives the key of a password, salted with the cluster and the user.
    #[must_use]
    pub fn derive(cluster: ClusterId, user: &str, password: &str) -> Self {
        let params = Params::new(ARGON_KIB, ARGON_PASSES, 1, Some(size_of::<Self>()));
        let params = params.expect("the parameters are constants in their bounds");
        // One at a time: each takes 19 MiB, and anybody who reaches a node's etcd port can start one.
        // The memory is kept, because the allocator does not use such a block again once it is freed.
        static MEMORY: Mutex<Vec<Block>> = Mutex::new(Vec::new());
        let mut memory = MEMORY.lock().unwrap_or_else(PoisonError::into_inner);
        memory.resize(params.block_count(), Block::default());
        let salt = [&cluster.0.to_le_bytes()[..], user.as_bytes()].concat();
        let mut key = [0; 32];
        Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
            .hash_password_into_with_memory(password.as_bytes(), &salt, &mut key, &mut memory[..])
            .expect("salt and key have a length that Argon2 takes");
        memory.fill(Block::default());
        Self(key)
    }

    /// The hash that the registry stores.
    #[must_use]
    pub fn hash(&self) -> PasswordHash {
        let digest = ring::digest::digest(&ring::digest::SHA256, &self.0);
        PasswordHash(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    /// Whether this key belongs to the user's password.
    #[must_use]
    pub fn is_of(&self, user: &str, access: &Access) -> bool {
        let hash = access.users.get(user).and_then(|user| user.password);
        // Comparing hashes leaks nothing about the key through timing.
        hash.is_some_and(|hash| hash == self.hash())
    }
}

impl fmt::Debug for PasswordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordKey(..)")
    }
}

/// An authentication code for `text`. Only machines of the cluster have the hash, so only they can make it.
#[must_use]
pub fn mac(hash: &PasswordHash, text: &str) -> u128 {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &hash.0);
    let tag = ring::hmac::sign(&key, text.as_bytes());
    let (mac, _) = tag.as_ref().split_first_chunk().expect("SHA-256 has 32 bytes");
    u128::from_le_bytes(*mac)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_has_another_key_in_each_cluster() {
        let key = |cluster| PasswordKey::derive(ClusterId(cluster), "alice", "secret");
        assert_eq!(key(1), key(1));
        assert_ne!(key(1), key(2));
        assert_ne!(key(1), PasswordKey::derive(ClusterId(1), "alice", "Secret"));
    }
}

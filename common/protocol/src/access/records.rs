//! Users and roles, and the system keys that hold them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::principal::{Name, Serial};
use crate::ids::{ClusterId, Revision};
use crate::list;
use crate::range::Range;
use crate::record::{Key, Value};
use crate::time::Timestamp;

/// The maximum numbers of roles per user, key ranges per role, and revoked certificates per user.
pub const ROLES_MAX: usize = 64;
pub const GRANTS_MAX: usize = 64;
pub const SERIALS_MAX: usize = 256;

/// The maximum number of quotas in a cluster.
pub const QUOTAS_MAX: usize = 1_000_000;

/// The maximum number of attributes of one user, and the maximum size of each.
pub const ATTRIBUTES_MAX: usize = 8;
pub const ATTRIBUTE_BYTES_MAX: usize = 1 << 10;

/// A placeholder in a role's key prefix. It expands to the name of the user who has the role.
pub const USER_PLACEHOLDER: &str = "{user}";

/// A key that the store itself uses. Clients cannot use system keys in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SystemKey {
    /// This key exists while access control is on.
    Switch,
    /// The state machine version, as a `u32`. This key exists once the version has been raised.
    StateMachineVersion,
    /// A [`Role`].
    Role(Name),
    /// A [`User`].
    User(Name),
    /// The maximum total size of the keys with this prefix, in bytes, as a `u64`.
    Quota(String),
    /// Data that a layer attaches to a user, under a name that the layer chooses. The store does not interpret the
    /// value, and deletes it when the user is removed.
    Attribute { user: Name, name: Name },
}

impl SystemKey {
    #[must_use]
    pub fn key(&self) -> Key {
        match self {
            Self::Switch => Key::system(&["access"]),
            Self::StateMachineVersion => Key::system(&["version"]),
            Self::Role(name) => Key::system(&["role/", name.as_str()]),
            Self::User(name) => Key::system(&["user/", name.as_str()]),
            Self::Quota(prefix) => Key::system(&["quota/", prefix]),
            Self::Attribute { user, name } => {
                Key::system(&["attribute/", user.as_str(), "/", name.as_str()])
            }
        }
    }

    /// The inverse of [`key`](Self::key).
    #[must_use]
    pub fn of(key: &Key) -> Option<Self> {
        let path = std::str::from_utf8(key.as_bytes().strip_prefix(Key::SYSTEM_PREFIX)?).ok()?;
        match path.split_once('/') {
            Some(("role", name)) => name.parse().ok().map(Self::Role),
            Some(("user", name)) => name.parse().ok().map(Self::User),
            Some(("quota", prefix)) => Some(Self::Quota(prefix.to_owned())),
            Some(("attribute", rest)) => {
                let (user, name) = rest.split_once('/')?;
                Some(Self::Attribute { user: user.parse().ok()?, name: name.parse().ok()? })
            }
            None if path == "access" => Some(Self::Switch),
            None if path == "version" => Some(Self::StateMachineVersion),
            _ => None,
        }
    }

    /// The keys of all quotas.
    #[must_use]
    pub fn quotas() -> Range {
        Range::prefix(&Key::system(&["quota/"]))
    }

    /// The keys of the attributes of all users.
    #[must_use]
    pub fn attributes() -> Range {
        Range::prefix(&Key::system(&["attribute/"]))
    }

    /// The keys of one user's attributes.
    #[must_use]
    pub fn attributes_of(user: &Name) -> Range {
        Range::prefix(&Key::system(&["attribute/", user.as_str(), "/"]))
    }

    /// The keys of all users.
    #[must_use]
    pub fn users() -> Range {
        Range::prefix(&Key::system(&["user/"]))
    }

    /// The keys of all roles.
    #[must_use]
    pub fn roles() -> Range {
        Range::prefix(&Key::system(&["role/"]))
    }

    /// Returns the range that covers all `SystemKey` variants. Cursors and layer keys sort after this range, because
    /// they are specific to one cluster and are not included in backups.
    #[must_use]
    pub fn all() -> Range {
        Range::Span(Key::system(&[]), Some(Key::system(&["~"])))
    }
}

/// Encodes a record as the value of a system key.
#[must_use]
pub fn encode(record: &impl Serialize) -> Value {
    postcard::to_vec(record).expect("encoding into memory cannot fail").into()
}

/// The stored hash of a password. `common/transport/src/password.rs` computes and verifies it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub [u8; 32]);

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password {
    /// The id of the cluster in which the password was set. After a recovery, it differs from the current cluster's id.
    pub salt: ClusterId,
    pub hash: PasswordHash,
}

/// The record of a user, or the tombstone of a removed user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The user was removed. The record is kept so that the user's certificates are still refused if the name is
    /// reused.
    pub is_removed: bool,
    /// `None` if the user can only log in with a certificate.
    pub password: Option<Password>,
    /// The revision that set the password. Logins made with a password from any other revision are invalid.
    pub password_set_at: Revision,
    /// The user's roles, sorted. The user has the permissions of all these roles.
    #[serde(deserialize_with = "list::at_most::<_, _, ROLES_MAX>")]
    pub roles: Vec<Name>,
    /// Certificates that were issued before this time are revoked.
    pub revoked_before: Timestamp,
    /// The certificates that were revoked individually.
    #[serde(deserialize_with = "list::at_most::<_, _, SERIALS_MAX>")]
    pub revoked: Vec<Serial>,
}

impl User {
    /// Returns the record that represents a name that was never used.
    #[must_use]
    pub fn absent() -> Self {
        Self { is_removed: true, ..Self::default() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    #[serde(deserialize_with = "list::at_most::<_, _, GRANTS_MAX>")]
    pub grants: Vec<Grant>,
}

/// Permissions for a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The keys that the grant covers. The key or prefix can contain [`USER_PLACEHOLDER`].
    pub keys: Range,
    /// Whether the grant allows reading and watching the keys.
    pub read: bool,
    /// Whether the grant allows writing and deleting the keys.
    pub write: bool,
}

impl Grant {
    /// Describes the permissions of this grant in words.
    #[must_use]
    pub fn permissions(&self) -> &'static str {
        match (self.read, self.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, _) => "write",
        }
    }
}

/// A principal's permissions for keys, as computed by `Store::permissions`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Permissions {
    /// All permissions, as an administrator has.
    All,
    /// The grants of a user's roles, with the user's name filled in.
    Granted(
        #[serde(deserialize_with = "list::at_most::<_, _, { ROLES_MAX * GRANTS_MAX }>")] Vec<Grant>,
    ),
}

impl Permissions {
    /// Returns whether a single grant allows reading all keys in the range.
    #[must_use]
    pub fn may_read(&self, range: &Range) -> bool {
        self.any(|grant| grant.read && grant.keys.covers(range) && !range.first().is_system())
    }

    /// Returns whether a single grant allows writing all keys in the range.
    #[must_use]
    pub fn may_write(&self, range: &Range) -> bool {
        self.any(|grant| grant.write && grant.keys.covers(range) && !range.first().is_system())
    }

    /// Returns the parts of a range that the grants which satisfy `test` cover, in key order. The parts do not overlap,
    /// and a single grant covers each.
    pub fn parts_of(&self, range: &Range, test: impl Fn(&Grant) -> bool) -> Vec<Range> {
        let Self::Granted(grants) = self else { return vec![range.clone()] };
        let mut covering: Vec<_> = grants.iter().filter(|it| test(it)).map(|it| &it.keys).collect();
        covering.sort_by_key(|keys| keys.first());
        let mut parts = Vec::new();
        let mut from = range.first().clone();
        for keys in covering {
            // `None` is the end of all keys.
            let end = keys.end().into_iter().chain(range.end()).min();
            let part = Range::Span(keys.first().clone().max(from.clone()), end.clone());
            if part.is_empty() {
                continue;
            }
            parts.push(if let Range::Key(_) = keys { keys.clone() } else { part });
            let Some(end) = end else { break };
            from = end;
        }
        parts
    }

    /// Returns whether any grant satisfies `test`. Always true for an administrator.
    pub fn any(&self, test: impl Fn(&Grant) -> bool) -> bool {
        match self {
            Self::All => true,
            Self::Granted(grants) => grants.iter().any(test),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readable_parts_of_a_range_do_not_overlap() {
        let prefix = |text: &str| Range::prefix(&text.into());
        let span = |from: &str, to: &str| Range::Span(from.into(), Some(to.into()));
        let key = Range::Key("k".into());
        let all = [prefix("b/"), prefix("a/x/"), prefix("a/"), span("b/m", "c"), key.clone()];
        let granted =
            Permissions::Granted(all.map(|keys| Grant { keys, read: true, write: false }).into());
        let parts = |range| granted.parts_of(&range, |it| it.read);
        assert_eq!(parts(Range::all()), [prefix("a/"), prefix("b/"), span("b0", "c"), key]);
        assert_eq!(parts(span("a/y", "b/c")), [span("a/y", "a0"), span("b/", "b/c")]);
        assert_eq!(parts(prefix("d")), []);
    }

    #[test]
    fn a_system_key_is_recognized() {
        let ann: Name = "ann".parse().unwrap();
        let all = [
            SystemKey::Switch,
            SystemKey::StateMachineVersion,
            SystemKey::Role(ann.clone()),
            SystemKey::User(ann.clone()),
            SystemKey::Attribute { user: ann.clone(), name: ann },
            SystemKey::Quota("app/a/".to_owned()),
        ];
        for system in all {
            let key = system.key();
            assert!(key.is_system() && SystemKey::all().contains(&key));
            assert_eq!(SystemKey::of(&key), Some(system));
        }
        assert_eq!(SystemKey::of(&"user/ann".into()), None);
    }
}

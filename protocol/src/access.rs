//! Access control: users, roles, and which keys they may read and write.
//!
//! The rules are part of the [settings](crate::settings): the registry stores them and hands them to every
//! node. Without users there are no rules, and everyone who can connect may do everything. The first user
//! must be the administrator, [`ROOT`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::{Command, Footprint, Range, Txn};

/// The administrator: may do everything, and alone may change settings and access rules.
pub const ROOT: &str = "root";

/// The log target for denied requests. Values are never logged.
pub const AUDIT: &str = "quorate::audit";

/// The most users, roles, and key ranges of a role.
pub const USERS_MAX: usize = 256;
pub const ROLES_MAX: usize = 64;
pub const GRANTS_MAX: usize = 64;

/// The longest name of a user or a role. A user's name becomes part of a DNS name in a certificate.
pub const NAME_BYTES_MAX: usize = 32;

/// The peer of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Principal {
    /// A client without a certificate or a password.
    #[default]
    Unknown,
    /// A process of the cluster, by its certificate.
    Machine,
    /// A user, by a certificate or a password.
    User(String),
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("a client without a user"),
            Self::Machine => f.write_str("a machine"),
            Self::User(name) => write!(f, "user {name}"),
        }
    }
}

/// What the registry stores of a password. `transport/src/password.rs` makes and checks it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub [u8; 32]);

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

/// Users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub users: BTreeMap<String, User>,
    pub roles: BTreeMap<String, Role>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// `None` if the user can only log in with a certificate.
    pub password: Option<PasswordHash>,
    /// The user has the rights of all these roles.
    pub roles: BTreeSet<String>,
}

/// The rights of a role.
pub type Role = Vec<Grant>;

/// Rights to a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub keys: Range,
    /// Whether it may read and watch them.
    pub read: bool,
    /// Whether it may write and delete them.
    pub write: bool,
}

/// A change to the access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Adds a user, or changes its password. Without a password, only a certificate works.
    SetUser { user: String, password: Option<PasswordHash> },
    /// Removes a user.
    RemoveUser { user: String },
    /// Gives a user a role, or takes it away.
    SetRole { user: String, role: String, has: bool },
    /// Sets a role's rights to a range of keys, and creates the role if needed. A grant without rights
    /// removes the range.
    Allow { role: String, grant: Grant },
    /// Removes a role, and takes it from its users.
    RemoveRole { role: String },
}

impl Access {
    /// Whether there are users; otherwise everything is allowed.
    #[must_use]
    pub fn is_on(&self) -> bool {
        !self.users.is_empty()
    }

    /// Whether the peer is a known user or a process of the cluster. Always true while access control is off.
    #[must_use]
    pub fn knows(&self, peer: &Principal) -> bool {
        let is_user = matches!(peer, Principal::User(name) if self.users.contains_key(name));
        is_user || self.is_administrator(peer)
    }

    /// Whether the peer may change settings and access rules, and administer the registry.
    #[must_use]
    pub fn is_administrator(&self, peer: &Principal) -> bool {
        let is_root = matches!(peer, Principal::User(name) if name == ROOT);
        !self.is_on() || *peer == Principal::Machine || is_root && self.users.contains_key(ROOT)
    }

    /// Whether the peer may read, or write, all of these keys. A single grant must cover them.
    #[must_use]
    pub fn allows(&self, peer: &Principal, keys: &Range, writes: bool) -> bool {
        if self.is_administrator(peer) {
            return true;
        }
        let Principal::User(name) = peer else { return false };
        let roles = self.users.get(name).into_iter().flat_map(|user| &user.roles);
        let mut grants = roles.filter_map(|role| self.roles.get(role)).flatten();
        grants.any(|grant| {
            (if writes { grant.write } else { grant.read }) && covers(&grant.keys, keys)
        })
    }

    /// The first range in a command that the peer may not access, and whether that access is a write. A
    /// revoked lease deletes its keys, which the caller must check.
    #[must_use]
    pub fn denies(&self, peer: &Principal, command: &Command) -> Option<(Range, bool)> {
        match command {
            Command::Txn(txn) => self.denies_txn(peer, txn),
            Command::Grant { .. } | Command::Revoke { .. } => None,
            Command::Compact { .. } | Command::Barrier(_) => {
                (!self.is_administrator(peer)).then(|| (Range::all(), true))
            }
        }
    }

    /// The same as [`denies`](Self::denies), for a transaction.
    #[must_use]
    pub fn denies_txn(&self, peer: &Principal, txn: &Txn) -> Option<(Range, bool)> {
        let denied = |keys: &Range, writes| {
            (!self.allows(peer, keys, writes)).then(|| (keys.clone(), writes))
        };
        let compared = txn.all_compares().into_iter().find_map(|it| denied(&it.range, false));
        compared.or_else(|| {
            txn.footprints().find_map(|Footprint { range, reads, writes, .. }| {
                let read = if reads { denied(&range, false) } else { None };
                read.or_else(|| if writes { denied(&range, true) } else { None })
            })
        })
    }

    /// Changes the access rules.
    ///
    /// # Errors
    /// Why not, and what to do instead. Then nothing has changed.
    pub fn change(&mut self, change: AccessChange) -> Result<(), String> {
        match change {
            AccessChange::SetUser { user, password } => self.set_user(user, password),
            AccessChange::RemoveUser { user } => {
                if user == ROOT && self.users.len() > 1 {
                    return Err(format!("{ROOT} is the administrator; remove the others first"));
                }
                self.users.remove(&user).map(drop).ok_or_else(|| no_user(&user))
            }
            AccessChange::SetRole { user, role, has } => {
                if has && !self.roles.contains_key(&role) {
                    return Err(format!(
                        "there is no role {role}; `quorate role allow` creates it"
                    ));
                }
                let known = self.users.get_mut(&user).ok_or_else(|| no_user(&user))?;
                if has {
                    known.roles.insert(role);
                } else {
                    known.roles.remove(&role);
                }
                Ok(())
            }
            AccessChange::Allow { role, grant } => self.allow(role, grant),
            AccessChange::RemoveRole { role } => {
                for user in self.users.values_mut() {
                    user.roles.remove(&role);
                }
                let removed = self.roles.remove(&role);
                removed.map(drop).ok_or_else(|| format!("there is no role {role}"))
            }
        }
    }

    fn set_user(&mut self, name: String, password: Option<PasswordHash>) -> Result<(), String> {
        check_name(&name)?;
        if !self.users.contains_key(ROOT) && name != ROOT {
            return Err(format!("add the administrator first: `quorate user add {ROOT}`"));
        }
        if self.users.len() >= USERS_MAX && !self.users.contains_key(&name) {
            return Err(format!("there are {USERS_MAX} users already, which is the limit"));
        }
        self.users.entry(name).or_default().password = password;
        Ok(())
    }

    fn allow(&mut self, name: String, grant: Grant) -> Result<(), String> {
        check_name(&name)?;
        if self.roles.len() >= ROLES_MAX && !self.roles.contains_key(&name) {
            return Err(format!("there are {ROLES_MAX} roles already, which is the limit"));
        }
        let role = self.roles.entry(name).or_default();
        role.retain(|it| it.keys != grant.keys);
        if role.len() >= GRANTS_MAX {
            return Err(format!("a role has at most {GRANTS_MAX} key ranges"));
        }
        if grant.read || grant.write {
            role.push(grant);
        }
        Ok(())
    }
}

fn no_user(name: &str) -> String {
    format!("there is no user {name}; `quorate user list` shows those there are")
}

fn check_name(name: &str) -> Result<(), String> {
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    let ends = name.starts_with('-') || name.ends_with('-');
    if name.is_empty() || name.len() > NAME_BYTES_MAX || ends || !name.bytes().all(fits) {
        let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
        return Err(format!(
            "'{}' is not a valid name; use up to {NAME_BYTES_MAX} of a to z, 0 to 9 and -",
            shown.escape_debug()
        ));
    }
    Ok(())
}

/// Whether `granted` includes all of `wanted`.
fn covers(granted: &Range, wanted: &Range) -> bool {
    match (granted, wanted) {
        (_, Range::Key(key)) => granted.contains(key),
        (Range::Key(_), Range::Span(..)) => false,
        (Range::Span(from, to), Range::Span(first, end)) => {
            let ends_within = match (to, end) {
                (None, _) => true,
                (Some(_), None) => false,
                (Some(to), Some(end)) => end <= to,
            };
            from <= first && ends_within
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Delete, Get, Operation, Put};
    use crate::record::Key;

    fn prefix(prefix: &str) -> Range {
        Range::prefix(&prefix.into())
    }

    fn set_user(name: &str) -> AccessChange {
        AccessChange::SetUser { user: name.to_owned(), password: None }
    }

    fn access() -> Access {
        let mut access = Access::default();
        let allow = |keys: &str, write| AccessChange::Allow {
            role: "app".to_owned(),
            grant: Grant { keys: prefix(keys), read: true, write },
        };
        let role = ("alice".to_owned(), "app".to_owned());
        for change in [
            set_user(ROOT),
            set_user("alice"),
            allow("app/", true),
            allow("shared/", false),
            AccessChange::SetRole { user: role.0, role: role.1, has: true },
        ] {
            access.change(change).unwrap();
        }
        access
    }

    #[test]
    fn a_user_may_do_what_a_role_grants_and_nothing_else() {
        let (access, alice) = (access(), Principal::User("alice".to_owned()));
        let allows = |keys: &Range, writes| access.allows(&alice, keys, writes);
        assert!(allows(&prefix("app/"), true) && allows(&prefix("app/x"), false));
        assert!(allows(&prefix("shared/"), false) && !allows(&prefix("shared/"), true));
        for beyond in [prefix("ap"), prefix("app"), prefix("b"), Range::all()] {
            assert!(!allows(&beyond, false), "{beyond}");
        }
        let ends_beyond = Range::Span(Key::from("app/x"), Some(Key::from("apq")));
        assert!(!allows(&ends_beyond, false));
    }

    #[test]
    fn every_part_of_a_transaction_is_checked() {
        let (access, alice) = (access(), Principal::User("alice".to_owned()));
        let denied = |operation: Operation| {
            let nested = Txn::of([Operation::Txn(Box::new(Txn::of([operation])))]);
            access.denies_txn(&alice, &nested).map(|(_, writes)| writes)
        };
        let put = |key: &str| Put::of(Key::from(key), "v".into());
        assert_eq!(denied(Operation::Put(put("app/x"))), None);
        assert_eq!(denied(Operation::Put(put("shared/x"))), Some(true));
        assert_eq!(denied(Operation::Get(Get::of(prefix("shared/")))), None);
        assert_eq!(denied(Operation::Get(Get::of(Range::all()))), Some(false));
        assert_eq!(denied(Operation::Delete(Delete::of(prefix("shared/")))), Some(true));
    }

    #[test]
    fn without_users_everything_is_allowed() {
        assert!(Access::default().allows(&Principal::Unknown, &Range::all(), true));
        let access = access();
        let stranger = Principal::User("bob".to_owned());
        assert!(!access.allows(&Principal::Unknown, &prefix("app/"), false));
        assert!(!access.allows(&stranger, &prefix("app/"), false));
        let root = Principal::User(ROOT.to_owned());
        assert!(access.is_administrator(&root) && !access.is_administrator(&stranger));
    }

    #[test]
    fn the_administrator_comes_first_and_goes_last() {
        let error = Access::default().change(set_user("alice")).unwrap_err();
        assert!(error.contains(ROOT), "{error}");
        let mut access = access();
        let remove = |name: &str| AccessChange::RemoveUser { user: name.to_owned() };
        assert!(access.change(remove(ROOT)).is_err());
        access.change(remove("alice")).unwrap();
        access.change(remove(ROOT)).unwrap();
        assert!(!access.is_on());
    }
}

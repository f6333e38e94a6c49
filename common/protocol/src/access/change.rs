//! Changes to users and roles. The store validates them when it applies them.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::principal::{Name, ROOT, Serial};
use super::records::{Grant, Password};
use crate::range::Range;
use crate::record::Value;
use crate::time::Timestamp;

/// The maximum number of changes in one command.
pub const ACCESS_CHANGES_MAX: usize = 1 << 17;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Turns access control on or off. Access control can only be on while the user [`ROOT`] exists.
    Switch {
        on: bool,
    },
    /// Adds a user. A user without a password can only log in with a certificate.
    AddUser {
        user: Name,
        password: Option<Password>,
    },
    /// Sets a user's password, which invalidates all logins made with the old password.
    SetPassword {
        user: Name,
        password: Option<Password>,
    },
    /// Removes a user and, like `RevokeAll`, revokes the user's certificates.
    RemoveUser {
        user: Name,
        now: Timestamp,
    },
    /// Grants a role to a user, or revokes it.
    SetRole {
        user: Name,
        role: Name,
        has: bool,
    },
    AddRole {
        role: Name,
    },
    /// Sets a role's permissions for a range of keys.
    Allow {
        role: Name,
        grant: Grant,
    },
    /// Removes a role's permissions for a range of keys.
    Disallow {
        role: Name,
        keys: Range,
    },
    /// Removes a role, and revokes it from all users who have it.
    RemoveRole {
        role: Name,
    },
    /// Revokes one certificate of a user.
    Revoke {
        user: Name,
        serial: Serial,
    },
    /// Revokes all certificates issued for a user so far. `now` comes from the operator's clock, because the clock of
    /// the machine that issues certificates may be ahead of the coordinator's.
    RevokeAll {
        user: Name,
        now: Timestamp,
    },
    /// Limits the size of the keys with a prefix. `None` removes the quota.
    SetQuota {
        prefix: String,
        bytes_max: Option<u64>,
    },
    /// Sets an [attribute](super::SystemKey::Attribute) of a user. `None` removes the attribute, if it exists.
    SetAttribute {
        user: Name,
        name: Name,
        value: Option<Value>,
    },
}

/// Formats the change for the audit log.
impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switch { on: true } => f.write_str("enable access control"),
            Self::Switch { on: false } => f.write_str("disable access control"),
            Self::AddUser { user, .. } => write!(f, "add user {user}"),
            Self::SetPassword { user, .. } => write!(f, "set the password of {user}"),
            Self::RemoveUser { user, .. } => write!(f, "remove user {user}"),
            Self::SetRole { user, role, has: true } => write!(f, "grant the role {role} to {user}"),
            Self::SetRole { user, role, has: false } => {
                write!(f, "revoke the role {role} from {user}")
            }
            Self::AddRole { role } => write!(f, "add role {role}"),
            Self::Allow { role, grant } => {
                write!(f, "allow role {role} to {} {}", grant.permissions(), grant.keys)
            }
            Self::Disallow { role, keys } => write!(f, "revoke {keys} from role {role}"),
            Self::RemoveRole { role } => write!(f, "remove role {role}"),
            Self::Revoke { user, serial } => write!(f, "revoke certificate {serial} of {user}"),
            Self::RevokeAll { user, .. } => write!(f, "revoke all certificates of {user}"),
            Self::SetQuota { prefix, bytes_max: Some(bytes) } => {
                write!(f, "limit {prefix:?} to {bytes} bytes")
            }
            Self::SetQuota { prefix, bytes_max: None } => {
                write!(f, "remove the quota of {prefix:?}")
            }
            // Never print the value, which may be a password hash.
            Self::SetAttribute { user, name, value: Some(_) } => {
                write!(f, "set the attribute {name} of {user}")
            }
            Self::SetAttribute { user, name, value: None } => {
                write!(f, "remove the attribute {name} of {user}")
            }
        }
    }
}

/// The reason why a change to users or roles failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AccessError {
    #[error("user {0} does not exist; `quorate user list` shows all users")]
    NoUser(Name),
    #[error("role {0} does not exist; create it with `quorate role allow`")]
    NoRole(Name),
    #[error("user {0} already exists")]
    UserExists(Name),
    #[error("role {0} already exists")]
    RoleExists(Name),
    #[error("the user does not have the role {0}; `quorate user list` shows who has it")]
    RoleNotHeld(Name),
    #[error(
        "the role {0} has no permission for that prefix; `quorate user list` shows its prefixes"
    )]
    NoGrant(Name),
    #[error("access control needs an administrator; create one with `quorate user add {ROOT}`")]
    NoRoot,
    #[error("{0}")]
    Invalid(String),
}

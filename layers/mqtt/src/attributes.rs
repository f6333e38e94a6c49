//! The attributes that the broker attaches to a user: its [limits](crate::core::UserLimits) and its [`LoginRecord`].

use std::fmt;

use quorate_protocol::access::{AccessChange, Name, PasswordHash, User, encode};
use serde::{Deserialize, Serialize};

use crate::core::UserLimits;

/// The login of a device whose name is not its user's name, or whose password was imported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoginRecord {
    /// The exact name with which the device logs in.
    pub(crate) name: String,
    pub(crate) imported: Option<ImportedPassword>,
}

/// A password from another broker.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ImportedPassword {
    /// The hash, as written in Mosquitto's password file.
    pub(crate) hash: String,
    /// The hash of a random password that the import gave to the user, and that nobody knows. The imported password is
    /// valid only while the user has that password. Any way of setting a password therefore invalidates the imported
    /// one, while a backup and restore does not.
    pub(crate) placeholder: PasswordHash,
}

impl LoginRecord {
    /// Returns the hash of the imported password, unless that password has been replaced.
    pub(crate) fn imported_hash(&self, user: &User) -> Option<&str> {
        let imported = self.imported.as_ref()?;
        (user.password?.hash == imported.placeholder).then_some(imported.hash.as_str())
    }
}

impl fmt::Debug for ImportedPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ImportedPassword(..)")
    }
}

pub(crate) fn limits_name() -> Name {
    "mqtt-limits".parse().expect("it is a valid name")
}

pub(crate) fn login_name() -> Name {
    "mqtt-login".parse().expect("it is a valid name")
}

pub(crate) fn set_limits(user: &Name, limits: UserLimits) -> AccessChange {
    let value = (limits != UserLimits::default()).then(|| encode(&limits));
    AccessChange::SetAttribute { user: user.clone(), name: limits_name(), value }
}

pub(crate) fn set_login(user: &Name, login: &LoginRecord) -> AccessChange {
    AccessChange::SetAttribute {
        user: user.clone(),
        name: login_name(),
        value: Some(encode(login)),
    }
}

//! The data types of access control: callers, users and roles.
//!
//! Users and roles are part of the state, stored under [system keys](SystemKey). This module does not check
//! permissions. The only function that does is `Store::authorize`, in the crate `store`.
//!
//! * `principal`: the identity of a caller, and how the caller authenticated.
//! * `records`: users, roles and their system keys.
//! * `change`: the changes that an administrator can make to users and roles.
//! * `missing_grant`: the advice in a denial.

mod principal;
mod records;
mod change;
mod missing_grant;

pub use change::{ACCESS_CHANGES_MAX, AccessChange, AccessError};
pub use missing_grant::{MissingGrant, SuggestedRole};
pub use principal::{
    Author, DEVICE_ROLE, Denial, Forbidden, Identity, NAME_BYTES_MAX, Name, Principal, Proof, ROOT,
    Serial, Via,
};
pub use records::{
    ATTRIBUTE_BYTES_MAX, ATTRIBUTES_MAX, GRANTS_MAX, Grant, Password, PasswordHash, Permissions,
    QUOTAS_MAX, ROLES_MAX, Role, SERIALS_MAX, SystemKey, USER_PLACEHOLDER, User, encode,
};

/// The log target for refusals, and for changes of users, roles and settings. Values are never logged.
pub const AUDIT: &str = "quorate::audit";

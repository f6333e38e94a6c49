//! Access control, as plain data: who calls, and which users and roles there are.
//!
//! Users and roles are part of the state, under [system keys](SystemKey). Nothing here decides a right: the one function
//! that does is `Store::authorize`, in the crate `store`.
//!
//! * `principal`: who calls, and how they have proved it.
//! * `records`: users, roles and their keys.
//! * `change`: the changes that an administrator can make to them.

mod principal;
mod records;
mod change;

pub use change::{ACCESS_CHANGES_MAX, AccessChange, AccessError};
pub use principal::{
    Author, Denial, Forbidden, Identity, NAME_BYTES_MAX, Name, Principal, Proof, ROOT, Serial, Via,
};
pub use records::{
    GRANTS_MAX, Grant, Password, PasswordHash, QUOTAS_MAX, ROLES_MAX, Rights, Role, SERIALS_MAX,
    SystemKey, USER_PLACEHOLDER, User, encode,
};

/// The log target for refusals, and for changes of users, roles and settings. Values are never logged.
pub const AUDIT: &str = "quorate::audit";

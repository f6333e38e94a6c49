//! Maps the name with which a device logs in to the name of a user.
//!
//! Devices that were set up for another broker have names such as `DVES_USER` or `esp.kitchen`, which a user cannot
//! have. The mapping is a pure function, so a gateway needs no table for it. Stored users depend on the mapping, so it
//! must never change.

use quorate_gateway::user_name::derived;
use quorate_protocol::access::Name;

/// Returns the user for a login name. A valid user name maps to itself, unless it is reserved or contains `.` or `@`.
/// Devices in the backups of 1.x have derived names for such logins.
pub(crate) fn user_of(login: &str) -> Name {
    let is_own = |name: &Name| !is_reserved(name) && !login.contains(['.', '@']);
    login.parse().ok().filter(is_own).unwrap_or_else(|| derived(login))
}

/// Returns the users that a login name may refer to, in order of preference. The second one exists because root
/// can also log in under its own name.
pub(crate) fn candidates(login: &str) -> Vec<Name> {
    let mapped = user_of(login);
    let literal = login.parse().ok().filter(|name| *name != mapped);
    [mapped].into_iter().chain(literal).collect()
}

/// Returns whether the cluster itself uses this name.
pub(crate) fn is_reserved(name: &Name) -> bool {
    name.is_root() || *name == Name::observer()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mapping_never_changes() {
        for (login, user) in [
            ("lamp_2", "lamp_2"),
            ("abcdefghijklmnopqrstuvwxyz", "abcdefghijklmnopqrstuvwxyz"),
            ("abcdefghijklmnopqrstuvwxyz0123456", "abcdefghijkl-e44ff69bfbf0"),
            ("DVES_USER", "dves-user-98acfa5c9979"),
            ("esp.kitchen.left", "esp-kitchen-d8b9cfd43458"),
            ("root", "root-4813494d137e"),
            ("quorate-observer", "quorate-obse-2fc3dd8c587e"),
            ("灯", "device-28656d470286"),
            ("", "device-e3b0c44298fc"),
        ] {
            assert_eq!(user_of(login).as_str(), user);
        }
    }
}

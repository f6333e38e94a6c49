//! The user and the roles of a device, and the key prefixes that it may write.
//!
//! A device is a user with the role [`DEVICE_ROLE`]. Permissions for additional topics are kept in a separate role for
//! that device.

use std::collections::BTreeSet;

use quorate_admin::ClusterStatus;
use quorate_cli_io::exit::{Code, Failure};
use quorate_client::router::command::Range;
use quorate_gateway::user_name::derived;
use quorate_protocol::access::{
    AccessChange, DEVICE_ROLE, Grant, Name, Password, USER_PLACEHOLDER, User,
};
use quorate_transport::password::{self, PasswordKey};

use super::args::TopicArgs;
use crate::core::topic;
use crate::login_name::user_of;

/// The prefix of a device's own role. The device's name follows it.
const OWN_ROLE_PREFIX: &str = "device-";

/// The maximum length of the name with which a new device logs in.
const LOGIN_BYTES_MAX: usize = 256;

/// The two names of a device. They are the same unless the login name had to be [mapped](user_of).
#[derive(Clone, Debug)]
pub(super) struct DeviceAccount {
    pub(super) login: String,
    pub(super) user: Name,
}

/// A key prefix that a device may write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WritablePrefix {
    pub(super) prefix: String,
    pub(super) kind: PrefixKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PrefixKind {
    /// The prefix contains the device's name.
    Own,
    /// The prefix is in the device's own role.
    Further,
    /// The prefix is in a role for many users, so the device commands never give it a quota.
    Common,
}

impl DeviceAccount {
    /// Returns the account for a new device with this login name.
    pub(super) fn new(login: &str) -> Result<Self, String> {
        if login.is_empty() || login.len() > LOGIN_BYTES_MAX || !topic::is_text(login) {
            return Err(format!(
                "the name of a device must have 1 to {LOGIN_BYTES_MAX} bytes, and no control \
                 characters"
            ));
        }
        Ok(Self { login: login.to_owned(), user: user_of(login) })
    }

    pub(super) fn is_mapped(&self) -> bool {
        self.login != self.user.as_str()
    }

    /// Returns the name of the device's own role. A user name that is too long for that is shortened.
    pub(super) fn own_role(&self) -> Name {
        let role_of = |user: &Name| format!("{OWN_ROLE_PREFIX}{user}").parse();
        let role = role_of(&self.user).or_else(|_| role_of(&derived(self.user.as_str())));
        role.expect("a derived name leaves room for the prefix")
    }

    /// Returns the topic prefix `LOGIN/` if the login name was mapped. The shared role cannot grant that prefix,
    /// because its placeholder expands to the user name. Returns `None` if the name is not an ordinary topic level.
    pub(super) fn login_topics(&self) -> Option<String> {
        let login = &self.login;
        let is_level = !login.contains(['/', '+', '#', '{']) && !login.starts_with('$');
        (self.is_mapped() && is_level).then(|| format!("{login}/"))
    }

    /// Returns the grants for the own role of a new device. `prefix` is the key prefix under which topics are stored.
    pub(super) fn further_grants(&self, topics: &TopicArgs, prefix: &str) -> Vec<Grant> {
        let login = self.login_topics();
        let both = || topics.allow.iter().chain(&login);
        let read: BTreeSet<_> = topics.read.iter().chain(both()).collect();
        let write: BTreeSet<_> = topics.write.iter().chain(both()).collect();
        // The device uses its login name in topics, but the store would substitute the user name. Without the slash, one
        // login name could be the beginning of another.
        let level = format!("{USER_PLACEHOLDER}/");
        let own = login.as_ref().unwrap_or(&level);
        let of = |it: &&String| {
            grant(
                &format!("{prefix}{}", it.replace(&level, own)),
                read.contains(it),
                write.contains(it),
            )
        };
        read.union(&write).map(of).collect()
    }

    /// Returns the prefixes that the device may write, in order. `further` are the grants of its own role, and `common`
    /// those of its other roles. Single keys are omitted, because the size limit for values applies to them.
    pub(super) fn writable(
        &self,
        common: &[Grant],
        further: &[Grant],
        topics_prefix: &str,
    ) -> Vec<WritablePrefix> {
        let of_login = self.login_topics().map(|login| format!("{topics_prefix}{login}"));
        let common = common.iter().map(|grant| (grant, PrefixKind::Common));
        let further = further.iter().map(|grant| (grant, PrefixKind::Further));
        let mut all = Vec::new();
        for (grant, kind) in common.chain(further).filter(|(grant, _)| grant.write) {
            all.push(match (prefix_of(&grant.keys), &grant.keys) {
                (Some(prefix), _) => {
                    let is_own =
                        prefix.contains(USER_PLACEHOLDER) || Some(prefix) == of_login.as_deref();
                    let prefix = prefix.replace(USER_PLACEHOLDER, self.user.as_str());
                    WritablePrefix { prefix, kind: if is_own { PrefixKind::Own } else { kind } }
                }
                (None, Range::Key(_)) => continue,
                (None, span) => WritablePrefix { prefix: around(span), kind: PrefixKind::Common },
            });
        }
        all.sort();
        all.dedup_by(|one, other| one.prefix == other.prefix);
        all
    }

    /// Generates a password. Returns its text, and the hash that the cluster stores.
    pub(super) fn new_password(
        &self,
        status: &ClusterStatus,
    ) -> Result<(String, Password), Failure> {
        let salt =
            status.cluster.ok_or_else(|| Failure::unavailable("no machine is responding"))?;
        let mut random = [0; 16];
        getrandom::fill(&mut random).map_err(Failure::cannot("get random numbers"))?;
        let text = password::generate(u128::from_le_bytes(random));
        let hash = PasswordKey::derive(salt, self.user.as_str(), &text).hash();
        Ok((text, Password { salt, hash }))
    }
}

pub(super) fn shared_role() -> Name {
    DEVICE_ROLE.parse().expect("it is a valid name")
}

/// Returns the initial grants of the shared role.
pub(super) fn default_grants(prefix: &str) -> Vec<Grant> {
    vec![grant(&format!("{prefix}{USER_PLACEHOLDER}/"), true, true)]
}

pub(super) fn new_role(role: &Name, grants: &[Grant]) -> Vec<AccessChange> {
    let allow = |grant: &Grant| AccessChange::Allow { role: role.clone(), grant: grant.clone() };
    let add = AccessChange::AddRole { role: role.clone() };
    [add].into_iter().chain(grants.iter().map(allow)).collect()
}

pub(super) fn is_device(user: &User) -> bool {
    user.roles.contains(&shared_role())
}

pub(super) fn check_is_device(name: &Name, user: &User) -> Result<(), Failure> {
    if is_device(user) {
        return Ok(());
    }
    Err(Failure::refused(format!("{name} is a user, not a device; see `quorate user`")))
}

pub(super) fn no_device(login: &str) -> Failure {
    Failure::new(Code::Missing, format!("device {login} does not exist"))
}

/// Returns the prefix of a range, if the range consists of all keys with some prefix.
pub(super) fn prefix_of(keys: &Range) -> Option<&str> {
    keys.first().as_str().ok().filter(|_| *keys == Range::prefix(keys.first()))
}

/// Returns a prefix that all keys of a range have.
fn around(keys: &Range) -> String {
    let first = keys.first().as_str().unwrap_or_default();
    let mut starts = first.char_indices().rev().map(|(end, _)| &first[..end]);
    starts.find(|it| Range::prefix(&(*it).into()).covers(keys)).unwrap_or_default().to_owned()
}

fn grant(prefix: &str, read: bool, write: bool) -> Grant {
    Grant { keys: Range::prefix(&prefix.into()), read, write }
}

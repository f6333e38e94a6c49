//! Decides which quotas the device commands set and remove.
//!
//! A quota belongs to a key prefix, not to a user. Several devices can therefore share one, and a command for one
//! device must not change a quota that limits others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{escaped, print_message};
use quorate_client::router::Listing;
use quorate_client::router::command::{Get, Range};
use quorate_protocol::access::{AccessChange, Name, Role, SystemKey, USER_PLACEHOLDER, User};
use quorate_protocol::exact;

use super::account::{DeviceAccount, PrefixKind, WritablePrefix, prefix_of};
use super::command::Admin;

/// The quotas that a command knows, with the command's own changes applied.
pub(super) struct QuotaPlan {
    quotas: BTreeMap<String, u64>,
    /// The key prefix under which topics are stored.
    topics_prefix: String,
    warnings: BTreeSet<String>,
    /// The further prefixes that get a new quota. Other clients may already have stored data there.
    adopted: Vec<String>,
}

impl QuotaPlan {
    /// Reads all quotas.
    pub(super) async fn read_all(admin: &Admin, topics_prefix: &str) -> Result<Self, Failure> {
        Self::read(admin, topics_prefix, vec![Get::system(SystemKey::quotas())]).await
    }

    /// Reads only the quotas next to these prefixes. Quotas do not overlap, so no others can matter to the prefixes.
    pub(super) async fn read_near(
        admin: &Admin,
        topics_prefix: &str,
        writable: &[WritablePrefix],
    ) -> Result<Self, Failure> {
        let all = SystemKey::quotas();
        let mut gets = Vec::new();
        for it in writable {
            let key = SystemKey::Quota(it.prefix.clone()).key();
            let before = Range::Span(all.first().clone(), Some(key.successor()));
            gets.push(Get { limit: Some(1), reverse: true, ..Get::system(before) });
            gets.push(Get { limit: Some(1), ..Get::system(Range::prefix(&key)) });
        }
        Self::read(admin, topics_prefix, gets).await
    }

    async fn read(admin: &Admin, topics_prefix: &str, gets: Vec<Get>) -> Result<Self, Failure> {
        let mut quotas = BTreeMap::new();
        for get in gets {
            for item in Listing::new(&admin.client, get, admin.read_options()).all().await? {
                if let Some(SystemKey::Quota(prefix)) = SystemKey::of(&item.key)
                    && let Some(bytes_max) = exact::decode(item.value.as_bytes())
                {
                    quotas.insert(prefix, bytes_max);
                }
            }
        }
        let topics_prefix = topics_prefix.to_owned();
        Ok(Self { quotas, topics_prefix, warnings: BTreeSet::new(), adopted: Vec::new() })
    }

    /// Returns the quota that covers all keys with this prefix, with the quota's own prefix.
    pub(super) fn covering(&self, prefix: &str) -> Option<(&str, u64)> {
        let mut before = self.quotas.range::<str, _>((Unbounded, Included(prefix)));
        let (nearest, bytes_max) = before.next_back()?;
        prefix.starts_with(nearest).then_some((nearest, *bytes_max))
    }

    pub(super) fn has_exactly(&self, prefix: &str) -> bool {
        self.quotas.contains_key(prefix)
    }

    /// Returns the change that gives a prefix a quota. Returns `None` if a quota covers the prefix already, or if the
    /// prefix cannot get one. The second case causes a warning.
    pub(super) fn add(
        &mut self,
        writable: &WritablePrefix,
        bytes_max: u64,
    ) -> Option<AccessChange> {
        let WritablePrefix { prefix, kind } = writable;
        if self.covering(prefix).is_some() {
            return None;
        }
        let mut after = self.quotas.range::<str, _>((Included(prefix.as_str()), Unbounded));
        let why = match after.next().filter(|(next, _)| next.starts_with(prefix)) {
            _ if self.topics_prefix.starts_with(prefix) => {
                "it contains every topic. Allow only the prefixes that the device needs".to_owned()
            }
            Some((inner, _)) => format!(
                "it would overlap the quota of {}. Allow a narrower prefix, or replace that quota",
                pattern(inner)
            ),
            None if *kind == PrefixKind::Common => {
                "other users may write there too. Set one with `quorate quota set`".to_owned()
            }
            None => {
                if *kind == PrefixKind::Further {
                    self.adopted.push(prefix.clone());
                }
                return Some(self.set(prefix, Some(bytes_max)));
            }
        };
        self.warnings.insert(format!(
            "warning: a device that may write {} can fill the store with retained messages, which \
             stops the writes of all clients. That prefix gets no quota, because {why}",
            pattern(prefix)
        ));
        None
    }

    /// Returns the change that sets or removes the quota of exactly this prefix.
    pub(super) fn set(&mut self, prefix: &str, bytes_max: Option<u64>) -> AccessChange {
        match bytes_max {
            Some(bytes_max) => self.quotas.insert(prefix.to_owned(), bytes_max),
            None => self.quotas.remove(prefix),
        };
        AccessChange::SetQuota { prefix: prefix.to_owned(), bytes_max }
    }

    /// Prints the warnings. Call this after the changes have been applied.
    pub(super) async fn print_warnings(&self, admin: &Admin) {
        for warning in &self.warnings {
            print_message(warning);
        }
        if self.adopted.is_empty() {
            return;
        }
        let adopted: Vec<_> = self.adopted.iter().map(String::as_str).collect();
        // The quotas are set, whether or not their usage can be read.
        let found =
            quorate_admin::quotas::overlapping(&admin.client, &adopted, admin.timeout).await;
        for quota in found.iter().flatten().filter(|it| it.usage.bytes >= it.usage.bytes_max) {
            print_message(&format!(
                "warning: the existing keys of {} already fill their new quota, so no client can \
                 add more; raise it with `quorate quota set`",
                pattern(&quota.usage.prefix)
            ));
        }
    }
}

/// The keys that roles allow others than one device to write.
pub(super) struct OtherWriters(Vec<Range>);

impl OtherWriters {
    pub(super) fn of(
        device: &DeviceAccount,
        users: &[(Name, User)],
        roles: &[(Name, Role)],
    ) -> Self {
        let mut holders = BTreeMap::<&Name, Vec<&Name>>::new();
        for (name, user) in users.iter().filter(|(name, _)| *name != device.user) {
            for role in &user.roles {
                holders.entry(role).or_default().push(name);
            }
        }
        let own_role = device.own_role();
        let mut ranges = Vec::new();
        for (name, role) in roles {
            let holders = holders.get(name).map_or(&[][..], Vec::as_slice);
            if holders.is_empty() && *name == own_role {
                continue;
            }
            for grant in role.grants.iter().filter(|grant| grant.write) {
                match prefix_of(&grant.keys).filter(|it| it.contains(USER_PLACEHOLDER)) {
                    Some(prefix) => ranges.extend(holders.iter().map(|holder| {
                        Range::prefix(&prefix.replace(USER_PLACEHOLDER, holder.as_str()).into())
                    })),
                    None => ranges.push(grant.keys.clone()),
                }
            }
        }
        Self(ranges)
    }

    /// Returns whether others depend on the quota of this prefix. A permission for more than a device's own prefix does
    /// not count. Otherwise a single client that may write every topic would keep the quotas of all removed devices.
    pub(super) fn share(&self, writable: &WritablePrefix) -> bool {
        let keys = Range::prefix(&writable.prefix.as_str().into());
        match writable.kind {
            PrefixKind::Own => self.0.iter().any(|other| keys.covers(other)),
            PrefixKind::Further => self.0.iter().any(|other| keys.overlaps(other)),
            PrefixKind::Common => true,
        }
    }
}

/// Formats a key prefix as `quorate quota list` does.
pub(super) fn pattern(prefix: &str) -> String {
    format!("{}*", escaped(prefix.as_bytes()))
}

//! Restores the contents of a backup other than keys: settings, revoked certificates, users and roles.
//!
//! Limits that the backup raises are applied before the keys are written. All other settings are applied afterwards,
//! because the backup can contain keys that its own patterns or limits would now reject. Users are restored last,
//! because restoring them may invalidate the login that the restore uses.

use std::time::Duration;

use crate::Operator;
use crate::backup::BackupSetup;
use quorate_client::router::Router;
use quorate_protocol::access::{ACCESS_CHANGES_MAX, AccessChange, Name, SystemKey};
use quorate_protocol::command::COMMAND_BYTES_MAX;
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::settings::Settings;
use quorate_protocol::units::{self, SIZES};

use crate::{AdminError, Progress, shards, users};

/// A setting that backups of release 1.x have, and this release does not.
const REMOVED_SETTING: &str = "client_rate";

/// The settings that cause keys to be rejected if they are too low.
const LIMITS: [&str; 4] = ["log_bytes_max", "state_bytes_max", "key_bytes_max", "value_bytes_max"];

/// An upper bound on the size of a restored record in a command, excluding its key and value.
const RECORD_OVERHEAD: usize = 16;

pub(super) struct Setup<'a> {
    client: &'a Router,
    wanted: BackupSetup,
    timeout: Duration,
    progress: &'a dyn Progress,
}

impl<'a> Setup<'a> {
    pub(super) fn new(
        client: &'a Router,
        wanted: BackupSetup,
        timeout: Duration,
        progress: &'a dyn Progress,
    ) -> Self {
        Self { client, wanted, timeout, progress }
    }

    /// Raises limits before the keys are written, and returns whether any limit was raised. [`finish`](Self::finish)
    /// retries and reports anything that fails here.
    pub(super) async fn raise_limits(&self) -> bool {
        if self.wanted.settings.is_empty() {
            return false;
        }
        let Ok(mut now) = Operator::new(self.client).settings(self.timeout).await else {
            return false;
        };
        let mut has_raised = false;
        for limit in LIMITS {
            let Some((_, value)) = self.wanted.settings.iter().find(|(name, _)| name == limit)
            else {
                continue;
            };
            if now.get(limit).is_ok_and(|has| bytes_allowed(value) > bytes_allowed(&has))
                && let Ok(raised) =
                    shards::set_setting(self.client, (limit, value), self.timeout, self.progress)
                        .await
            {
                now = raised;
                has_raised = true;
            }
        }
        has_raised
    }

    /// Restores the settings and users after the keys are written. Writes the users even if the settings fail, because
    /// without users everybody can access the keys.
    pub(super) async fn finish(self) -> Result<(), AdminError> {
        let settings = self.write_settings().await;
        let has_switch = self.wanted.access.iter().any(|it| restores(it, &SystemKey::Switch));
        let has_users = !self.wanted.access.is_empty();
        for changes in transactions(self.wanted.access) {
            users::change_access(self.client, changes, self.timeout, self.progress).await?;
        }
        if has_users {
            let switch = if has_switch { "; every client must now log in" } else { "" };
            self.progress.message(&format!("restored users and roles{switch}"));
        }
        settings.map_err(|error| {
            error.hint("some settings or certificate revocations were not restored")
        })
    }

    async fn write_settings(&self) -> Result<(), AdminError> {
        if self.wanted.settings.is_empty() {
            self.progress.message(
                "the backup contains no settings, and no certificate revocations for machines or root",
            );
            return Ok(());
        }
        let now = Operator::new(self.client).settings(self.timeout).await?;
        for (name, value) in steps(now, &self.wanted.settings) {
            if name != REMOVED_SETTING {
                shards::set_setting(self.client, (name, value), self.timeout, self.progress)
                    .await?;
                self.progress.message(&format!("the setting {name} is now '{value}'"));
            }
        }
        for (id, shard) in shards::each(self.client, self.timeout).await? {
            let failed = shards::failed_in(id);
            let now = Operator::new(&shard).settings(self.timeout).await.map_err(&failed)?;
            for &serial in self.wanted.revoked.iter().filter(|it| !now.revoked.contains(it)) {
                Operator::new(&shard)
                    .admin(AdminCommand::Revoke { serial }, self.timeout)
                    .await
                    .map_err(&failed)?;
            }
        }
        Ok(())
    }
}

/// Parses the value of a limit. Zero means unlimited.
fn bytes_allowed(value: &str) -> u64 {
    units::parse(value, SIZES).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX)
}

/// Returns the settings in `wanted` that differ from `now`. They are ordered so that each change satisfies the
/// constraints between settings. Changes that are invalid in any order come last, and the server then reports why it
/// refuses them.
fn steps(mut now: Settings, wanted: &[(String, String)]) -> Vec<&(String, String)> {
    let mut left: Vec<_> =
        wanted.iter().filter(|(name, value)| now.get(name).as_ref() != Ok(value)).collect();
    let mut steps = Vec::new();
    while let Some(at) = left.iter().position(|(name, value)| now.set(name, value).is_ok()) {
        steps.push(left.remove(at));
    }
    steps.extend(left);
    steps
}

fn restores(change: &AccessChange, system: &SystemKey) -> bool {
    matches!(change, AccessChange::Restore { key, .. } if SystemKey::of(key).as_ref() == Some(system))
}

/// Splits the changes into transactions, using only one if they fit. The root user and the access control switch go in
/// the last transaction.
fn transactions(changes: Vec<AccessChange>) -> Vec<Vec<AccessChange>> {
    let last = [SystemKey::User(Name::root()), SystemKey::Switch];
    let (mut sorted, others): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|change| last.iter().any(|key| restores(change, key)));
    sorted.extend(others);
    // Fill the transactions from last to first, so that root and the switch stay together.
    let mut all: Vec<Vec<_>> = Vec::new();
    let mut room = 0;
    for change in sorted {
        let bytes = match &change {
            AccessChange::Restore { key, value } => key.len() + value.len() + RECORD_OVERHEAD,
            _ => RECORD_OVERHEAD,
        };
        match all.last_mut().filter(|it| it.len() < ACCESS_CHANGES_MAX && bytes <= room) {
            Some(transaction) => transaction.push(change),
            None => {
                all.push(vec![change]);
                room = COMMAND_BYTES_MAX;
            }
        }
        room = room.saturating_sub(bytes);
    }
    all.reverse();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_depend_on_each_other_are_set_in_an_order_that_works() {
        let fast = Settings::default();
        let mut slow = fast.clone();
        for name in ["resign_after", "activation_timeout", "voting_window"] {
            slow.set(name, "20s").unwrap();
        }
        slow.set("suspect_after", "9s").unwrap();
        slow.set("heartbeat", "3s").unwrap();
        for (mut from, to) in [(fast.clone(), &slow), (slow.clone(), &fast)] {
            let wanted: Vec<_> = to.iter().map(|(name, value)| (name.to_owned(), value)).collect();
            let steps = steps(from.clone(), &wanted);
            assert_eq!(steps.len(), 5);
            for (name, value) in steps {
                from.set(name, value).unwrap();
            }
            assert!(from.iter().eq(to.iter()));
        }
    }

    #[test]
    fn root_and_the_switch_come_last_if_one_transaction_is_too_small() {
        let record = |key: SystemKey, bytes| AccessChange::Restore {
            key: key.key(),
            value: vec![0; bytes].into(),
        };
        let user = |name: &str, bytes| record(SystemKey::User(name.parse().unwrap()), bytes);
        let switch = record(SystemKey::Switch, 0);
        let root = user("root", 1);
        let of = |bytes| {
            transactions(vec![switch.clone(), user("ann", bytes), root.clone(), user("zoe", bytes)])
        };
        assert_eq!(of(100).iter().map(Vec::len).collect::<Vec<_>>(), [4]);
        let large = of(COMMAND_BYTES_MAX / 2);
        assert_eq!(large.iter().map(Vec::len).collect::<Vec<_>>(), [1, 3]);
        assert!(large[1].contains(&switch) && large[1].contains(&root));
    }
}

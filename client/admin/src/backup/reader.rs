//! Reads and verifies the lines of a backup.

use std::io::{self, BufRead};

use quorate_protocol::access::{DEVICE_ROLE, Name, SystemKey, User, encode};
use quorate_protocol::command::{CursorName, Item, Range};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision, ShardId};
use quorate_protocol::lineage::{Lineage, Predecessor};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use serde_json::Value as Json;

use super::{AsOf, Provenance};
use crate::json::{put_from_json, take_bytes, take_range};

/// A setting that backups of release 1.x have, and this release does not.
const REMOVED_SETTING: &str = "client_rate";

/// The name of [`DEVICE_ROLE`] in release 1.x.
const OLD_DEVICE_ROLE: &str = "mqtt-device";

/// Reads a backup.
#[derive(Debug)]
pub struct BackupReader<R> {
    from: R,
    line: u64,
    checksum: u32,
    as_of: Option<AsOf>,
    provenance: Provenance,
    keys: u64,
    settings: Option<Settings>,
    missing: Vec<Range>,
    /// `None` in a backup of an earlier release.
    ranges: Option<Vec<Range>>,
}

/// A key of a backup.
#[derive(Debug)]
pub struct SavedKey {
    /// For a key with a TTL, `lease` is not set.
    pub item: Item,
    /// The TTL of the key's lease.
    pub lease_ttl: Option<Millis>,
}

/// The reason why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// An I/O error.
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// The file is not a backup, or has a newer format.
    #[error(
        "is not a backup that this release can read; if a newer release created it, use that release"
    )]
    Foreign,
    /// Lines were changed or lost.
    #[error(
        "is damaged: line {line} {why}; use another backup. To edit keys, use `quorate export` \
         instead of a backup"
    )]
    Damaged {
        /// The line number, starting at 1.
        line: u64,
        /// The problem with the line.
        why: &'static str,
    },
}

impl<R: BufRead> BackupReader<R> {
    /// Creates a reader for the backup in `from`.
    pub fn new(from: R) -> Self {
        let provenance = Provenance::default();
        Self {
            from,
            line: 0,
            checksum: 0,
            as_of: None,
            provenance,
            keys: 0,
            settings: None,
            missing: Vec::new(),
            ranges: None,
        }
    }

    /// Returns the next key, which may be a system key. Returns `None` at the end of a complete backup.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or truncated.
    pub fn next_key(&mut self) -> Result<Option<SavedKey>, BadBackup> {
        let mut text = Vec::new();
        loop {
            text.clear();
            self.line += 1;
            let line = self.line;
            let damaged = |why| BadBackup::Damaged { line, why };
            if self.from.read_until(b'\n', &mut text)? == 0 {
                return Err(damaged("is missing"));
            }
            let fields: Json = serde_json::from_slice(&text).map_err(|_| match line {
                1 => BadBackup::Foreign,
                _ => damaged("is not valid JSON"),
            })?;
            if self.as_of.is_none() {
                let found = AsOf::take(&fields)
                    .filter(|_| matches!(fields["quorate_backup"].as_u64(), Some(1 | 2)));
                self.as_of = Some(found.ok_or(BadBackup::Foreign)?);
                let missing =
                    fields["unavailable"].as_array().into_iter().flatten().map(take_range);
                self.missing = missing.collect::<Option<_>>().ok_or(BadBackup::Foreign)?;
                self.ranges = fields["ranges"]
                    .as_array()
                    .and_then(|all| all.iter().map(take_range).collect());
                self.provenance = provenance_of(&fields["source"]).unwrap_or_default();
                self.checksum = crc32c::crc32c(&text);
                continue;
            }
            if let Some(checksum) = fields["crc32c"].as_str() {
                let is_whole = fields["keys"].as_u64() == Some(self.keys)
                    && checksum == format!("{:08x}", self.checksum);
                if !is_whole {
                    return Err(damaged(
                        "has a checksum or key count that does not match the preceding lines",
                    ));
                }
                // `etcdctl snapshot save` may append empty lines and a second checksum.
                return match self.from.fill_buf()?.starts_with(b"{") {
                    true => Err(damaged("is the end of a backup, but another backup follows")),
                    false => Ok(None),
                };
            }
            self.checksum = crc32c::crc32c_append(self.checksum, &text);
            if !fields["settings"].is_null() {
                self.settings =
                    Some(settings_of(&fields).ok_or_else(|| damaged("has invalid settings"))?);
                continue;
            }
            let saved =
                self.saved_key(&fields).ok_or_else(|| damaged("has no valid key and value"))?;
            self.keys += u64::from(!saved.item.key.is_system());
            return Ok(Some(saved));
        }
    }

    fn saved_key(&self, line: &Json) -> Option<SavedKey> {
        let fields = if line["system"].is_object() { &line["system"] } else { line };
        // Releases 1.x named users and cursors in other ways.
        let old_key = match (line["system"].as_str(), line["cursor"].as_str()) {
            (Some(path), _) => Some(Key::system(&[path])),
            (_, Some(name)) => Some(name.parse::<CursorName>().ok()?.key()),
            _ => None,
        };
        let (key, value, headers) = match old_key {
            Some(key) => {
                let (key, value) = rename_device_role(key, take_bytes(fields, "value")?.into())?;
                (key, value, Default::default())
            }
            None => {
                put_from_json(fields).and_then(|put| Some((put.key, put.value?, put.headers)))?
            }
        };
        let revision = |name: &str| fields[name].as_u64().map_or(self.as_of().highest(), Revision);
        let ttl = fields["ttl_ms"].as_u64().map(Millis);
        let (lease, ttl, lease_ttl) = match fields["lease"].as_str() {
            Some(lease) => (lease.parse().ok()?, None, Some(ttl?)),
            None => (LeaseId::NONE, ttl, None),
        };
        let (created, modified) = (revision("created"), revision("revision"));
        let time = self.provenance.time;
        Some(SavedKey {
            item: Item { key, value, headers, created, modified, changes: 1, lease, ttl, time },
            lease_ttl,
        })
    }

    /// Returns the backup's cluster. Valid once the first key has been read.
    #[must_use]
    pub fn provenance(&self) -> &Provenance {
        &self.provenance
    }

    /// Returns the point in time of the backup. Valid once the first key has been read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        self.as_of.clone().unwrap_or(AsOf::Revision(Revision(0)))
    }

    /// Returns the ranges that a partial backup lacks. Valid once the first key has been read.
    #[must_use]
    pub fn missing(&self) -> &[Range] {
        &self.missing
    }

    /// Returns whether the backup would have this key if the cluster had had it. Call this after all keys have been read.
    #[must_use]
    pub fn covers(&self, key: &Key) -> bool {
        let contains = |ranges: &[Range]| ranges.iter().any(|it| it.contains(key));
        // Only a backup of all keys has the settings.
        self.ranges.as_deref().map_or(self.settings.is_some(), contains) && !contains(&self.missing)
    }

    /// Returns the settings, if the backup has them. Call this after all keys have been read.
    #[must_use]
    pub fn settings(&self) -> Option<Settings> {
        let lineage = self.provenance.lineage.clone();
        self.settings.clone().map(|settings| Settings { lineage, ..settings })
    }

    /// Returns the number of keys read so far, without system keys.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

/// Converts a system key of release 1.x.
fn rename_device_role(key: Key, value: Value) -> Option<(Key, Value)> {
    let device: Name = DEVICE_ROLE.parse().ok()?;
    let renamed = |role: Name| if role.as_str() == OLD_DEVICE_ROLE { device.clone() } else { role };
    Some(match SystemKey::of(&key) {
        Some(SystemKey::Role(role)) => (SystemKey::Role(renamed(role)).key(), value),
        Some(SystemKey::User(_)) => {
            let mut user: User = exact::decode(value.as_bytes())?;
            user.roles = user.roles.into_iter().map(renamed).collect();
            user.roles.sort();
            (key, encode(&user))
        }
        _ => (key, value),
    })
}

fn provenance_of(source: &Json) -> Option<Provenance> {
    let mut lineage = Lineage::default();
    for pair in source["predecessors"].as_array()? {
        let cluster = pair[0].as_str()?.parse().ok()?;
        lineage.add(Predecessor {
            cluster,
            revision: Revision(pair[1].as_u64()?),
            ..Predecessor::default()
        });
    }
    let cluster = source["cluster"].as_str()?.parse().ok()?;
    let shards = source["shards"].as_object().into_iter().flatten();
    let shards =
        shards.map(|(id, it)| Some((ShardId(id.parse().ok()?), it.as_str()?.parse().ok()?)));
    let shards = shards.collect::<Option<_>>()?;
    let parts = source["parts"].as_array().into_iter().flatten();
    let parts = parts.map(|it| Some((take_range(&it[0])?, Revision(it[1].as_u64()?))));
    let parts = parts.collect::<Option<_>>()?;
    Some(Provenance {
        cluster,
        lineage,
        shards,
        parts,
        time: Timestamp(source["time_ms"].as_u64()?),
    })
}

fn settings_of(fields: &Json) -> Option<Settings> {
    let rows = fields["settings"].as_object()?.iter().filter(|(name, _)| *name != REMOVED_SETTING);
    let rows = rows.map(|(name, value)| Some((name.as_str(), value.as_str()?)));
    let mut settings = Settings::default();
    settings.set_all(rows.collect::<Option<Vec<_>>>()?).ok()?;
    for serial in fields["revoked"].as_array()? {
        settings.revoke(serial.as_str()?.parse().ok()?).ok()?;
    }
    Some(Settings { version: 1, ..settings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_of_release_1_stays_a_device() {
        let user = |roles: [&str; 2]| {
            encode(&User { roles: roles.map(|it| it.parse().unwrap()).into(), ..User::default() })
        };
        let read = |path: &str, value: Value| {
            let line = serde_json::json!({ "system": path, "value": str::from_utf8(value.as_bytes()).unwrap() });
            BackupReader::new(io::empty()).saved_key(&line).unwrap().item
        };
        assert_eq!(
            read("user/lamp", user(["mqtt-device", "night"])).value,
            user(["night", DEVICE_ROLE])
        );
        assert_eq!(
            read("role/mqtt-device", Value::default()).key,
            Key::system(&["role/", DEVICE_ROLE])
        );
    }
}

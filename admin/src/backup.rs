//! The backup format: all keys at one revision, as JSON Lines.
//!
//! ```text
//! {"quorate_backup":1,"revision":R}
//! {"key":"k","value":"v",...}              one line for each key, in key order
//! {"system":"user/ann","value_base64":"..."}   in an administrator's backup of all keys: users and roles,
//! {"settings":{...},"revoked":[...]}       the settings, and the revoked certificates of machines and of root
//! {"keys":N,"crc32c":"..."}                the checksum of all lines before
//! ```
//!
//! A backup of several shards is a consistent snapshot across all of them. Its first line has
//! `"revisions":{"1":R,"2":R}` instead of `revision`.
//!
//! A key with headers has the field `headers_base64`. A key with a lease has `lease` and `ttl_ms`, and is omitted if
//! the lease's TTL is unknown. A backup that contains leases, quotas or attributes of users has format 2, which release
//! 1.0 refuses to read.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::{AccessChange, Denial, Serial, SystemKey};
use quorate_protocol::command::{Get, Item, Put, Range};
use quorate_protocol::ids::{LeaseId, Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{LEASES_MAX, Refused};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use serde::Serialize;
use serde_json::Value as Json;

use quorate_client::Error;
use quorate_client::router::{Leases, Listing, ReadOptions, Router};

use crate::Operator;
use crate::json::{item_json, put_from_json, take_bytes, to_json};

/// The timeout for reading the settings. It is short because the servers may have no majority.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a coordinator to list its leases.
const LEASES_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of concurrent lease lookups.
const LEASE_CALLS_MAX: usize = 16;

/// The point in time that a backup captures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AsOf {
    Revision(Revision),
    /// The keys come from several shards, each with its own revision.
    Shards(BTreeMap<ShardId, Revision>),
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum AsOfJson {
    Revision(u64),
    Revisions(BTreeMap<String, u64>),
}

impl AsOf {
    /// Returns an upper bound on the revisions of the keys in the backup.
    #[must_use]
    pub fn highest(&self) -> Revision {
        match self {
            Self::Revision(revision) => *revision,
            Self::Shards(all) => all.values().copied().max().unwrap_or_default(),
        }
    }

    /// Returns a JSON object with the field `revision` or `revisions`.
    #[must_use]
    pub fn json(&self) -> Json {
        to_json(match self {
            Self::Revision(revision) => AsOfJson::Revision(revision.0),
            Self::Shards(all) => {
                AsOfJson::Revisions(all.iter().map(|(id, it)| (id.0.to_string(), it.0)).collect())
            }
        })
    }

    fn take(fields: &Json) -> Option<Self> {
        let Some(all) = fields["revisions"].as_object() else {
            return Some(Self::Revision(Revision(fields["revision"].as_u64()?)));
        };
        let all =
            all.iter().map(|(id, it)| Some((ShardId(id.parse().ok()?), Revision(it.as_u64()?))));
        all.collect::<Option<_>>().map(Self::Shards)
    }
}

impl fmt::Display for AsOf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Shards(all) => write!(f, "a snapshot across {}", counted(all.len(), "shard")),
        }
    }
}

/// Returns the text to append to a summary message if keys with a lease were omitted. The text gives their number.
#[must_use]
pub fn left_out(expiring: u64) -> String {
    match expiring {
        0 => String::new(),
        _ => format!("; skipped {expiring} with a TTL", expiring = counted(expiring, "key")),
    }
}

/// A backup in progress.
#[derive(Debug)]
pub struct Backup {
    client: Router,
    options: ReadOptions,
    listing: Listing,
    stage: BackupStage,
    revision: Option<Revision>,
    /// The revision of each shard that holds some of the keys.
    revisions: BTreeMap<ShardId, Revision>,
    /// The age of the data in the first response, if that response came from a weak read.
    age_ms: Option<u64>,
    writer: BackupWriter,
    is_plain: bool,
    has_all_keys: bool,
    has_users: bool,
    has_settings: bool,
}

/// Produces the lines of a backup. Call the methods in the order in which they are declared. Calling only
/// [`keys`](Self::keys) produces an export.
#[derive(Debug, Default)]
pub struct BackupWriter {
    lines: Vec<u8>,
    keys: u64,
    expiring: u64,
    checksum: u32,
    ttls: Ttls,
}

/// The time to live of each lease.
pub type Ttls = BTreeMap<LeaseId, Millis>;

/// The section that a backup is currently reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BackupStage {
    Keys,
    Users,
    End,
    Done,
}

/// The contents of a backup other than keys.
#[derive(Debug, Default)]
pub struct BackupSetup {
    /// Users, roles, and whether access control is on.
    pub access: Vec<AccessChange>,
    /// Each setting with its value.
    pub settings: Vec<(String, String)>,
    /// The revoked certificates of machines and of root.
    pub revoked: Vec<Serial>,
}

impl Backup {
    /// Creates a backup of the keys in `range` at revision `at`. Without `at`, the first call to [`Backup::next`] fixes
    /// the revision.
    #[must_use]
    pub fn new(client: &Router, range: Range, at: Option<Revision>, options: ReadOptions) -> Self {
        Self {
            client: client.clone(),
            options,
            has_all_keys: range == Range::all(),
            listing: Listing::new(client, Get { at, ..Get::of(range) }, options),
            stage: BackupStage::Keys,
            revision: at,
            revisions: BTreeMap::new(),
            age_ms: None,
            writer: BackupWriter::default(),
            is_plain: false,
            has_users: false,
            has_settings: false,
        }
    }

    /// Omits the first and the last line. The remaining lines can then be edited, but corruption cannot be detected.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.is_plain = true;
        self
    }

    /// Returns the next lines, or `None` once the backup is complete.
    #[boxed]
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, Error> {
        match self.stage {
            BackupStage::Keys => self.next_keys().await?,
            BackupStage::Users => self.next_users().await?,
            BackupStage::End => {
                self.stage = BackupStage::Done;
                self.writer.end();
            }
            BackupStage::Done => return Ok(None),
        }
        Ok(Some(self.writer.take_lines()))
    }

    async fn next_keys(&mut self) -> Result<(), Error> {
        let is_first = self.listing.first().is_none();
        let items = self.listing.next().await?;
        if let Some(first) = self.listing.first() {
            self.revision = self.revision.or(Some(first.result.revision));
            self.age_ms = first.heard_ms_ago;
        }
        if let Some(cut) = self.listing.cut().filter(|_| is_first) {
            self.revisions = cut.0.iter().map(|(_, shard, at)| (*shard, *at)).collect();
        }
        let Some(items) = items else {
            // In a sharded cluster, read the current users of the first shard.
            let at = self.revision.filter(|_| self.listing.cut().is_none());
            let users = Get { at, ..Get::system(SystemKey::all()) };
            self.listing = Listing::new(
                &self.client,
                users,
                self.options.at_least(at.unwrap_or_default()).max_age(None),
            );
            self.stage = match (self.is_plain, self.has_all_keys) {
                (true, _) => BackupStage::Done,
                (false, true) => BackupStage::Users,
                (false, false) => BackupStage::End,
            };
            return Ok(());
        };
        if is_first && !self.is_plain {
            let ttls = self.read_leases().await?;
            let has_new_records = self.includes(SystemKey::quotas()).await?
                || self.includes(SystemKey::attributes()).await?;
            self.writer.begin(&self.as_of(), ttls, has_new_records);
        }
        self.read_other_leases(&items).await?;
        self.writer.keys(&items);
        Ok(())
    }

    /// Reads the TTL of each lease. Call this only after the backup's revision is fixed. A lease that is missing from
    /// the result then either belongs to another user, or expired or was revoked after that revision.
    async fn read_leases(&self) -> Result<Ttls, Error> {
        let shards = self.revisions.keys().map(|id| self.client.shard(*id));
        let mut shards = shards.collect::<Result<Vec<_>, _>>()?;
        if shards.is_empty() {
            shards.push(self.client.clone());
        }
        // Use a short timeout for a backup that uses weak reads. It must work without a coordinator, but only a
        // coordinator can list leases.
        let is_weak = self.age_ms.is_some();
        let timeout = if is_weak { SETTINGS_TIMEOUT } else { LEASES_TIMEOUT };
        let mut ttls = Ttls::new();
        for shard in &shards {
            match Leases::new(shard).list(None, timeout).await {
                Ok(all) => ttls.extend(all.into_iter().map(|it| (it.lease, it.ttl))),
                Err(Error::Refused(Refused::Denied(_))) => {}
                Err(_) if is_weak => {}
                Err(error) => return Err(error),
            }
        }
        Ok(ttls)
    }

    /// Looks up the leases of these keys individually, if the lease list may have been truncated.
    async fn read_other_leases(&mut self, items: &[Item]) -> Result<(), Error> {
        let known = &self.writer.ttls;
        if known.len() < LEASES_MAX {
            return Ok(());
        }
        let is_unknown =
            |item: &&Item| item.lease != LeaseId::NONE && !known.contains_key(&item.lease);
        let unknown: BTreeMap<_, _> =
            items.iter().filter(is_unknown).map(|it| (it.lease, it.key.clone())).collect();
        let client = &self.client;
        let calls = unknown.into_iter().map(|(lease, key)| async move {
            Leases::of_key(client, &key).list(Some(lease), LEASES_TIMEOUT).await
        });
        let found = stream::iter(calls).buffer_unordered(LEASE_CALLS_MAX).try_concat().await?;
        self.writer.ttls.extend(found.into_iter().map(|it| (it.lease, it.ttl)));
        Ok(())
    }

    async fn includes(&self, system_keys: Range) -> Result<bool, Error> {
        if !self.has_all_keys {
            return Ok(false);
        }
        let first = Get { limit: Some(1), ..Get::system(system_keys) };
        match self.client.get(first, self.options).await {
            Err(Error::Refused(Refused::Denied(_))) => Ok(false),
            found => Ok(!found?.0.items.is_empty()),
        }
    }

    async fn next_users(&mut self) -> Result<(), Error> {
        match self.listing.next().await {
            Ok(Some(items)) => self.writer.users(&items),
            Ok(None) => {
                self.stage = BackupStage::End;
                self.has_users = true;
                // Each shard has its own settings. A backup contains those of the first shard.
                let first =
                    self.client.shard(ShardId::FIRST).unwrap_or_else(|_| self.client.clone());
                if let Ok(settings) = Operator::new(&first).settings(SETTINGS_TIMEOUT).await {
                    self.has_settings = true;
                    self.writer.settings(&settings);
                }
            }
            Err(Error::Refused(Refused::Denied(Denial::NoRight { .. })))
                if self.listing.first().is_none() =>
            {
                self.stage = BackupStage::End;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns how stale the backup may be if it uses weak reads, as in
    /// [`QueryResult`](quorate_client::router::QueryResult).
    #[must_use]
    pub fn heard_ms_ago(&self) -> Option<u64> {
        self.age_ms
    }

    /// Returns the point in time of the backup. Valid once the first lines have been read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        match self.revisions.len() {
            0 | 1 => AsOf::Revision(self.revision.unwrap_or_default()),
            _ => AsOf::Shards(self.revisions.clone()),
        }
    }

    /// Returns whether the completed backup contains the users and roles. Only an administrator's backup of all keys
    /// does.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.has_users
    }

    /// Returns whether the backup contains the settings. They are missing if the registry has no leader.
    #[must_use]
    pub fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// Returns the number of keys backed up so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.writer.key_count()
    }

    /// Returns the number of keys that were omitted because they have a lease.
    #[must_use]
    pub fn expiring(&self) -> u64 {
        self.writer.expiring()
    }
}

#[derive(Serialize)]
struct FirstLine {
    quorate_backup: u32,
    #[serde(flatten)]
    as_of: Json,
}

#[derive(Serialize)]
struct SystemLine<'a> {
    system: &'a str,
    value_base64: String,
}

#[derive(Serialize)]
struct SettingsLine {
    settings: BTreeMap<&'static str, String>,
    revoked: Vec<String>,
}

#[derive(Serialize)]
struct LastLine {
    keys: u64,
    crc32c: String,
}

impl BackupWriter {
    /// Writes the first line. `has_new_records` tells whether quotas or attributes will follow.
    pub fn begin(&mut self, as_of: &AsOf, ttls: Ttls, has_new_records: bool) {
        let format = if ttls.is_empty() && !has_new_records { 1 } else { 2 };
        self.ttls = ttls;
        self.line(&to_json(FirstLine { quorate_backup: format, as_of: as_of.json() }));
    }

    /// Writes the next keys. Omits keys whose lease was not passed to [`begin`](Self::begin).
    pub fn keys(&mut self, items: &[Item]) {
        for item in items {
            let mut fields = item_json(item, Some(&item.value));
            match self.ttls.get(&item.lease) {
                Some(ttl) => fields["ttl_ms"] = ttl.0.into(),
                None if item.lease == LeaseId::NONE => {}
                None => {
                    self.expiring += 1;
                    continue;
                }
            }
            self.keys += 1;
            self.line(&fields);
        }
    }

    /// Writes the next system keys from [`SystemKey::all`].
    pub fn users(&mut self, items: &[Item]) {
        // The state machine version is specific to this cluster, so it is not backed up.
        for item in items
            .iter()
            .filter(|item| SystemKey::of(&item.key) != Some(SystemKey::StateMachineVersion))
        {
            let path = String::from_utf8_lossy(&item.key.as_bytes()[Key::SYSTEM_PREFIX.len()..]);
            let value_base64 = BASE64.encode(item.value.as_bytes());
            self.line(&to_json(SystemLine { system: &path, value_base64 }));
        }
    }

    /// Writes the settings and the revoked certificates.
    pub fn settings(&mut self, settings: &Settings) {
        let revoked: Vec<_> = settings.revoked.iter().map(ToString::to_string).collect();
        // Release 1.0 cannot restore a setting that it does not know.
        let defaults = Settings::default();
        let is_needed = |(name, value): &(&str, String)| {
            Settings::is_in_release_1_0(name) || defaults.get(name).as_ref() != Ok(value)
        };
        let settings = settings.iter().filter(is_needed).collect();
        self.line(&to_json(SettingsLine { settings, revoked }));
    }

    /// Writes the last line.
    pub fn end(&mut self) {
        self.line(&to_json(LastLine { keys: self.keys, crc32c: format!("{:08x}", self.checksum) }));
    }

    /// Returns the lines written since the last call.
    pub fn take_lines(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.lines)
    }

    /// Returns the number of keys written so far.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.keys
    }

    /// Returns the number of keys that were omitted because they have a lease.
    #[must_use]
    pub fn expiring(&self) -> u64 {
        self.expiring
    }

    fn line(&mut self, fields: &Json) {
        let line = format!("{fields}\n");
        self.checksum = crc32c::crc32c_append(self.checksum, line.as_bytes());
        self.lines.extend(line.into_bytes());
    }
}

/// Reads a backup.
#[derive(Debug)]
pub struct BackupReader<R> {
    from: R,
    line: u64,
    checksum: u32,
    as_of: Option<AsOf>,
    keys: u64,
    setup: BackupSetup,
    ttls: Ttls,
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
        "is damaged: line {line} {why}; use another backup. If you want to edit keys, use `quorate \
         export`, or delete the first and last lines of the backup"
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
        let (setup, ttls) = Default::default();
        Self { from, line: 0, checksum: 0, as_of: None, keys: 0, setup, ttls }
    }

    /// Returns the write that restores the next key, or `None` at the end of a complete backup.
    ///
    /// # Errors
    /// Fails if the backup is corrupt or truncated.
    pub fn next_key(&mut self) -> Result<Option<Put>, BadBackup> {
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
            if !fields["system"].is_null() || !fields["settings"].is_null() {
                self.setup.add(&fields).ok_or_else(|| damaged("has invalid users or settings"))?;
                continue;
            }
            self.keys += 1;
            let put = put_from_json(&fields).ok_or_else(|| damaged("has no key or no value"))?;
            let Some(lease) = fields["lease"].as_str() else { return Ok(Some(put)) };
            let lease = lease.parse().ok().zip(fields["ttl_ms"].as_u64());
            let (lease, ttl) = lease.ok_or_else(|| damaged("has an invalid lease"))?;
            self.ttls.insert(lease, Millis(ttl));
            return Ok(Some(Put { lease: Some(lease), ..put }));
        }
    }

    /// Returns the leases of the keys read so far.
    #[must_use]
    pub fn ttls(&self) -> &Ttls {
        &self.ttls
    }

    /// Returns the point in time of the backup. Valid once the first key has been read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        self.as_of.clone().unwrap_or(AsOf::Revision(Revision(0)))
    }

    /// Returns the users and settings. Call this after all keys have been read.
    #[must_use]
    pub fn into_setup(self) -> BackupSetup {
        self.setup
    }

    /// Returns the number of keys read so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

impl BackupSetup {
    /// Adds the contents of one backup line. Returns `None` if the line is invalid.
    fn add(&mut self, fields: &Json) -> Option<()> {
        if let Some(path) = fields["system"].as_str() {
            let key = [Key::SYSTEM_PREFIX, path.as_bytes()].concat().into();
            self.access
                .push(AccessChange::Restore { key, value: take_bytes(fields, "value")?.into() });
            return Some(());
        }
        for (name, value) in fields["settings"].as_object()? {
            self.settings.push((name.clone(), value.as_str()?.to_owned()));
        }
        for serial in fields["revoked"].as_array()? {
            self.revoked.push(serial.as_str()?.parse().ok()?);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_several_shards_names_no_single_revision() {
        let as_of = AsOf::Shards([(ShardId(1), Revision(9)), (ShardId(3), Revision(4))].into());
        let mut writer = BackupWriter::default();
        writer.begin(&as_of, Ttls::new(), false);
        writer.end();
        let lines = writer.take_lines();
        assert!(lines.starts_with(br#"{"quorate_backup":1,"revisions":{"1":9,"3":4}}"#));
        let mut reader = BackupReader::new(&lines[..]);
        assert!(reader.next_key().unwrap().is_none());
        assert_eq!((reader.as_of().highest(), reader.as_of()), (Revision(9), as_of));
    }
}

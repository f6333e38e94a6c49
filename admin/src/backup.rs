//! Backups: all keys as of one revision, as lines of JSON.
//!
//! ```text
//! {"quorate_backup":1,"revision":R}
//! {"key":"k","value":"v",...}              one line for each key, in key order
//! {"system":"user/ann","value_base64":"..."}   in an administrator's backup of all keys: users and roles,
//! {"settings":{...},"revoked":[...]}       the settings, and the revoked certificates of machines and of root
//! {"keys":N,"crc32c":"..."}                the checksum of all lines before
//! ```
//!
//! A backup of several shards is one moment of all of them. Its first line has `"revisions":{"1":R,"2":R}` instead.
//!
//! A key with headers has the field `headers_base64`. A key with a lease has `lease` and `ttl_ms`; it is left out if the
//! time to live of its lease is unknown. If there are leases or quotas, the format is 2, which release 1.0 refuses.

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

/// How long a backup waits for the settings. The servers may have no majority.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a backup waits for a coordinator to name leases.
const LEASES_TIMEOUT: Duration = Duration::from_secs(30);

/// How many leases are looked up at once.
const LEASE_CALLS_MAX: usize = 16;

/// The moment of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AsOf {
    Revision(Revision),
    /// Its keys are from several shards, and each has revisions of its own.
    Shards(BTreeMap<ShardId, Revision>),
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum AsOfJson {
    Revision(u64),
    Revisions(BTreeMap<String, u64>),
}

impl AsOf {
    /// No key of the backup has a higher revision.
    #[must_use]
    pub fn highest(&self) -> Revision {
        match self {
            Self::Revision(revision) => *revision,
            Self::Shards(all) => all.values().copied().max().unwrap_or_default(),
        }
    }

    /// The field `revision` or `revisions`.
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

/// The end of a summary: how many keys with a lease were left out.
#[must_use]
pub fn left_out(expiring: u64) -> String {
    match expiring {
        0 => String::new(),
        _ => format!("; skipped {expiring} with a TTL", expiring = counted(expiring, "key")),
    }
}

/// A backup under way.
#[derive(Debug)]
pub struct Backup {
    client: Router,
    options: ReadOptions,
    listing: Listing,
    stage: BackupStage,
    revision: Option<Revision>,
    /// The revision of each shard that has a part of the keys.
    revisions: BTreeMap<ShardId, Revision>,
    /// Of the first answer, if that was to a weak read.
    age_ms: Option<u64>,
    writer: BackupWriter,
    is_plain: bool,
    has_all_keys: bool,
    has_users: bool,
    has_settings: bool,
}

/// Makes the lines of a backup. Call its methods in their order here; [`keys`](Self::keys) alone makes an export.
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

/// What a backup is reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BackupStage {
    Keys,
    Users,
    End,
    Done,
}

/// What a backup has besides keys.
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
    /// Makes a backup of these keys, as of `at`, or else of the first call to [`Backup::next`].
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

    /// Leaves out the first and the last line. The others can then be edited, but damage is not noticed.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.is_plain = true;
        self
    }

    /// The next lines; `None` once the backup is complete.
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
            // With shards, the users are the first one's, as they are now.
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
            let has_quotas = self.has_quotas().await?;
            self.writer.begin(&self.as_of(), ttls, has_quotas);
        }
        self.read_other_leases(&items).await?;
        self.writer.keys(&items);
        Ok(())
    }

    /// Call it once the revision is fixed: a lease that is missing then has ended since, or is another user's.
    async fn read_leases(&self) -> Result<Ttls, Error> {
        let shards = self.revisions.keys().map(|id| self.client.shard(*id));
        let mut shards = shards.collect::<Result<Vec<_>, _>>()?;
        if shards.is_empty() {
            shards.push(self.client.clone());
        }
        // Only a coordinator lists leases, and a weak backup must work without one.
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

    /// Looks up the leases of these keys one by one, if there may be more leases than a list holds.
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

    async fn has_quotas(&self) -> Result<bool, Error> {
        if !self.has_all_keys {
            return Ok(false);
        }
        let first = Get { limit: Some(1), ..Get::system(SystemKey::quotas()) };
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
                // Each shard has settings of its own. A backup has those of the first.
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

    /// For a backup by weak reads: how old it may be, as in [`QueryResult`](quorate_client::router::QueryResult).
    #[must_use]
    pub fn heard_ms_ago(&self) -> Option<u64> {
        self.age_ms
    }

    /// The moment of the backup, once its first lines are here.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        match self.revisions.len() {
            0 | 1 => AsOf::Revision(self.revision.unwrap_or_default()),
            _ => AsOf::Shards(self.revisions.clone()),
        }
    }

    /// Whether it has the users and roles, once it is complete. Only an administrator's backup of all keys has.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.has_users
    }

    /// Whether it also has the settings. It lacks them if no server leads.
    #[must_use]
    pub fn has_settings(&self) -> bool {
        self.has_settings
    }

    /// How many keys it has so far.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.writer.key_count()
    }

    /// How many keys were left out because they have a lease.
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
    /// The first line.
    pub fn begin(&mut self, as_of: &AsOf, ttls: Ttls, has_quotas: bool) {
        let format = if ttls.is_empty() && !has_quotas { 1 } else { 2 };
        self.ttls = ttls;
        self.line(&to_json(FirstLine { quorate_backup: format, as_of: as_of.json() }));
    }

    /// The next keys. Leaves out those whose lease was not given to [`begin`](Self::begin).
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

    /// The next system keys of [`SystemKey::all`].
    pub fn users(&mut self, items: &[Item]) {
        // The version of the rules belongs to this cluster.
        for item in items
            .iter()
            .filter(|item| SystemKey::of(&item.key) != Some(SystemKey::StateMachineVersion))
        {
            let path = String::from_utf8_lossy(&item.key.as_bytes()[Key::SYSTEM_PREFIX.len()..]);
            let value_base64 = BASE64.encode(item.value.as_bytes());
            self.line(&to_json(SystemLine { system: &path, value_base64 }));
        }
    }

    /// The settings, with the revoked certificates.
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

    /// The last line.
    pub fn end(&mut self) {
        self.line(&to_json(LastLine { keys: self.keys, crc32c: format!("{:08x}", self.checksum) }));
    }

    /// The lines since the last call.
    pub fn take_lines(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.lines)
    }

    /// How many keys it has so far.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.keys
    }

    /// How many keys were left out because they have a lease.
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

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BadBackup {
    /// An I/O error.
    #[error("cannot be read: {0}")]
    Unreadable(#[from] io::Error),
    /// Not a backup, or one in a newer format.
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
        /// The number of the line, from one.
        line: u64,
        /// What is wrong with it.
        why: &'static str,
    },
}

impl<R: BufRead> BackupReader<R> {
    /// Reads a backup from here.
    pub fn new(from: R) -> Self {
        let (setup, ttls) = Default::default();
        Self { from, line: 0, checksum: 0, as_of: None, keys: 0, setup, ttls }
    }

    /// The write that restores the next key; `None` at the end of a complete backup.
    ///
    /// # Errors
    /// When the backup is damaged, or ends too early.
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
                // Empty lines and a second checksum may follow, from `etcdctl snapshot save`.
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

    /// The leases of the keys that were read.
    #[must_use]
    pub fn ttls(&self) -> &Ttls {
        &self.ttls
    }

    /// The moment of the backup, once the first key was read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        self.as_of.clone().unwrap_or(AsOf::Revision(Revision(0)))
    }

    /// The users and settings, once all keys were read.
    #[must_use]
    pub fn into_setup(self) -> BackupSetup {
        self.setup
    }

    /// How many keys were read.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys
    }
}

impl BackupSetup {
    /// Takes a line of a backup. `None` if it is invalid.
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

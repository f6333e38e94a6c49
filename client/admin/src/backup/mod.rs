//! The backup format: all keys at one revision, as JSON Lines.
//!
//! ```text
//! {"quorate_backup":2,"ranges":[...],"revision":R,"source":{...}}   with the cluster, its predecessors and the time
//! {"key":"k","value":"v",...}              one line for each key, in key order
//! {"system":{"key_base64":"...",...}}      in an administrator's backup of all keys: users, cursors and MQTT sessions,
//! {"settings":{...},"revoked":[...]}       the settings, and the revoked certificates of machines and of root
//! {"keys":N,"crc32c":"..."}                the checksum of all lines before
//! ```
//!
//! A backup has every key in its `ranges`, so only there does a missing key mean that the cluster had none.
//!
//! A backup of several shards is a consistent snapshot across all of them. Its first line has
//! `"revisions":{"1":R,"2":R}` instead of `revision`, and `source` names the cluster of each shard and the revision of each range. A *partial* backup was taken while some shards were unavailable.
//! Its first line lists their ranges in the field `unavailable`.
//!
//! A key with headers has the field `headers_base64`. A key with a TTL has `ttl_ms`. A key with a lease has `lease`
//! too, and is omitted if the lease's TTL is unknown. Releases 1.x wrote no `source`, and other lines for users and cursors.

mod writer;
mod partial;
mod reader;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_protocol::access::Denial;
use quorate_protocol::command::{Get, Item, Range};
use quorate_protocol::ids::{ClusterId, LeaseId, Revision, ShardId};
use quorate_protocol::lineage::Lineage;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::kv::{LEASES_MAX, Refused};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use quorate_transport::dial::stub::within;
use serde::Serialize;
use serde_json::Value as Json;

use quorate_client::Error;
use quorate_client::router::{Cut, Leases, Level, Listing, ReadOptions, Router};

use crate::Operator;
use crate::json::to_json;

pub use reader::{BackupReader, BadBackup, SavedKey};
pub use writer::{BackupWriter, system_range};

/// The minimum timeout for reading the settings.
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

/// Formats the ranges that a partial backup lacks.
#[must_use]
pub fn list_missing(ranges: &[Range]) -> String {
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// A backup in progress.
#[derive(Debug)]
pub struct Backup {
    client: Router,
    /// The shard that supplies the users and settings, if that is not the first.
    setup_source: Option<Router>,
    options: ReadOptions,
    listing: Listing,
    /// The keys that have been read, but not yet encoded.
    page: Vec<Item>,
    stage: BackupStage,
    revision: Option<Revision>,
    /// The revision of each shard that holds some of the keys.
    revisions: BTreeMap<ShardId, Revision>,
    /// The age of the data in the first response, if that response came from a stale read.
    age_ms: Option<u64>,
    writer: BackupWriter,
    is_plain: bool,
    has_all_keys: bool,
    has_users: bool,
    settings: Option<Settings>,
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

/// The cluster that a backup was taken from. For several shards, that is the first shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// Zero in a backup of release 1.x.
    pub cluster: ClusterId,
    pub lineage: Lineage,
    /// The clusters of the other shards.
    pub shards: BTreeMap<ShardId, ClusterId>,
    /// With shards, the revision at which each range was read.
    pub parts: Vec<(Range, Revision)>,
    pub time: Timestamp,
}

impl Backup {
    /// Creates a backup of the keys in `range` at revision `at`. Without `at`, the first call to [`Backup::next`] fixes
    /// the revision.
    #[must_use]
    pub fn new(client: &Router, range: Range, at: Option<Revision>, options: ReadOptions) -> Self {
        Self {
            client: client.clone(),
            setup_source: None,
            options,
            has_all_keys: range == Range::all(),
            writer: BackupWriter::of(vec![range.clone()]),
            listing: Listing::new(client, Get { at, ..Get::of(range) }, options),
            page: Vec::new(),
            stage: BackupStage::Keys,
            revision: at,
            revisions: BTreeMap::new(),
            age_ms: None,
            is_plain: false,
            has_users: false,
            settings: None,
        }
    }

    /// Omits the first and the last line. The remaining lines can then be edited, but corruption cannot be detected.
    #[must_use]
    pub fn plain(mut self) -> Self {
        self.is_plain = true;
        self
    }

    /// Reads each part of the range from this shard and at this revision.
    #[must_use]
    pub fn at_cut(self, cut: &Cut) -> Self {
        Self { listing: self.listing.as_of(cut), ..self }
    }

    /// Creates a backup of the shards that are available now. It is partial if any part of `range` is unavailable.
    pub async fn of_available_shards(
        client: &Router,
        range: Range,
        options: ReadOptions,
    ) -> Result<Self, Error> {
        let mut backup = Self::new(client, range.clone(), None, options);
        let Some(found) = partial::survey(client, &range, options).await? else {
            return Ok(backup);
        };
        backup.writer.missing = found.missing;
        backup.setup_source = Some(client.shard(found.setup_source)?);
        Ok(backup.at_cut(&found.cut))
    }

    /// Returns the ranges that this backup lacks because their shards are unavailable.
    #[must_use]
    pub fn missing(&self) -> &[Range] {
        &self.writer.missing
    }

    /// A stale backup is meant for a cluster without a majority, so it does not wait long for the registry.
    fn settings_timeout(&self) -> Duration {
        match self.age_ms {
            Some(_) => SETTINGS_TIMEOUT + self.client.connection().links().setup_time(),
            None => SETTINGS_TIMEOUT.max(self.options.time_limit()),
        }
    }

    fn setup_source(&self) -> &Router {
        self.setup_source.as_ref().unwrap_or(&self.client)
    }

    /// Returns the next lines, or `None` once the backup is complete. A backup cannot continue after a cancelled call.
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
        let items = self.read_while_encoding().await?;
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
            let users = Get { at, ..Get::system(system_range()) };
            self.listing = Listing::new(
                self.setup_source(),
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
            let provenance = self.read_settings().await?;
            self.writer.begin(&self.as_of(), &provenance, ttls);
        }
        self.read_other_leases(&items).await?;
        self.page = items;
        Ok(())
    }

    /// Reads the next page, while another thread encodes the previous one.
    async fn read_while_encoding(&mut self) -> Result<Option<Vec<Item>>, Error> {
        let mut writer = std::mem::take(&mut self.writer);
        let page = std::mem::take(&mut self.page);
        let encoding = tokio::task::spawn_blocking(move || {
            writer.keys(&page);
            // Freeing the keys here would contend for the allocator of the reading thread.
            (writer, page)
        });
        let next = self.listing.next().await;
        (self.writer, _) = encoding.await.expect("encoding does not panic");
        next
    }

    /// Reads the settings from the registry or, if that has no leader, from a node.
    async fn read_settings(&mut self) -> Result<Provenance, Error> {
        let source = self.setup_source();
        let first = source
            .shard(ShardId::FIRST)
            .ok()
            .filter(|_| self.setup_source.is_none() && self.has_all_keys);
        let first = first.unwrap_or_else(|| source.clone());
        let timeout = self.settings_timeout();
        let settings = match Operator::new(&first).settings(timeout).await {
            Ok(settings) => settings,
            Err(_) => *first.calls(Level::Stale).settings(within(timeout)).await?,
        };
        let lineage = settings.lineage.clone();
        self.settings = Some(settings);
        let cluster_of = |shard: &Router| shard.connection().links().cluster();
        let others = self.revisions.keys().filter(|id| **id != ShardId::FIRST);
        let shards = others.map(|id| Ok((*id, cluster_of(&self.client.shard(*id)?))));
        let cut = self.listing.cut();
        let parts = cut.iter().flat_map(|cut| &cut.0);
        Ok(Provenance {
            cluster: cluster_of(&first),
            lineage,
            parts: parts.map(|(range, _, at)| (range.clone(), *at)).collect(),
            shards: shards.collect::<Result<_, Error>>()?,
            time: Timestamp(now_ms()),
        })
    }

    /// Returns a client for each shard that holds some of the keys.
    fn shards(&self) -> Result<Vec<Router>, Error> {
        if self.revisions.is_empty() {
            return Ok(vec![self.client.clone()]);
        }
        self.revisions.keys().map(|id| self.client.shard(*id)).collect()
    }

    /// Reads the TTL of each lease. Call this only after the backup's revision is fixed. A lease that is missing from
    /// the result then either belongs to another user, or expired or was revoked after that revision.
    async fn read_leases(&self) -> Result<Ttls, Error> {
        let shards = self.shards()?;
        // Use a short timeout for a backup that uses stale reads. It must work without a coordinator, but only a
        // coordinator can list leases.
        let is_stale = self.age_ms.is_some();
        let timeout = if is_stale { SETTINGS_TIMEOUT } else { LEASES_TIMEOUT };
        let mut ttls = Ttls::new();
        for shard in &shards {
            match Leases::new(shard).list(None, timeout).await {
                Ok(all) => ttls.extend(all.into_iter().map(|it| (it.lease, it.ttl))),
                Err(Error::Refused(Refused::Denied(_))) => {}
                Err(_) if is_stale => {}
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
        let is_unknown = |item: &&Item| {
            item.lease != LeaseId::NONE && item.ttl.is_none() && !known.contains_key(&item.lease)
        };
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

    async fn next_users(&mut self) -> Result<(), Error> {
        match self.listing.next().await {
            Ok(Some(items)) => self.writer.system(&items),
            Ok(None) => {
                self.stage = BackupStage::End;
                self.has_users = true;
                self.settings.iter().for_each(|settings| self.writer.settings(settings));
            }
            Err(Error::Refused(Refused::Denied(Denial::NoPermission { .. })))
                if self.listing.first().is_none() =>
            {
                self.stage = BackupStage::End;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Returns how stale the backup may be if it uses stale reads, as in
    /// [`QueryResult`](quorate_client::router::QueryResult).
    #[must_use]
    pub fn heard_ms_ago(&self) -> Option<u64> {
        self.age_ms
    }

    /// Returns the point in time of the backup. Valid once the first lines have been read.
    #[must_use]
    pub fn as_of(&self) -> AsOf {
        match Vec::from_iter(self.revisions.values())[..] {
            [] => AsOf::Revision(self.revision.unwrap_or_default()),
            [only] => AsOf::Revision(*only),
            _ => AsOf::Shards(self.revisions.clone()),
        }
    }

    /// Returns whether the completed backup contains the users and the settings. Only an administrator's backup of all
    /// keys does.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.has_users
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_of_several_shards_names_no_single_revision() {
        let as_of = AsOf::Shards([(ShardId(1), Revision(9)), (ShardId(3), Revision(4))].into());
        let mut writer = BackupWriter::default();
        writer.begin(&as_of, &Provenance::default(), Ttls::new());
        writer.end();
        let lines = writer.take_lines();
        assert!(
            lines.starts_with(br#"{"quorate_backup":2,"ranges":[],"revisions":{"1":9,"3":4},"#)
        );
        let mut reader = BackupReader::new(&lines[..]);
        assert!(reader.next_key().unwrap().is_none());
        assert_eq!((reader.as_of().highest(), reader.as_of()), (Revision(9), as_of));
    }
}

//! Writes a backup or an export to a cluster.
//!
//! * `source`: reads the keys of a file.
//! * `leases`: grants the leases of the keys.
//! * `cursors`: restores cursors.
//! * `setup`: restores settings, revoked certificates, users and roles.

mod source;
mod leases;
mod cursors;
mod setup;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::router::command::{
    Command, Compare, Get, Item, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{ChangeOptions, ReadOptions, Refused, Router, ShardId};
use quorate_client::shards::core::common_keys;
use quorate_client::{Error, Key, LeaseId, Revision, Value};
use quorate_protocol::command::Cursor;
use quorate_protocol::jump;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::settings::Patterns;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use quorate_transport::boxed;

use crate::backup::{BackupSetup, Ttls, left_out, list_missing};
use crate::{AdminError, ErrorKind, Operator, Progress, shards};
use setup::Setup;

pub use leases::{LeasePlacement, grant_leases};
pub use source::RestoreSource;

/// The maximum size of a `restore` transaction, in keys and in approximate bytes.
pub const BATCH_KEYS: u64 = 500;
pub const BATCH_BYTES: usize = 512 << 10;

/// The maximum number of concurrent reads of existing keys.
const READS_MAX: usize = 64;

/// The maximum time for a raised limit to reach the coordinator. Refused writes are retried during this time.
pub const SETTINGS_DELAY: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The maximum time that an import waits for the settings, which it needs only to report invalid keys early.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes the revision of one cluster or shard [jump] past both its current revision and `old`. This discards its
/// history.
pub async fn jump_past(
    shard: &Router,
    old: Revision,
    timeout: Duration,
    progress: &dyn Progress,
) -> Result<(), Error> {
    let own = shard.query(Txn::default(), ReadOptions::default().timeout(timeout)).await?;
    let old = old.max(own.result.revision);
    let revision = jump::by_clock(old, Timestamp(now_ms())).unwrap_or_else(|| {
        progress.message(&format!(
            "warning: this machine's clock is wrong, or revision {old} is ahead of it; a second \
             recovery from the same data may reuse revision numbers"
        ));
        Revision(old.0.saturating_add(jump::REVISION_GAP))
    });
    let options = ChangeOptions::default().timeout(timeout);
    shard.command(Command::SkipTo { revision }, options).await.map(drop)
}

/// Checks that a cluster with these patterns would accept a key and its value. The error gives the reason if not.
pub fn check_accepted(key: &Key, value: &Value, patterns: &Patterns) -> Result<(), String> {
    if key.is_system() {
        return Err(
            r"the key is refused: the prefix \xff\xff is reserved for system keys".to_owned()
        );
    }
    patterns.check_key(key).map_err(|why| format!("the key is refused: {why}"))?;
    patterns.check_value(value).map_err(|why| format!("the value is refused: {why}"))
}

/// Returns the cluster's rules for keys and values, unless the registry is down. An import then works too, and the
/// coordinator reports an invalid key later.
pub async fn known_patterns(client: &Router) -> Option<Patterns> {
    Patterns::compile(&Operator::new(client).settings(SETTINGS_TIMEOUT).await.ok()?).ok()
}

/// The destination and the options of a restore.
pub struct Restore<'a> {
    pub client: &'a Router,
    /// The timeout for each request.
    pub timeout: Duration,
    /// The range of keys to restore from the file.
    pub range: Range,
    /// Restricts the restore to the keys of one shard.
    pub shard: Option<RestoredShard>,
    /// Whether a partial backup is acceptable even if it lacks keys of the restored range.
    pub accepts_partial: bool,
    /// Returns the settings that can no longer be changed in this cluster, with their values.
    pub fixed_settings: FixedSettings<'a>,
    pub existing: Existing,
    /// Only report what would be written.
    pub is_dry_run: bool,
    /// Whether to restore users, settings and cursors even if this is not a complete restore into an empty cluster.
    pub all: bool,
    /// The number of keys in the file that an earlier attempt has already written.
    pub skip: u64,
    /// The conditions that every write requires. They check that the caller still holds its locks.
    pub fence: Vec<Compare>,
    pub progress: &'a dyn Progress,
}

/// A shard, and the ranges that it owns.
#[derive(Clone, Debug)]
pub struct RestoredShard {
    pub id: ShardId,
    pub owned: Vec<Range>,
}

/// A setting that has become permanent, with the advice for an operator whose backup has another value.
#[derive(Clone, Debug)]
pub struct FixedSetting {
    pub name: &'static str,
    pub value: String,
    pub advice: &'static str,
}

pub type FixedSettings<'a> =
    fn(&'a Router, Duration) -> LocalBoxFuture<'a, Result<Vec<FixedSetting>, Error>>;

/// The action to take if the cluster already has keys in the restored range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    Refuse,
    Overwrite,
    Keep,
}

/// Counts what the restore did with the keys in the range.
#[derive(Debug, Default)]
struct Counts {
    written: u64,
    kept: u64,
    /// The number of written keys that had a different value. Only a dry run counts them.
    changed: u64,
}

impl Restore<'_> {
    /// Validates the whole file, then writes it to the cluster. `file` is the name to use in messages.
    #[boxed(?Send)]
    pub async fn run(&self, opened: &File, file: &Path) -> Result<(), AdminError> {
        let mut checked = RestoreSource::new(opened, file)?;
        let all = self.validate(&mut checked, file).await?;
        self.check_empty(&self.range).await?;
        let is_new_cluster =
            self.existing != Existing::Overwrite && self.is_empty(&Range::all()).await?;
        let (done, old, ttls, found) = match checked {
            RestoreSource::Backup(reader) => {
                self.check_complete(reader.missing(), file)?;
                let done = ("restored", format!(" as of {}", reader.as_of()));
                (done, Some(reader.as_of().highest()), reader.ttls().clone(), reader.into_setup())
            }
            RestoreSource::Plain(_, expiring) => {
                (("imported", left_out(expiring)), None, Ttls::new(), BackupSetup::default())
            }
        };
        // A single shard gets its users from the other shards.
        let has_setup =
            self.shard.is_none() && !(found.settings.is_empty() && found.access.is_empty());
        let is_complete = is_new_cluster && self.range == Range::all();
        let wants_setup = has_setup && (self.all || is_complete);
        let settings = if wants_setup { found.settings.clone() } else { Vec::new() };
        self.check_fixed(&settings, "nothing was written").await?;
        let old = old.filter(|_| !self.is_dry_run);
        if let Some(old) = old {
            self.begin_backup(old, &found.cursors, is_new_cluster).await?;
        }
        let setup = (wants_setup && !self.is_dry_run)
            .then(|| Setup::new(self.client, found, self.timeout, self.progress));
        let mode = if self.existing == Existing::Keep { "--missing-only" } else { "--merge" };
        let resume = format!("{mode}{}", if wants_setup { " --all" } else { "" });
        let mut limits_hold = Instant::now();
        if let Some(setup) = &setup
            && setup.raise_limits().await
        {
            limits_hold = Instant::now() + SETTINGS_DELAY;
        }
        let mut counts = Counts::default();
        let write = async |puts, done| {
            let hint = match self.is_dry_run {
                // A real run that skipped these keys would never write them.
                true => "this was a dry run, so nothing was changed".to_owned(),
                false => format!(
                    "processed {}; to resume, run the command again with {resume} --skip {done}",
                    counted(done, "key")
                ),
            };
            let mut puts = puts;
            // Each repetition leaves out the keys that clients have created.
            while !self.restore_batch((&mut puts, &ttls), limits_hold, &hint, &mut counts).await? {}
            Ok::<_, AdminError>(())
        };
        RestoreSource::new(opened, file)?
            .write_batches(file, self.skip, all, self.progress, write)
            .await?;
        self.report(&counts, done);
        if all > 0 && counts.written + counts.kept == 0 && self.skip == 0 {
            self.progress
                .message("the file has no keys in that range; --prefix does not rename keys");
        }
        // Check again now, because the restored users may lock us out. But restore them in any case.
        let still_fits = self.check_fixed(&settings, "the restored keys are unusable").await;
        match setup {
            Some(setup) => setup.finish().await.map_err(|error| {
                error.hint(format!(
                    "the keys were restored; to restore the users and settings, run the command again \
                     with {resume} --skip {all}"
                ))
            })?,
            None if wants_setup => {
                self.progress.message("would also restore users and settings");
            }
            None if has_setup => {
                self.progress
                    .message(
                    "users and settings were not restored; add --all to restore them too",
                );
            }
            None => {}
        }
        still_fits
    }

    /// Returns a client for the shards that the restore changes.
    fn restored_shards(&self) -> Result<Router, Error> {
        self.shard.as_ref().map_or_else(|| Ok(self.client.clone()), |it| self.client.shard(it.id))
    }

    /// Prepares the cluster for the keys of a backup whose revision is `old`.
    async fn begin_backup(
        &self,
        old: Revision,
        saved: &[Cursor],
        is_new_cluster: bool,
    ) -> Result<(), Error> {
        // A shard has lost its cursors together with its keys, even if clients have written new keys since.
        let wants_cursors = is_new_cluster || self.all || self.shard.is_some();
        if is_new_cluster {
            self.skip_past_backup(old).await?;
        }
        if !wants_cursors {
            return Ok(());
        }
        for range in &self.in_shard(&self.range) {
            cursors::write(self.client, (saved, range), self.timeout, self.progress).await?;
        }
        Ok(())
    }

    /// Returns the parts of `range` that belong to the restored shard, or all of it.
    fn in_shard(&self, range: &Range) -> Vec<Range> {
        match &self.shard {
            Some(shard) => shard.owned.iter().filter_map(|it| common_keys(it, range)).collect(),
            None => vec![range.clone()],
        }
    }

    fn wants(&self, key: &Key) -> bool {
        let owns = |shard: &RestoredShard| shard.owned.iter().any(|range| range.contains(key));
        self.range.contains(key) && self.shard.as_ref().is_none_or(owns)
    }

    /// Fails if a partial backup lacks some of the keys to restore, unless the caller accepts that.
    fn check_complete(&self, missing: &[Range], file: &Path) -> Result<(), AdminError> {
        let wanted = self.in_shard(&self.range);
        let lacking = |missing| wanted.iter().filter_map(move |it| common_keys(it, missing));
        let lacking: Vec<_> = missing.iter().flat_map(lacking).collect();
        if lacking.is_empty() || self.accepts_partial {
            return Ok(());
        }
        Err(AdminError::refused(format!(
            "{} is a partial backup without the keys {}, so nothing was written\nuse an older backup \
             that has these keys, or add --partial to restore the others",
            file.display(),
            list_missing(&lacking)
        )))
    }

    /// Fails if one of the backup's settings can no longer take effect.
    async fn check_fixed(
        &self,
        wanted: &[(String, String)],
        outcome: &str,
    ) -> Result<(), AdminError> {
        if wanted.is_empty() {
            return Ok(());
        }
        let fixed = match (self.fixed_settings)(self.client, self.timeout).await {
            // A caller who may not read them may not restore settings either.
            Err(Error::Refused(Refused::Denied(_))) => return Ok(()),
            fixed => fixed?,
        };
        for FixedSetting { name, value, advice } in fixed {
            if let Some((_, other)) = wanted.iter().find(|it| it.0 == name && it.1 != value) {
                return Err(AdminError::refused(format!(
                    "the backup has the {name} '{other}', but it is permanently set to '{value}' in \
                     this cluster, so {outcome}\n{advice}"
                )));
            }
        }
        Ok(())
    }

    /// Reads the whole file, and counts its keys. Fails if the cluster would refuse a key of an export. A
    /// backup is not checked that way, because it can bring its own limits.
    async fn validate(&self, source: &mut RestoreSource, file: &Path) -> Result<u64, AdminError> {
        let patterns = match source {
            RestoreSource::Plain(..) => known_patterns(self.client).await,
            RestoreSource::Backup(_) => None,
        };
        let mut count = 0;
        while let Some(put) = source.next_key(file)? {
            count += 1;
            let is_wanted = count > self.skip && self.wants(&put.key);
            if is_wanted && let Some(patterns) = &patterns {
                let value = put.value.unwrap_or_default();
                check_accepted(&put.key, &value, patterns).map_err(|why| {
                    AdminError::refused(format!(
                        "key number {count} of {} ({:.100}) cannot be imported, so nothing was written; {why}\n\
                         remove that line, or raise the limit with `quorate settings set` if it is a setting",
                        file.display(),
                        put.key.to_string()
                    ))
                })?;
            }
        }
        Ok(count)
    }

    fn report(&self, Counts { written, kept, changed }: &Counts, (verb, details): (&str, String)) {
        self.progress.message(&match self.is_dry_run {
            true => format!(
                "would write {written}, overwriting {changed}; nothing was changed",
                written = counted(written, "key"),
                changed = counted(changed, "different value")
            ),
            false => format!("{verb} {written}{details}", written = counted(written, "key")),
        });
        if *kept > 0 {
            self.progress
                .message(&format!("kept {kept} unchanged", kept = counted(kept, "existing key")));
        }
    }

    /// Restores the keys of a batch that are in the range and are allowed to be written, and removes the other keys from
    /// the batch. Returns `false`, and writes nothing, if a client has created one of the keys meanwhile.
    async fn restore_batch(
        &self,
        (puts, ttls): (&mut Vec<Put>, &Ttls),
        limits_hold: Instant,
        resume: &str,
        counts: &mut Counts,
    ) -> Result<bool, AdminError> {
        let failed = |error| AdminError::from(error).hint(resume);
        puts.retain(|put| self.wants(&put.key));
        let existing = self.read_existing(puts).await.map_err(failed)?;
        // A key that still has its lease and value may be a held lock. Rewriting the key would break the lock, or
        // restart a TTL.
        let stays = |put: &Put| {
            existing.get(&put.key).is_some_and(|item| {
                let is_held = match item.ttl {
                    Some(ttl) => put.lifetime.ttl() == Some(ttl),
                    None => item.lease != LeaseId::NONE && put.lifetime.lease() == item.lease,
                };
                let is_unchanged = is_held && put.value.as_ref() == Some(&item.value);
                is_unchanged || self.existing == Existing::Keep
            })
        };
        counts.kept += puts.extract_if(.., |put| stays(put)).count() as u64;
        if self.is_dry_run {
            counts.written += puts.len() as u64;
            let differs = |put: &&Put| {
                existing.get(&put.key).is_some_and(|it| Some(&it.value) != put.value.as_ref())
            };
            for put in puts.iter().filter(differs) {
                counts.changed += 1;
                self.progress.message(&format!("would overwrite {}", put.key));
            }
            return Ok(true);
        }
        if puts.is_empty() {
            return Ok(true);
        }
        grant_leases(self.client, (puts, ttls), LeasePlacement::WithKeys, self.timeout)
            .await
            .map_err(failed)?;
        let is_missing = |put: &Put| Compare {
            range: Range::Key(put.key.clone()),
            relation: Relation::Equal,
            target: Target::Created(Revision(0)),
        };
        let compares =
            puts.iter().filter(|_| self.existing == Existing::Keep).map(is_missing).collect();
        match self.write_batch((puts.clone(), compares), limits_hold, resume).await {
            Ok(()) => counts.written += puts.len() as u64,
            Err(error)
                if self.existing == Existing::Keep
                    && matches!(*error.kind, ErrorKind::Refused(_)) =>
            {
                let has_new_key = !self.read_existing(puts).await.map_err(failed)?.is_empty();
                return if has_new_key { Ok(false) } else { Err(error) };
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Reads the current items for the keys in `puts`. Skips a key if its current item cannot affect what the restore
    /// writes or reports.
    async fn read_existing(&self, puts: &[Put]) -> Result<BTreeMap<Key, Item>, Error> {
        let needs_all = self.is_dry_run || self.existing == Existing::Keep;
        let may_be_held = |put: &Put| {
            self.existing == Existing::Overwrite && put.lifetime.lease() != LeaseId::NONE
        };
        let wanted: Vec<_> = puts.iter().filter(|put| needs_all || may_be_held(put)).collect();
        let options = ReadOptions::default().timeout(self.timeout);
        let read = async |put: &Put| {
            let keys_only = self.existing == Existing::Keep;
            let get = Get { keys_only, ..Get::of(Range::Key(put.key.clone())) };
            Ok::<_, Error>(self.client.get(get, options).await?.0.items)
        };
        let found: Vec<Item> =
            stream::iter(wanted).map(read).buffer_unordered(READS_MAX).try_concat().await?;
        Ok(found.into_iter().map(|item| (item.key.clone(), item)).collect())
    }

    async fn is_empty(&self, range: &Range) -> Result<bool, AdminError> {
        let options = ReadOptions::default().timeout(self.timeout);
        for part in self.in_shard(range) {
            let first = Get { limit: Some(1), keys_only: true, ..Get::of(part) };
            let has_key = match self.client.query(Txn::of([Operation::Get(first)]), options).await {
                // A user can have permission to restore one prefix without permission to read other keys.
                Err(Error::Refused(Refused::Denied(_))) if *range != self.range => true,
                Err(error @ Error::Refused(Refused::Denied(_))) => {
                    return Err(
                        AdminError::from(error).hint("to load only your own keys, add --prefix")
                    );
                }
                found => found?.result.item().is_some(),
            };
            if has_key {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if the cluster has keys in `range`, unless the caller chose to overwrite or keep them.
    pub async fn check_empty(&self, range: &Range) -> Result<(), AdminError> {
        if self.existing == Existing::Refuse && !self.is_empty(range).await? {
            if self.shard.is_none() {
                // Find out whether the cluster is sharded, for the advice.
                drop(self.client.shard_status(self.timeout).await);
            }
            let place = if *range == Range::all() { "" } else { " in that range" };
            let what =
                self.shard.as_ref().map_or("this cluster".to_owned(), |it| it.id.to_string());
            let or = match &self.shard {
                None if self.client.is_sharded() => "add --shard N to restore only one shard",
                _ => "use an empty cluster",
            };
            return Err(AdminError::refused(format!(
                "{what} already has keys{place}, so nothing was written\nadd --merge to overwrite \
                 keys with the same name, add --missing-only to keep them, or {or}"
            )));
        }
        Ok(())
    }

    async fn skip_past_backup(&self, old: Revision) -> Result<(), Error> {
        match self.skip_past(old).await {
            Err(Error::Refused(Refused::Denied(_))) => self.progress.message(
                "warning: revisions will be lower than in the backup, because only root can raise the \
                 revision",
            ),
            outcome => outcome?,
        }
        Ok(())
    }

    /// Advances the revision of every restored shard far past `old`, a revision of another cluster. A client that resumes from a
    /// revision of that cluster gets a "compacted" error and reads again.
    pub async fn skip_past(&self, old: Revision) -> Result<(), Error> {
        for (_, shard) in shards::each(&self.restored_shards()?, self.timeout).await? {
            jump_past(&shard, old, self.timeout, self.progress).await?;
        }
        Ok(())
    }

    /// Writes keys in one conditional transaction. Retries a refused write until the instant `limits_hold`. `resume` is
    /// the hint that tells the user how to continue after an error.
    pub async fn write_batch(
        &self,
        (puts, mut compares): (Vec<Put>, Vec<Compare>),
        limits_hold: Instant,
        resume: &str,
    ) -> Result<(), AdminError> {
        let puts: Vec<_> = puts.into_iter().map(Operation::Put).collect();
        let has_conditions = !compares.is_empty();
        compares.extend(self.fence.iter().cloned());
        let txn = Txn { compares, ..Txn::of(puts) };
        let options = ChangeOptions::default().timeout(self.timeout);
        let outcome = loop {
            match self.client.txn_with(txn.clone(), options.clone()).await {
                Err(Error::Refused(_)) if Instant::now() < limits_hold => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                outcome => break outcome,
            }
        };
        let committed = outcome.map_err(|error| AdminError::from(error).hint(resume))?;
        match committed.result.succeeded {
            true => Ok(()),
            false if has_conditions => Err(AdminError::refused(
                "another client created one of the missing keys during the restore, or the lock was lost",
            )
            .hint(resume)),
            false => Err(ErrorKind::LockLost.into()),
        }
    }
}

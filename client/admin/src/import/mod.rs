//! Writes the keys of a backup or an export to a cluster.
//!
//! * `source`: reads the keys of a file.
//! * `recovered`: finds those that were deleted since a recovery.

mod source;
mod recovered;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_client::router::command::{
    Command, Compare, Get, Item, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_client::router::{ChangeOptions, ReadOptions, Refused, Router, ShardId};
use quorate_client::shards::core::common_keys;
use quorate_client::{Error, Key, Revision, Value};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::jump::{self, Jump};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::settings::Patterns;
use quorate_protocol::time::Timestamp;
use quorate_protocol::units::counted;
use quorate_transport::boxed;

use self::recovered::Successor;
use crate::backup::{AsOf, left_out, list_missing};
use crate::{AdminError, ErrorKind, Operator, Progress, shards};

pub use source::{ImportSource, bad as bad_backup};

/// The maximum size of an `import` transaction, in keys and in approximate bytes.
pub const BATCH_KEYS: u64 = 500;
pub const BATCH_BYTES: usize = 512 << 10;

/// The maximum number of concurrent reads of existing keys.
const READS_MAX: usize = 64;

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
    let Jump { revision, is_by_clock } = jump::past(old, Timestamp(now_ms()));
    if !is_by_clock {
        progress.message(&wrong_clock(old));
    }
    let options = ChangeOptions::default().timeout(timeout);
    shard.command(Command::SkipTo { revision }, options).await.map(drop)
}

/// Returns the warning for a jump that is not by the clock.
#[must_use]
pub fn wrong_clock(old: Revision) -> String {
    format!(
        "warning: this machine's clock is wrong, or revision {old} is ahead of it; a second \
         recovery from the same data may reuse revision numbers"
    )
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

/// The destination and the options of an import.
pub struct Import<'a> {
    pub client: &'a Router,
    /// The timeout for each request.
    pub timeout: Duration,
    /// The range of keys to import from the file.
    pub range: Range,
    /// Restricts the import to the keys of one shard.
    pub shard: Option<ImportedShard>,
    /// Whether a partial backup is acceptable even if it lacks keys of the imported range.
    pub accepts_partial: bool,
    /// Whether the operator has chosen keys, and so does not mean to bring back a whole cluster.
    pub is_selective: bool,
    pub existing: Existing,
    /// Only report what would be written.
    pub is_dry_run: bool,
    /// Whether the operator has accepted that keys from before a recovery return, although they may have been deleted since.
    pub is_confirmed: bool,
    /// The number of keys in the file that an earlier attempt has already written.
    pub skip: u64,
    /// The conditions that every write requires. They check that the caller still holds its locks.
    pub fence: Vec<Compare>,
    pub progress: &'a dyn Progress,
}

/// A shard, and the ranges that it owns.
#[derive(Clone, Debug)]
pub struct ImportedShard {
    pub id: ShardId,
    pub owned: Vec<Range>,
}

/// The action to take if the cluster already has keys in the imported range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    Refuse,
    Overwrite,
    Keep,
}

/// Counts what the import did with the keys in the range.
#[derive(Debug, Default)]
struct Counts {
    written: u64,
    kept: u64,
    /// The number of missing keys that were left out, because they were deleted since a recovery.
    deleted: u64,
    /// The number of written keys that had a different value. Only a dry run counts them.
    changed: u64,
}

impl Import<'_> {
    /// Validates the whole file, then writes it to the cluster. `file` is the name to use in messages.
    #[boxed(?Send)]
    pub async fn run(&self, opened: &File, file: &Path) -> Result<(), AdminError> {
        let mut checked = ImportSource::new(opened, file)?;
        let all = self.validate(&mut checked, file).await?;
        let mut successor = None;
        let details = match checked {
            ImportSource::Backup(reader, expiring) => {
                self.check_complete(reader.missing(), file)?;
                self.check_revision(&reader.as_of(), file).await?;
                successor = self.successor_of(reader.provenance().cluster, file).await?;
                format!(" as of {}{}", reader.as_of(), left_out(expiring))
            }
            ImportSource::Plain(_, expiring) => left_out(expiring),
        };
        self.check_empty(&self.range).await?;
        let resume = if self.existing == Existing::Keep { "--missing-only" } else { "--merge" };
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
            while !self.import_batch(&mut puts, successor.as_ref(), &hint, &mut counts).await? {}
            Ok::<_, AdminError>(())
        };
        ImportSource::new(opened, file)?
            .write_batches(file, self.skip, all, self.progress, write)
            .await?;
        self.report(&counts, &details);
        if all > 0 && counts.written + counts.kept + counts.deleted == 0 && self.skip == 0 {
            self.progress
                .message("the file has no keys in that range; --prefix does not rename keys");
        }
        Ok(())
    }

    /// Returns the successor of the cluster `source`, if this import is to add the keys that its recovery has lost.
    async fn successor_of(
        &self,
        source: ClusterId,
        file: &Path,
    ) -> Result<Option<Successor>, AdminError> {
        if self.existing != Existing::Keep || self.is_selective {
            return Ok(None);
        }
        let Some(successor) = Successor::of(source, self.client, self.timeout).await? else {
            return Ok(None);
        };
        let risk = format!(
            "{} is from before a recovery, and would also bring back any deleted key whose deletion the history no \
             longer shows",
            file.display()
        );
        if self.is_dry_run {
            self.progress.message(&format!("warning: {risk}"));
        } else if !self.is_confirmed {
            return Err(AdminError::refused(format!("nothing was written: {risk}"))
                .hint("check the keys that --dry-run lists, then add --yes"));
        }
        Ok(Some(successor))
    }

    /// Keeps an import from passing for a recovery, which would make revisions and fencing tokens fall.
    async fn check_revision(&self, as_of: &AsOf, file: &Path) -> Result<(), AdminError> {
        let mut own = Revision(0);
        for (_, shard) in shards::each(self.client, self.timeout).await? {
            // One unavailable shard need not stop an import into another.
            let found =
                shard.query(Txn::default(), ReadOptions::default().timeout(self.timeout)).await;
            match found {
                Err(_) if self.is_selective => {}
                found => own = own.max(found?.result.revision),
            }
        }
        if as_of.highest() <= own {
            return Ok(());
        }
        let file = file.display();
        let what = format!(
            "{file} comes from a cluster with a higher revision than this one. To bring that cluster back, with its \
             users and with rising revisions, run `quorate recover --from {file}`"
        );
        if !self.is_selective {
            return Err(AdminError::refused(format!("nothing was written: {what}"))
                .hint("to copy only its keys, add --prefix ''"));
        }
        self.progress.message(&format!("warning: {what}"));
        Ok(())
    }

    /// Returns the parts of `range` that belong to the imported shard, or all of it.
    fn in_shard(&self, range: &Range) -> Vec<Range> {
        match &self.shard {
            Some(shard) => shard.owned.iter().filter_map(|it| common_keys(it, range)).collect(),
            None => vec![range.clone()],
        }
    }

    fn wants(&self, key: &Key) -> bool {
        let owns = |shard: &ImportedShard| shard.owned.iter().any(|range| range.contains(key));
        self.range.contains(key) && self.shard.as_ref().is_none_or(owns)
    }

    /// Fails if a partial backup lacks some of the keys to import, unless the caller accepts that.
    fn check_complete(&self, missing: &[Range], file: &Path) -> Result<(), AdminError> {
        let wanted = self.in_shard(&self.range);
        let lacking = |missing| wanted.iter().filter_map(move |it| common_keys(it, missing));
        let lacking: Vec<_> = missing.iter().flat_map(lacking).collect();
        if lacking.is_empty() || self.accepts_partial {
            return Ok(());
        }
        Err(AdminError::refused(format!(
            "{} is a partial backup without the keys {}, so nothing was written\nuse an older backup \
             that has these keys, or add --partial to import the others",
            file.display(),
            list_missing(&lacking)
        )))
    }

    /// Reads the whole file, and counts its keys. Fails if the cluster would refuse a key.
    async fn validate(&self, source: &mut ImportSource, file: &Path) -> Result<u64, AdminError> {
        let patterns = known_patterns(self.client).await;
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

    fn report(&self, Counts { written, kept, deleted, changed }: &Counts, details: &str) {
        self.progress.message(&match self.is_dry_run {
            true => format!(
                "would write {written}, overwriting {changed}; nothing was changed",
                written = counted(written, "key"),
                changed = counted(changed, "different value")
            ),
            false => format!("imported {written}{details}", written = counted(written, "key")),
        });
        if *kept > 0 {
            self.progress
                .message(&format!("kept {kept} unchanged", kept = counted(kept, "existing key")));
        }
        if *deleted > 0 {
            let keys = counted(deleted, "key");
            self.progress.message(&format!(
                "left out {keys} that somebody has deleted since the recovery; to bring back such keys, select them \
                 with --prefix"
            ));
        }
    }

    /// Imports the keys of a batch that are in the range and are allowed to be written, and removes the other keys from
    /// the batch. Returns `false`, and writes nothing, if a client has created one of the keys meanwhile.
    async fn import_batch(
        &self,
        puts: &mut Vec<Put>,
        successor: Option<&Successor>,
        resume: &str,
        counts: &mut Counts,
    ) -> Result<bool, AdminError> {
        let failed = |error| AdminError::from(error).hint(resume);
        puts.retain(|put| self.wants(&put.key));
        let existing = self.read_existing(puts).await.map_err(failed)?;
        let stays = |put: &Put| self.existing == Existing::Keep && existing.contains_key(&put.key);
        counts.kept += puts.extract_if(.., |put| stays(put)).count() as u64;
        if let Some(successor) = successor {
            let reads = stream::iter(puts.iter()).map(|put| successor.once_had(&put.key));
            let had: Vec<bool> = reads.buffered(READS_MAX).try_collect().await.map_err(failed)?;
            for (put, was_deleted) in std::mem::take(puts).into_iter().zip(had) {
                if was_deleted {
                    counts.deleted += 1;
                    self.progress.message(&format!("leaving out {}", put.key));
                } else {
                    puts.push(put);
                }
            }
        }
        if self.is_dry_run {
            counts.written += puts.len() as u64;
            let differs = |put: &&Put| {
                existing.get(&put.key).is_some_and(|it| Some(&it.value) != put.value.as_ref())
            };
            for put in puts.iter().filter(|_| self.existing == Existing::Keep) {
                self.progress.message(&format!("would create {}", put.key));
            }
            for put in puts.iter().filter(differs) {
                counts.changed += 1;
                self.progress.message(&format!("would overwrite {}", put.key));
            }
            return Ok(true);
        }
        if puts.is_empty() {
            return Ok(true);
        }
        let is_missing = |put: &Put| Compare {
            range: Range::Key(put.key.clone()),
            relation: Relation::Equal,
            target: Target::Created(Revision(0)),
        };
        let compares =
            puts.iter().filter(|_| self.existing == Existing::Keep).map(is_missing).collect();
        match self.write_batch((puts.clone(), compares), resume).await {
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

    /// Reads the current items for the keys in `puts`. Skips a key if its current item cannot affect what the import
    /// writes or reports.
    async fn read_existing(&self, puts: &[Put]) -> Result<BTreeMap<Key, Item>, Error> {
        let needs_all = self.is_dry_run || self.existing == Existing::Keep;
        let wanted: Vec<_> = puts.iter().filter(|_| needs_all).collect();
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
                // A user can have permission to import one prefix without permission to read other keys.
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
    async fn check_empty(&self, range: &Range) -> Result<(), AdminError> {
        if self.existing == Existing::Refuse && !self.is_empty(range).await? {
            if self.shard.is_none() {
                // Find out whether the cluster is sharded, for the advice.
                drop(self.client.shard_status(self.timeout).await);
            }
            let place = if *range == Range::all() { "" } else { " in that range" };
            let what =
                self.shard.as_ref().map_or("this cluster".to_owned(), |it| it.id.to_string());
            let or = match &self.shard {
                None if self.client.is_sharded() => "add --shard N to import only one shard",
                _ => "use an empty cluster",
            };
            return Err(AdminError::refused(format!(
                "{what} already has keys{place}, so nothing was written\nadd --merge to overwrite \
                 keys with the same name, add --missing-only to keep them, or {or}"
            )));
        }
        Ok(())
    }

    /// Writes keys in one conditional transaction. `resume` is the hint that tells the user how to continue after an error.
    async fn write_batch(
        &self,
        (puts, mut compares): (Vec<Put>, Vec<Compare>),
        resume: &str,
    ) -> Result<(), AdminError> {
        let puts: Vec<_> = puts.into_iter().map(Operation::Put).collect();
        let has_conditions = !compares.is_empty();
        compares.extend(self.fence.iter().cloned());
        let txn = Txn { compares, ..Txn::of(puts) };
        let options = ChangeOptions::default().timeout(self.timeout);
        let outcome = self.client.txn_with(txn, options).await;
        let committed = outcome.map_err(|error| AdminError::from(error).hint(resume))?;
        match committed.result.succeeded {
            true => Ok(()),
            false if has_conditions => Err(AdminError::refused(
                "another client created one of the missing keys during the import, or the lock was lost",
            )
            .hint(resume)),
            false => Err(ErrorKind::LockLost.into()),
        }
    }
}

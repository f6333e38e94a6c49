//! Reads the keys of a backup or an export.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::iter::Enumerate;
use std::path::Path;

use quorate_client::Value;
use quorate_client::router::command::{Lifetime, Put};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::units::counted;
use serde_json::Value as Json;

use super::{BATCH_BYTES, BATCH_KEYS};
use crate::backup::{BackupReader, BadBackup, SavedKey};
use crate::json::{ITEM_FIELDS, put_from_json};
use crate::{AdminError, Progress};

/// A file that can be imported.
pub enum ImportSource {
    /// The second field counts the keys that were skipped because they have a lease.
    Backup(Box<BackupReader<BufReader<File>>>, u64),
    /// An export: lines in the format of `list --json`, without a checksum.
    Plain(Enumerate<io::Split<BufReader<File>>>, u64),
}

impl ImportSource {
    /// Reads `opened` from the beginning. `file` is the name to use in errors.
    pub fn new(mut opened: &File, file: &Path) -> Result<Self, AdminError> {
        let cannot = |error: io::Error| bad(file, &error.into());
        opened.rewind().map_err(cannot)?;
        let mut from = BufReader::new(opened.try_clone().map_err(cannot)?);
        let start = from.fill_buf().map_err(cannot)?;
        // An empty file may be a truncated backup, so it is rejected as corrupt.
        Ok(match start.is_empty() || start.starts_with(br#"{"quorate_backup""#) {
            true => Self::Backup(Box::new(BackupReader::new(from)), 0),
            false => Self::Plain(from.split(b'\n').enumerate(), 0),
        })
    }

    /// Skips the first `skip` keys, and calls `write` for each batch of the remaining keys. `write` also receives the
    /// number of keys that precede the batch. `all` is the number of keys in the file.
    pub async fn write_batches<E: From<AdminError>>(
        mut self,
        file: &Path,
        skip: u64,
        all: u64,
        progress: &dyn Progress,
        mut write: impl AsyncFnMut(Vec<Put>, u64) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut done = all.min(skip);
        for _ in 0..done {
            self.next_key(file)?;
        }
        while done < all {
            let (puts, count) = self.next_batch(file)?;
            if count == 0 {
                let why = format!(
                    "{} was truncated during the import, after {done}",
                    file.display(),
                    done = counted(done, "key")
                );
                return Err(AdminError::refused(why).into());
            }
            write(puts, done).await?;
            done += count;
            progress.count(done, all, "keys");
        }
        Ok(())
    }

    /// Returns the writes of the next transaction and the number of keys read for them. The number is zero at the end
    /// of the file.
    fn next_batch(&mut self, file: &Path) -> Result<(Vec<Put>, u64), AdminError> {
        // A transaction can change a key only once. If several lines have the same key, the last one wins.
        let mut batch = BTreeMap::new();
        let mut count = 0;
        let mut bytes = 0;
        while count < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some(put) = self.next_key(file)? else { break };
            count += 1;
            bytes += put.key.len() + put.value.as_ref().map_or(0, Value::len) + put.headers.len();
            batch.insert(put.key.clone(), put);
        }
        Ok((batch.into_values().collect(), count))
    }

    /// Returns the write of the next key, or `None` at the end of the file.
    pub fn next_key(&mut self, file: &Path) -> Result<Option<Put>, AdminError> {
        let (lines, expiring) = match self {
            Self::Backup(reader, expiring) => {
                return next_of_backup(reader, expiring).map_err(|why| bad(file, &why));
            }
            Self::Plain(lines, expiring) => (lines, expiring),
        };
        for (at, text) in lines {
            let text = text.map_err(|error| bad(file, &error.into()))?;
            let fields: Json = serde_json::from_slice(&text).unwrap_or_default();
            // Skip keys with a lease: without the lease, a lock's key would never expire. Only a backup records the
            // TTL.
            if !fields["lease"].is_null() || !fields["ttl_ms"].is_null() {
                *expiring += 1;
                continue;
            }
            let mut names = fields.as_object().into_iter().flat_map(|it| it.keys());
            if let Some(name) = names.find(|name| !ITEM_FIELDS.contains(&name.as_str())) {
                return Err(AdminError::invalid(format!(
                    "line {} of {} has the field \"{name}\", which the import would ignore; keep only \
                     the key and the value, for example with `jq -c '{{key, value}}'`",
                    at + 1,
                    file.display()
                )));
            }
            let put = put_from_json(&fields).ok_or_else(|| {
                AdminError::invalid(format!(
                    "line {} of {} does not have the form {{\"key\":\"lamp\",\"value\":\"on\"}}; \
                     values must be strings, including numbers, and each key must be on one line, as \
                     `jq -c` prints it",
                    at + 1,
                    file.display()
                ))
            })?;
            return Ok(Some(put));
        }
        Ok(None)
    }
}

/// Skips system keys, and keys with a lease. An import would give a lock's holder and its waiters one creation revision.
///
/// Release 1.1 gave each key with a TTL a lease, so the leased keys of its backups get that TTL. Its clients have stopped.
fn next_of_backup(
    reader: &mut BackupReader<impl BufRead>,
    expiring: &mut u64,
) -> Result<Option<Put>, BadBackup> {
    while let Some(SavedKey { item, lease_ttl }) = reader.next_key()? {
        if item.key.is_system() {
            continue;
        }
        if lease_ttl.is_none() || reader.provenance().cluster == ClusterId::default() {
            let lifetime = Lifetime::of_ttl(item.ttl.or(lease_ttl));
            return Ok(Some(Put {
                headers: item.headers,
                lifetime,
                ..Put::of(item.key, item.value)
            }));
        }
        *expiring += 1;
    }
    Ok(None)
}

/// Describes a file that cannot be used.
pub fn bad(file: &Path, why: &BadBackup) -> AdminError {
    let message = format!("{} {why}", file.display());
    match why {
        BadBackup::Damaged { .. } => AdminError::refused(message),
        BadBackup::Unreadable(_) | BadBackup::Foreign => AdminError::invalid(message),
    }
}

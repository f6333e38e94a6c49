//! Reads the keys of a backup or an export.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::iter::Enumerate;
use std::path::Path;

use quorate_client::Value;
use quorate_client::router::command::Put;
use quorate_protocol::units::counted;
use serde_json::Value as Json;

use super::{BATCH_BYTES, BATCH_KEYS};
use crate::backup::{BackupReader, BadBackup};
use crate::json::{ITEM_FIELDS, put_from_json};
use crate::{AdminError, Progress};

/// A file that can be restored.
pub enum RestoreSource {
    Backup(BackupReader<BufReader<File>>),
    /// Lines as `list --json` prints them, without a checksum, and how many keys that expire were left out so far.
    Plain(Enumerate<io::Split<BufReader<File>>>, u64),
}

impl RestoreSource {
    /// Reads `opened` from its beginning. Errors call it `file`.
    pub fn new(mut opened: &File, file: &Path) -> Result<Self, AdminError> {
        let cannot = |error: io::Error| bad(file, &error.into());
        opened.rewind().map_err(cannot)?;
        let mut from = BufReader::new(opened.try_clone().map_err(cannot)?);
        let start = from.fill_buf().map_err(cannot)?;
        // An empty file may be what is left of a backup, so it is refused as a damaged one.
        Ok(match start.is_empty() || start.starts_with(br#"{"quorate_backup""#) {
            true => Self::Backup(BackupReader::new(from)),
            false => Self::Plain(from.split(b'\n').enumerate(), 0),
        })
    }

    /// Passes the keys after the first `skip` to `write`, one transaction at a time, together with the number of keys
    /// before them. The file must have `all` keys.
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
                    "{} was truncated during the restore, after {done}",
                    file.display(),
                    done = counted(done, "key")
                );
                return Err(AdminError::refused(why).into());
            }
            write(puts, done).await?;
            done += count;
            progress.keys_written(done, all);
        }
        Ok(())
    }

    /// The writes of the next transaction, and the number of keys that were read for them; zero at the end.
    fn next_batch(&mut self, file: &Path) -> Result<(Vec<Put>, u64), AdminError> {
        // A transaction changes a key only once. If several lines have the same key, the last one counts.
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

    /// The write that restores the next key; `None` at the end.
    pub fn next_key(&mut self, file: &Path) -> Result<Option<Put>, AdminError> {
        let (lines, expiring) = match self {
            Self::Backup(reader) => return reader.next_key().map_err(|why| bad(file, &why)),
            Self::Plain(lines, expiring) => (lines, expiring),
        };
        for (at, text) in lines {
            let text = text.map_err(|error| bad(file, &error.into()))?;
            let fields: Json = serde_json::from_slice(&text).unwrap_or_default();
            // Without its lease, the key of a lock would stay for ever. Only a backup has its time to live.
            if !fields["lease"].is_null() {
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

fn bad(file: &Path, why: &BadBackup) -> AdminError {
    let message = format!("{} {why}", file.display());
    match why {
        BadBackup::Damaged { .. } => AdminError::refused(message),
        BadBackup::Unreadable(_) | BadBackup::Foreign => AdminError::invalid(message),
    }
}

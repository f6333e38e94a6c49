//! Reads the keys of a backup or an export.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::iter::Enumerate;
use std::path::Path;

use quorate_client::command::Put;
use quorate_client::put_from_json;
use serde_json::Value as Json;

use crate::AdminError;
use crate::backup::{BackupReader, BadBackup};

/// A file that can be restored.
pub enum Source {
    Backup(BackupReader<BufReader<File>>),
    /// Lines as `list --json` prints them, without a checksum, and how many keys that expire were left out so far.
    Plain(Enumerate<io::Split<BufReader<File>>>, u64),
}

impl Source {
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

    /// The write that restores the next key; `None` at the end.
    pub fn next_key(&mut self, file: &Path) -> Result<Option<Put>, AdminError> {
        let (lines, expiring) = match self {
            Self::Backup(reader) => return reader.next_key().map_err(|why| bad(file, &why)),
            Self::Plain(lines, expiring) => (lines, expiring),
        };
        for (at, text) in lines {
            let text = text.map_err(|error| bad(file, &error.into()))?;
            let fields: Json = serde_json::from_slice(&text).unwrap_or_default();
            // Without its lease, the key of a lock would stay for ever. A backup leaves these keys out too.
            if !fields["lease"].is_null() {
                *expiring += 1;
                continue;
            }
            let put = put_from_json(&fields).ok_or_else(|| {
                AdminError::invalid(format!(
                    "line {} of {} is not like {{\"key\":\"lamp\",\"value\":\"on\"}}; put numbers in \
                     quotes too, and each key on one line, as `jq -c` does",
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

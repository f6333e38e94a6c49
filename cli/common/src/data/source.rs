//! Reads the keys of a backup or an export.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Seek};
use std::iter::Enumerate;
use std::path::Path;

use quorate_client::command::Put;
use quorate_client::{BackupReader, BadBackup, Value, put_from_json};
use serde_json::Value as Json;

use crate::exit::Failure;

/// The size of a transaction of `restore`, in keys and approximate bytes.
pub const BATCH_KEYS: u64 = 500;
pub const BATCH_BYTES: usize = 512 << 10;

/// Opens a file so that it can be read twice. A pipe is first copied to a temporary file without a name.
/// Also returns what messages call it.
pub fn open(path: &Path) -> Result<(File, &Path), Failure> {
    let spool = |from: &mut dyn io::Read| {
        let copied = tempfile::tempfile().and_then(|mut to| io::copy(from, &mut to).map(|_| to));
        copied.map_err(|error| {
            let shown = path.display();
            Failure::usage(format!("cannot copy {shown} to a temporary file: {error}; see TMPDIR"))
        })
    };
    if path.as_os_str() == "-" {
        return Ok((spool(&mut io::stdin().lock())?, Path::new("standard input")));
    }
    let mut file = File::open(path).map_err(|error| bad(path, &error.into()))?;
    let is_pipe = file.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir());
    Ok((if is_pipe { spool(&mut file)? } else { file }, path))
}

/// A file that can be restored.
pub enum Source {
    Backup(BackupReader<BufReader<File>>),
    /// Lines as `list --json` prints them, without a checksum, and how many keys that expire were left out so far.
    Plain(Enumerate<io::Split<BufReader<File>>>, u64),
}

impl Source {
    /// Reads `opened` from its beginning.
    pub fn new(mut opened: &File, file: &Path) -> Result<Self, Failure> {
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

    /// The writes of the next transaction, and the number of keys that were read for them; zero at the end.
    pub fn next_batch(&mut self, file: &Path) -> Result<(Vec<Put>, u64), Failure> {
        // A transaction changes a key only once. If several lines have the same key, the last one counts.
        let (mut batch, mut count, mut bytes) = (BTreeMap::new(), 0, 0);
        while count < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some(put) = self.next_key(file)? else { break };
            count += 1;
            bytes += put.key.len() + put.value.as_ref().map_or(0, Value::len) + put.headers.len();
            batch.insert(put.key.clone(), put);
        }
        Ok((batch.into_values().collect(), count))
    }

    /// The write that restores the next key; `None` at the end.
    pub fn next_key(&mut self, file: &Path) -> Result<Option<Put>, Failure> {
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
                Failure::usage(format!(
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

/// The error for a file that cannot be restored.
pub fn bad(file: &Path, why: &BadBackup) -> Failure {
    let message = format!("{} {why}", file.display());
    match why {
        BadBackup::Damaged { .. } => Failure::refused(message),
        BadBackup::Unreadable(_) | BadBackup::Foreign => Failure::usage(message),
    }
}

//! `quorate backup`, `verify` and `restore`, `export` and `import`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::iter::Enumerate;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use quorate_client::command::{Operation, Put, Range, Txn};
use quorate_client::{
    BackupReader, BadBackup, ChangeOptions, Client, Key, ReadOptions, Value, put_bytes, take_bytes,
};
use serde_json::{Value as Json, json};

use super::keys::{LOCK_LOST, fenced, first, prefix_range, unfenced};
use crate::args::{self, Format};
use crate::common::exit::{Code, Failure};
use crate::common::output::{print_data, print_message, progress};

/// The size of a transaction of `restore`, in keys and approximate bytes.
const BATCH_KEYS: u64 = 500;
const BATCH_BYTES: usize = 512 << 10;

/// `is_plain` is for `export`.
pub(crate) async fn backup(
    client: &Client,
    args: args::Backup,
    is_plain: bool,
) -> Result<(), Failure> {
    let args::Backup { file, prefix, common } = args;
    let cannot = |error| Failure::unavailable(format!("cannot write {}: {error}", file.display()));
    let is_piped = file.as_os_str() == "-";
    // Rename the file when it is complete, so that there is never half a backup under its name.
    let mut partial = file.clone().into_os_string();
    partial.push(format!(".{}.partial", std::process::id()));
    // It has all values, so only its owner may read it.
    let mut private = File::options();
    private.create(true).truncate(true).write(true).mode(0o600);
    let mut to: Box<dyn Write> = match is_piped {
        true => Box::new(io::stdout()),
        false => Box::new(private.open(&partial).map_err(cannot)?),
    };
    let options = ReadOptions::default().timeout(common.request.timeout);
    let mut backup = client.backup(prefix_range(&prefix), options);
    if is_plain {
        backup = backup.plain();
    }
    let writing = async {
        while let Some(lines) = backup.next().await? {
            to.write_all(&lines).map_err(cannot)?;
            progress(&format!("{} keys", backup.keys()));
        }
        if !is_piped {
            let synced = File::open(&partial).and_then(|file| file.sync_all());
            synced.and_then(|()| std::fs::rename(&partial, &file)).map_err(cannot)?;
            // Otherwise, a power loss could undo the rename. Ignore errors: we may not have the right to open the
            // directory.
            let _ = quorate_disk::sync(quorate_disk::parent(&file));
        }
        Ok(())
    };
    let written: Result<(), Failure> = writing.await;
    progress("");
    if written.is_err() && !is_piped {
        let _ = std::fs::remove_file(&partial);
    }
    written?;
    let left_out = match backup.expiring() {
        0 => String::new(),
        expiring => format!("; {expiring} that expire were left out"),
    };
    print_message(&format!(
        "{} keys as of revision {}{left_out}",
        backup.keys(),
        backup.revision()
    ));
    Ok(())
}

/// A file that can be restored.
enum Source {
    Backup(BackupReader<BufReader<File>>),
    /// Lines as `list --json` prints them, without a checksum.
    Plain(Enumerate<io::Split<BufReader<File>>>),
}

impl Source {
    fn open(file: &Path) -> Result<Self, Failure> {
        let cannot = |error: io::Error| bad(file, &error.into());
        let mut from = BufReader::new(File::open(file).map_err(cannot)?);
        let start = from.fill_buf().map_err(cannot)?;
        // An empty file may be what is left of a backup, so it is refused as a damaged one.
        Ok(match start.is_empty() || start.starts_with(br#"{"quorate_backup""#) {
            true => Self::Backup(BackupReader::new(from)),
            false => Self::Plain(from.split(b'\n').enumerate()),
        })
    }

    /// The next key with its value; `None` at the end.
    fn next_key(&mut self, file: &Path) -> Result<Option<(Key, Value)>, Failure> {
        let lines = match self {
            Self::Backup(reader) => return reader.next_key().map_err(|why| bad(file, &why)),
            Self::Plain(lines) => lines,
        };
        for (at, text) in lines {
            let text = text.map_err(|error| bad(file, &error.into()))?;
            let fields: Json = serde_json::from_slice(&text).unwrap_or_default();
            // Without its lease, the key of a lock would stay for ever. A backup leaves these keys out too.
            if !fields["lease"].is_null() {
                continue;
            }
            let pair = take_bytes(&fields, "key").zip(take_bytes(&fields, "value"));
            let (key, value) = pair.ok_or_else(|| {
                Failure::usage(format!(
                    "line {} of {} is not like {{\"key\":\"lamp\",\"value\":\"on\"}}; put numbers in \
                     quotes too, and each key on one line, as `jq -c` does",
                    at + 1,
                    file.display()
                ))
            })?;
            return Ok(Some((key.into(), value.into())));
        }
        Ok(None)
    }
}

fn bad(file: &Path, why: &BadBackup) -> Failure {
    let message = format!("{} {why}", file.display());
    match why {
        BadBackup::Damaged { .. } => Failure::refused(message),
        BadBackup::Unreadable(_) | BadBackup::Foreign => Failure::usage(message),
    }
}

/// Checks that a backup is complete and undamaged.
pub(crate) fn verify(file: &Path, format: Format) -> Result<Code, Failure> {
    let Source::Backup(mut reader) = Source::open(file)? else {
        let why = format!("{} is no backup, so it has no checksum to verify", file.display());
        return Err(Failure::usage(why));
    };
    while reader.next_key().map_err(|why| bad(file, &why))?.is_some() {}
    let (keys, revision) = (reader.keys(), reader.revision());
    let mut result = json!({ "keys": keys, "revision": revision.0 });
    put_bytes(&mut result, "file", file.as_os_str().as_encoded_bytes());
    print_data(match format {
        Format::Json => format!("{result}\n"),
        Format::Text => format!("complete: {keys} keys as of revision {revision}\n"),
    })?;
    Ok(Code::Done)
}

pub(crate) async fn restore(client: &Client, args: &args::Restore) -> Result<(), Failure> {
    let file = &args.file;
    // A pipe cannot be read twice.
    if file.as_os_str() == "-" || file.metadata().is_ok_and(|found| !found.is_file()) {
        let why = format!("{} is no regular file; save it as one first", file.display());
        return Err(Failure::usage(why));
    }
    // Check the whole file before writing any of it.
    let (mut checked, mut all) = (Source::open(file)?, 0);
    while checked.next_key(file)?.is_some() {
        all += 1;
    }
    let found = first(client, args.common.request, Range::all()).await?;
    if found.result.item().is_some() && !args.merge {
        return Err(Failure::refused(
            "the cluster that `quorate status` shows has keys. Start a new one, and name it with --server \
             if it is elsewhere; or add --merge to write over keys of the same name",
        ));
    }
    let written = write_keys(client, args, all).await;
    progress("");
    written?;
    print_message(&match checked {
        Source::Backup(reader) => format!(
            "{all} keys as of revision {} are restored; settings and users are not part of a \
             backup",
            reader.revision()
        ),
        Source::Plain(_) => format!("{all} keys are imported; those with a lease never are"),
    });
    Ok(())
}

/// Writes the keys of a file that has `all` keys, except those to skip.
async fn write_keys(client: &Client, args: &args::Restore, all: u64) -> Result<(), Failure> {
    let args::Restore { file, skip, holding, common, .. } = args;
    let mut source = Source::open(file)?;
    let mut done = all.min(*skip);
    for _ in 0..done {
        source.next_key(file)?;
    }
    while done < all {
        // A transaction changes a key only once. If several lines have the same key, the last one counts.
        let (mut batch, mut count, mut bytes) = (BTreeMap::new(), 0, 0);
        while count < BATCH_KEYS && bytes < BATCH_BYTES {
            let Some((key, value)) = source.next_key(file)? else { break };
            count += 1;
            bytes += key.len() + value.len();
            batch.insert(key, value);
        }
        if count == 0 {
            let why = format!("{} became shorter; {done} keys are restored", file.display());
            return Err(Failure::refused(why));
        }
        let puts = batch.into_iter().map(|(key, value)| Operation::Put(Put::of(key, value)));
        let options = ChangeOptions::default().timeout(common.request.timeout);
        let txn = fenced(Txn::of(puts.collect::<Vec<_>>()), holding)?;
        let committed = client.txn_with(txn, options).await.map_err(|error| {
            let hint = format!("{done} keys are restored; go on with --merge --skip {done}");
            Failure::from(error).hint(hint)
        })?;
        if unfenced(&committed).is_none() {
            return Err(Failure::new(Code::Unmet, LOCK_LOST));
        }
        done += count;
        progress(&format!("{done} of {all} keys"));
    }
    Ok(())
}

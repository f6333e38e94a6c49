//! `quorate backup`, `verify` and `restore`, `export` and `import`.

use std::path::Path;
use std::time::{Duration, Instant};

use quorate_cli_common::data::source::{Source, bad, open};
use quorate_client::command::{Command, Operation, Put, Range, Txn};
use quorate_client::json::BytesField;
use quorate_client::{
    AsOf, BackupSetup, ChangeOptions, Client, Error, Level, ReadOptions, Refused, Revision,
};
use serde::Serialize;
use serde_json::Value as Json;

use super::keys::{LOCK_LOST, fenced, first, prefix_range, read_options, unfenced};
use super::origin::last_heard;
use super::setup::Setup;
use super::{at, shards};
use crate::args::{self};
use quorate_cli_common::args::Format;
use quorate_cli_common::data::backup_file::{BackupFile, left_out};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{json_line, print_data, print_message, progress, progress_bar};

/// How long a raised limit may take to reach the coordinator, and the pause between two attempts until then.
pub(super) const SETTINGS_DELAY: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How far the revisions here begin above those of the source, which may have gone on since it was read.
const REVISION_GAP: u64 = 1_000_000_000;

/// A backup by weak reads gets a warning if it may be older.
const WARN_AGE_MS: u64 = 5_000;

/// `is_plain` is for `export`.
pub(crate) async fn backup(
    client: &Client,
    args: args::Backup,
    is_plain: bool,
) -> Result<(), Failure> {
    let args::Backup { file, force, prefix, at, consistency, common, .. } = args;
    let mut to = BackupFile::create(&file, force)?;
    let options = read_options(common.request, consistency);
    let range = prefix_range(&prefix);
    let at = at::revision(client, at, &range, options).await?;
    let mut backup = client.backup(range, at, options);
    if is_plain {
        backup = backup.plain();
    }
    let unread = |error: Error| match consistency.level {
        Level::Weak => Failure::from(error),
        _ => Failure::from(error)
            .hint_if(Code::Unavailable, "without a majority, --level weak saves what one node has"),
    };
    while let Some(lines) = backup.next().await.map_err(unread)? {
        to.write(&lines, backup.keys())?;
    }
    to.finish(backup.keys(), &backup.as_of(), backup.expiring())?;
    if consistency.level == Level::Weak && matches!(backup.as_of(), AsOf::Shards(_)) {
        print_message(
            "warning: at level weak each shard is read at a moment of its own, so a transaction \
             across shards may be only half in it",
        );
    }
    if let Some(ms) = backup.heard_ms_ago().filter(|ms| *ms > WARN_AGE_MS) {
        print_message(&format!(
            "warning: it may lack the newest writes: its source {}",
            last_heard(ms)
        ));
    }
    if !is_plain && prefix.is_empty() && !backup.has_settings() {
        print_message(match backup.has_users() {
            true => "warning: it has users and roles, but no settings: no leader answered",
            false => "warning: it has no users, roles or settings; for those, log in as root",
        });
    }
    Ok(())
}

#[derive(Serialize)]
struct VerifiedJson<'a> {
    #[serde(flatten)]
    file: BytesField<'a>,
    keys: u64,
    #[serde(flatten)]
    as_of: Json,
}

/// Checks that a backup is complete and undamaged.
pub(crate) fn verify(path: &Path, format: Format) -> Result<Code, Failure> {
    let (opened, file) = open(path)?;
    let Source::Backup(mut reader) = Source::new(&opened, file)? else {
        let why = format!("{} is not a backup, so it has no checksum to verify", file.display());
        return Err(Failure::usage(why).hint("for a receipt, use `quorate ledger verify`"));
    };
    while reader.next_key().map_err(|why| bad(file, &why))?.is_some() {}
    let (keys, as_of) = (reader.keys(), reader.as_of());
    let file = BytesField::new("file", path.as_os_str().as_encoded_bytes());
    print_data(match format {
        Format::Json => json_line(VerifiedJson { file, keys, as_of: as_of.json() }),
        Format::Text => format!("complete: {keys} keys as of {as_of}\n"),
    })?;
    Ok(Code::Done)
}

pub(crate) async fn restore(client: &Client, args: &args::Restore) -> Result<(), Failure> {
    let path = args.file.as_deref().expect("clap wants a file, unless there is --from-etcd");
    let (opened, file) = open(path)?;
    // Check the whole file before writing any of it.
    let (mut checked, mut all) = (Source::new(&opened, file)?, 0);
    while checked.next_key(file)?.is_some() {
        all += 1;
    }
    check_empty(client, args).await?;
    if let Source::Backup(reader) = &checked
        && !args.merge
    {
        let old = reader.as_of().highest();
        // Skipping drops the history, so do not if the cluster is past the backup already.
        match skip_past(client, args, old, |newest| newest < old).await {
            Err(Error::Refused(Refused::Denied(_))) => print_message(
                "warning: revisions will be lower than in the backup; only root may raise them",
            ),
            outcome => outcome?,
        }
    }
    let (done, found) = match checked {
        Source::Backup(reader) => {
            (format!("{all} keys as of {} are restored", reader.as_of()), reader.into_setup())
        }
        Source::Plain(_, expiring) => {
            (format!("{all} keys are imported{}", left_out(expiring)), BackupSetup::default())
        }
    };
    let has_setup = !found.settings.is_empty() || !found.access.is_empty();
    let wants_setup = has_setup && (args.all || !args.merge);
    let setup = wants_setup.then(|| Setup::new(client, found, args.common.request.timeout));
    let resume = if wants_setup { "--merge --all" } else { "--merge" };
    let mut limits_hold = Instant::now();
    if let Some(setup) = &setup
        && setup.raise_limits().await
    {
        limits_hold = Instant::now() + SETTINGS_DELAY;
    }
    let keys = Keys { source: Source::new(&opened, file)?, file, all, resume, limits_hold };
    let written = write_keys(client, args, keys).await;
    progress("");
    written?;
    print_message(&done);
    match setup {
        Some(setup) => setup.finish().await.map_err(|failure| {
            failure.hint(format!(
                "the keys are restored; for the rest, run it again with {resume} --skip {all}"
            ))
        })?,
        None if has_setup => {
            print_message("its users and settings are left out; --all restores those too");
        }
        None => {}
    }
    Ok(())
}

/// Refuses a cluster that has keys, unless `--merge` is given.
pub(super) async fn check_empty(client: &Client, args: &args::Restore) -> Result<(), Failure> {
    let found = first(client, args.common.request, Range::all()).await?;
    if found.result.item().is_some() && !args.merge {
        return Err(Failure::refused(
            "this cluster has keys already, so nothing was written\nadd --merge to overwrite those of \
             the same name and keep the others, or use an empty store",
        ));
    }
    Ok(())
}

/// Continues far above a revision of another cluster. A client that remembers one from there is told that it is
/// compacted, and reads again. Each shard skips if `needs_it` says so for its revision.
pub(super) async fn skip_past(
    client: &Client,
    args: &args::Restore,
    old: Revision,
    needs_it: impl Fn(Revision) -> bool,
) -> Result<(), Error> {
    let revision = Revision(old.0.saturating_add(REVISION_GAP));
    let timeout = args.common.request.timeout;
    for (_, shard) in shards::each(client, timeout).await? {
        let now = shard.query(Txn::default(), ReadOptions::default().timeout(timeout)).await?;
        if needs_it(now.result.revision) {
            let options = ChangeOptions::default().timeout(timeout);
            shard.command(Command::SkipTo { revision }, options).await?;
        }
    }
    Ok(())
}

/// The keys to restore.
struct Keys<'a> {
    source: Source,
    file: &'a Path,
    /// How many the file has.
    all: u64,
    /// The flags that resume this restore.
    resume: &'a str,
    /// Until then, the coordinator may refuse keys by limits that were just raised.
    limits_hold: Instant,
}

/// Writes the keys, except those to skip.
async fn write_keys(client: &Client, args: &args::Restore, keys: Keys<'_>) -> Result<(), Failure> {
    let Keys { mut source, file, all, resume, limits_hold } = keys;
    let mut done = all.min(args.skip);
    for _ in 0..done {
        source.next_key(file)?;
    }
    while done < all {
        let (puts, count) = source.next_batch(file)?;
        if count == 0 {
            let why = format!("{} became shorter; {done} keys are written", file.display());
            return Err(Failure::refused(why));
        }
        let hint = format!("{done} keys are written; go on with {resume} --skip {done}");
        write_batch(client, args, puts, limits_hold, &hint).await?;
        done += count;
        progress_bar(done, all, "keys");
    }
    Ok(())
}

/// Writes keys in one transaction. A refusal before `limits_hold` is retried. `resume` says how to go on after an error.
pub(super) async fn write_batch(
    client: &Client,
    args: &args::Restore,
    puts: Vec<Put>,
    limits_hold: Instant,
    resume: &str,
) -> Result<(), Failure> {
    let puts: Vec<_> = puts.into_iter().map(Operation::Put).collect();
    let txn = fenced(Txn::of(puts), &args.holding)?;
    let outcome = loop {
        match shards::commit(client, txn.clone(), args.common.request.timeout).await {
            Err(Error::Refused(_)) if Instant::now() < limits_hold => {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            outcome => break outcome,
        }
    };
    let committed = outcome.map_err(|error| Failure::from(error).hint(resume))?;
    match unfenced(&committed) {
        Some(_) => Ok(()),
        None => Err(Failure::new(Code::Unmet, LOCK_LOST)),
    }
}

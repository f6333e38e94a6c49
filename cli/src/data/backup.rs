//! `quorate backup`, `verify` and `restore`, `export` and `import`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_admin::backup::{AsOf, Backup, list_missing};
use quorate_admin::json::{BytesField, RangeFields};
use quorate_admin::restore::{Existing, Restore, RestoreSource, RestoredShard};
use quorate_admin::shards;
use quorate_cli_common::args::Format;
use quorate_cli_common::data::backup_file::{BackupFile, open};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{Terminal, json_line, print_data, print_message, progress};
use quorate_client::router::command::Range;
use quorate_client::router::{Level, Router};
use quorate_client::{Error, Key};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::units::counted;
use serde::Serialize;
use serde_json::Value as Json;

use super::at::{self, Past};
use super::keys::{fence, prefix_range, read_options};
use super::origin::last_heard;
use crate::admin::settings::fixed_settings;
use crate::args;
use crate::wildcard::print_wildcard;

/// A backup that uses stale reads prints a warning if its data may be older than this.
const WARN_AGE_MS: u64 = 5_000;

/// Runs `backup`, or `export` if `is_plain` is set.
pub(crate) async fn backup(
    client: &Router,
    args: args::Backup,
    is_plain: bool,
) -> Result<(), Failure> {
    let Some(keep) = args.keep else { return write(client, args, is_plain).await };
    let directory = args.file.clone();
    if is_plain {
        return Err(Failure::usage("--keep works only with `backup`, not with `export`"));
    }
    if !directory.is_dir() {
        return Err(Failure::usage(format!(
            "{} is not a directory; with --keep, specify an existing directory",
            directory.display()
        )));
    }
    let time = jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
    let file = directory.join(format!("quorate-{time}.jsonl"));
    let format = args.common.request.format();
    // Force the write, because two runs within the same second get the same file name.
    write(client, args::Backup { file: file.clone(), force: true, ..args }, false).await?;
    // Verify the new backup before deleting old backups, so that a damaged backup never replaces a good one.
    let discard = |_: &Failure| drop(fs::remove_file(&file));
    verify(&file, format).inspect_err(discard)?;
    let older = older_backups(&directory, &file).map_err(Failure::cannot("list the backups"))?;
    if let Some(previous) = older.last() {
        check_continues(previous, &file).inspect_err(discard)?;
    }
    for file in older.iter().rev().skip(usize::from(keep) - 1) {
        fs::remove_file(file).map_err(Failure::cannot("delete an old backup"))?;
        print_message(&format!("deleted {}", file.display()));
    }
    Ok(())
}

/// Fails if the revision has decreased since the previous backup. The backups of a new, empty cluster must not displace
/// those from which it is to be restored. A restore raises the revision.
fn check_continues(previous: &Path, new: &Path) -> Result<(), Failure> {
    match revision_of(previous).zip(revision_of(new)) {
        Some((before, now)) if now < before => Err(Failure::refused(format!(
            "the new backup was discarded: it has revision {now}, but {} has revision {before}; \
             restore that file into this cluster, or move the old backups to another directory",
            previous.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns the revision of a backup, or that of its first shard. Returns `None` if the file cannot be read.
fn revision_of(path: &Path) -> Option<Revision> {
    let (opened, file) = open(path).ok()?;
    let mut source = RestoreSource::new(&opened, file).ok()?;
    source.next_key(file).ok()?;
    let RestoreSource::Backup(reader) = source else { return None };
    match reader.as_of() {
        AsOf::Revision(revision) => Some(revision),
        AsOf::Shards(revisions) => revisions.get(&ShardId::FIRST).copied(),
    }
}

/// Returns the backups other than `newest`, oldest first. Also deletes partial files left by killed runs.
fn older_backups(directory: &Path, newest: &Path) -> io::Result<Vec<PathBuf>> {
    let mut older = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let pattern = name.replace(|letter: char| letter.is_ascii_digit(), "0");
        match pattern.strip_prefix("quorate-00000000T000000Z.jsonl") {
            Some("") if entry.path() != newest => older.push(entry.path()),
            Some(rest) if rest.ends_with("0.partial") => fs::remove_file(entry.path())?,
            _ => {}
        }
    }
    older.sort();
    Ok(older)
}

async fn write(client: &Router, args: args::Backup, is_plain: bool) -> Result<(), Failure> {
    let args::Backup { file, force, prefix, at, partial, consistency, common, .. } = args;
    if partial && is_plain {
        return Err(Failure::usage(
            "an export cannot be marked as partial; use `backup --partial`",
        ));
    }
    let mut to = BackupFile::create(&file, force)?;
    let options = read_options(common.request, consistency);
    let range = prefix_range(&prefix);
    let mut backup = match at::moment(client, at, &range, options).await? {
        _ if partial => Backup::of_available_shards(client, range, options).await?,
        Past::Revision(at) => Backup::new(client, range, at, options),
        Past::Cut(cut) => Backup::new(client, range, None, options).at_cut(&cut),
    };
    if is_plain {
        backup = backup.plain();
    }
    let unread = |error: Error| match consistency.level {
        _ if client.is_sharded() && !partial && !is_plain && at.is_none() => Failure::from(error)
            .hint_if(
                Code::Unavailable,
                "if a shard is unavailable, add --partial to back up the others",
            ),
        Level::Stale => Failure::from(error),
        _ => Failure::from(error).hint_if(
            Code::Unavailable,
            "if the cluster has lost its quorum, add --level stale to back up the data of one node",
        ),
    };
    while let Some(lines) = backup.next().await.map_err(unread)? {
        to.write(&lines, backup.keys())?;
    }
    to.finish(backup.keys(), &backup.as_of(), backup.expiring())?;
    if consistency.level == Level::Stale && matches!(backup.as_of(), AsOf::Shards(_)) {
        print_message(
            "warning: at level stale, each shard is read at a different point in time, so the file may \
             contain only part of a cross-shard transaction",
        );
    }
    if let Some(ms) = backup.heard_ms_ago().filter(|ms| *ms > WARN_AGE_MS) {
        print_message(&format!(
            "warning: the file may be missing the newest writes, because its source {}",
            last_heard(ms)
        ));
    }
    if !is_plain && prefix.is_empty() && !backup.has_settings() {
        print_message(match backup.has_users() {
            true => {
                "warning: the backup contains users and roles, but no settings and no certificate \
                 revocations for machines or root, because the registry leader did not answer; after a \
                 restore, apply the settings and revoke those certificates again"
            }
            false => {
                "warning: the backup contains no users, roles or settings; to include them, log in as root"
            }
        });
    }
    judge(backup.missing())
}

/// Fails for a partial backup, so that a script does not take it for a complete one.
fn judge(missing: &[Range]) -> Result<(), Failure> {
    if missing.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Code::Degraded,
        format!(
            "the backup is PARTIAL: it lacks the keys {}, whose shards were unavailable; keep the \
             last complete backup",
            list_missing(missing)
        ),
    ))
}

#[derive(Serialize)]
struct VerifiedJson<'a> {
    #[serde(flatten)]
    file: BytesField<'a>,
    keys: u64,
    #[serde(flatten)]
    as_of: Json,
    #[serde(rename = "unavailable", skip_serializing_if = "Vec::is_empty")]
    missing: Vec<RangeFields<'a>>,
}

/// Checks that a backup is complete and undamaged.
pub(crate) fn verify(path: &Path, format: Format) -> Result<Code, Failure> {
    let (opened, file) = open(path)?;
    let mut source = RestoreSource::new(&opened, file)?;
    while matches!(source, RestoreSource::Backup(_)) && source.next_key(file)?.is_some() {}
    let RestoreSource::Backup(reader) = source else {
        let why = format!("{} is not a backup, so it has no checksum to verify", file.display());
        return Err(
            Failure::usage(why).hint("to verify a ledger receipt, use `quorate ledger verify`")
        );
    };
    let keys = reader.keys();
    let as_of = reader.as_of();
    let file = BytesField::new("file", path.as_os_str().as_encoded_bytes());
    let missing: Vec<_> = reader.missing().iter().map(RangeFields::of).collect();
    let state = if missing.is_empty() { "complete" } else { "partial" };
    print_data(match format {
        Format::Json => json_line(VerifiedJson { file, keys, as_of: as_of.json(), missing }),
        Format::Text => {
            format!("{state}: {keys} as of {as_of}\n", keys = counted(keys, "key"))
        }
    })?;
    judge(reader.missing())?;
    Ok(Code::Done)
}

pub(crate) async fn restore(client: &Router, args: &args::Restore) -> Result<(), Failure> {
    let path = args.file.as_deref().expect("clap wants a file, unless there is --from-etcd");
    let (opened, file) = open(path)?;
    let mut restore = destination(client, args)?;
    if let Some(id) = args.shard {
        let owned = shards::owned_by(client, id, restore.timeout).await?;
        restore.shard = Some(RestoredShard { id, owned });
    }
    let restored = restore.run(&opened, file).await;
    progress("");
    Ok(restored?)
}

/// The restore that these arguments describe.
pub(super) fn destination<'a>(
    client: &'a Router,
    args: &args::Restore,
) -> Result<Restore<'a>, Failure> {
    let range = match &args.prefix {
        Some(prefix) => {
            print_wildcard("--prefix", prefix);
            prefix_range(prefix)
        }
        None => Range::Span(
            args.from.as_deref().unwrap_or_default().into(),
            args.to.as_deref().map(Key::from),
        ),
    };
    let existing = match (args.merge, args.missing_only) {
        (true, _) => Existing::Overwrite,
        (_, true) => Existing::Keep,
        _ => Existing::Refuse,
    };
    Ok(Restore {
        client,
        timeout: args.common.request.timeout,
        range,
        shard: None,
        accepts_partial: args.partial,
        fixed_settings,
        existing,
        is_dry_run: args.dry_run,
        all: args.all,
        skip: args.skip,
        fence: fence(&args.holding)?,
        progress: &Terminal,
    })
}

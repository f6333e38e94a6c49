//! `quorate backup`, `verify`, `export` and `import`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_admin::backup::{AsOf, Backup, BackupReader, Provenance, SavedKey, list_missing};
use quorate_admin::import::{Existing, Import, ImportSource, ImportedShard};
use quorate_admin::json::{BytesField, RangeFields};
use quorate_admin::shards;
use quorate_cli_io::args::Format;
use quorate_cli_io::data::backup_file::{BackupFile, open};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{Terminal, json_line, print_data, print_message, progress};
use quorate_client::router::command::{CommandError, Get, Range};
use quorate_client::router::{Level, Listing, ReadOptions, Router};
use quorate_client::{Error, Key};
use quorate_mqtt::core::records::{ParsedKey, SessionPart, head_key};
use quorate_protocol::ids::{ClusterId, ShardId};
use quorate_protocol::lineage::{Kinship, Lineage, SavedPosition};
use quorate_protocol::units::counted;
use serde::Serialize;
use serde_json::Value as Json;

use super::at::{self, Past};
use super::keys::{fence, prefix_range, read_options};
use super::origin::last_heard;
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
    let newest = Saved::read(&file);
    let older: Vec<_> = older.into_iter().rev().map(|path| (Saved::read(&path), path)).collect();
    if let Some((previous, newest)) = older.iter().find_map(|it| it.0.as_ref()).zip(newest.as_ref())
    {
        check_continues(previous, newest).inspect_err(discard)?;
    }
    let mut seen = BTreeSet::new();
    for (number, (saved, file)) in older.iter().enumerate() {
        // The last backup of a history stays, unless the newest backup contains that history.
        let mut is_needed = false;
        for old in saved.iter().flat_map(|it| &it.positions) {
            is_needed |=
                seen.insert(old.cluster) && newest.as_ref().is_some_and(|it| it.may_lack(*old));
        }
        match (number + 1 < usize::from(keep), is_needed) {
            (true, _) => {}
            (false, true) => print_message(&format!(
                "kept {}, because it may have writes that this cluster lacks",
                file.display()
            )),
            (false, false) => {
                fs::remove_file(file).map_err(Failure::cannot("delete an old backup"))?;
                print_message(&format!("deleted {}", file.display()));
            }
        }
    }
    Ok(())
}

/// Fails unless the cluster of the new backup is that of the previous one, without a rollback, or its successor.
fn check_continues(old: &Saved, new: &Saved) -> Result<(), Failure> {
    let (old_first, new_first) = (old.positions[0], new.positions[0]);
    // A backup of release 1.x names no cluster.
    let is_unnamed =
        old_first.cluster == ClusterId::default() && old_first.revision <= new_first.revision;
    let has_fallen = |old: &SavedPosition| {
        new.positions.iter().any(|new| new.cluster == old.cluster && new.revision < old.revision)
    };
    let kinship = new.lineage.classify(new_first.cluster, old_first);
    // The first shard may have been replaced.
    let shares_a_shard =
        old.positions.iter().any(|old| new.positions.iter().any(|new| new.cluster == old.cluster));
    let why = if kinship == Kinship::Unrelated && !is_unnamed && !shares_a_shard {
        "is of another cluster"
    } else if old.positions.iter().any(has_fallen)
        || (old.positions.iter().all(|it| !new.may_lack(*it))
            && kinship == Kinship::Same
            && contradicts(&old.path, &new.path) == Some(true))
    {
        "has writes that the cluster has lost, so its disks were probably rolled back"
    } else {
        return Ok(());
    };
    Err(Failure::refused(format!(
        "the new backup was discarded, and no backup was deleted: {} {why}",
        old.path.display()
    ))
    .hint(
        "if data is missing, see docs/runbooks/recover.md. To accept the cluster as it is, move the old backups to \
         another directory",
    ))
}

/// Returns whether the new backup has a key from the time of the old one, which the old one does not have. That reveals
/// a rollback even after the revision has risen again. Returns `None` if the files cannot be compared.
fn contradicts(old: &Path, new: &Path) -> Option<bool> {
    let open = |path| Some(BackupReader::new(io::BufReader::new(fs::File::open(path).ok()?)));
    let (mut old, mut new) = (open(old)?, open(new)?);
    let mut known = old.next_key().ok()?;
    while let Some(SavedKey { item, lease_ttl }) = new.next_key().ok()? {
        let mut parts = old.provenance().parts.iter();
        let revision = match old.as_of() {
            AsOf::Revision(revision) => revision,
            AsOf::Shards(_) => parts.find(|(range, _)| range.contains(&item.key))?.1,
        };
        // A backup may leave out a key with a lease.
        if item.key.is_system() || item.modified > revision || lease_ttl.is_some() {
            continue;
        }
        while known.as_ref().is_some_and(|it| it.item.key < item.key) {
            known = old.next_key().ok()?;
        }
        let is_same = |it: &SavedKey| {
            (&it.item.key, it.item.modified, &it.item.value)
                == (&item.key, item.modified, &item.value)
        };
        if !known.as_ref().is_some_and(is_same) {
            return Some(true);
        }
    }
    Some(false)
}

/// The histories that a backup file has captured.
struct Saved {
    path: PathBuf,
    /// The position of the cluster or of the first shard, and then those of the other shards.
    positions: Vec<SavedPosition>,
    /// The lineage of the first position's cluster.
    lineage: Lineage,
}

impl Saved {
    /// Returns `None` if the file cannot be read.
    fn read(path: &Path) -> Option<Self> {
        let mut reader = BackupReader::new(io::BufReader::new(fs::File::open(path).ok()?));
        reader.next_key().ok()?;
        let Provenance { cluster, lineage, shards, .. } = reader.provenance().clone();
        let revision_of = |shard| match reader.as_of() {
            AsOf::Shards(revisions) => revisions.get(&shard).copied(),
            // One shard has all keys.
            AsOf::Revision(revision) => {
                (shard != ShardId::FIRST || shards.is_empty()).then_some(revision)
            }
        };
        let position = |(shard, cluster)| SavedPosition {
            cluster,
            revision: revision_of(shard).unwrap_or_default(),
            ..SavedPosition::default()
        };
        let all = [(ShardId::FIRST, cluster)].into_iter().chain(shards.clone());
        Some(Self { path: path.to_owned(), positions: all.map(position).collect(), lineage })
    }

    fn may_lack(&self, old: SavedPosition) -> bool {
        self.positions.iter().all(|own| {
            matches!(
                self.lineage.classify(own.cluster, old),
                Kinship::LostAfter(_) | Kinship::Unrelated
            )
        })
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
        _ if matches!(error, Error::Failed(CommandError::Moved(_))) => {
            Failure::from(error).hint("--via reads one shard; leave it out, or add --prefix")
        }
        _ if client.is_sharded() && !partial && !is_plain && at.is_none() => Failure::from(error)
            .hint_if(
                Code::Unavailable,
                "if a shard is unavailable, add --partial to back up the others",
            ),
        Level::Stale => Failure::from(error),
        _ => Failure::from(error).hint_if(
            Code::Unavailable,
            "if the cluster has lost its quorum, add --from ADDRESS to back up one machine's files",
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
    if !is_plain && prefix.is_empty() && !backup.has_users() {
        print_message(
            "warning: the backup contains no users, roles or settings, so `quorate recover` cannot use \
             it; to include them, log in as root",
        );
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
    let mut source = ImportSource::new(&opened, file)?;
    while matches!(source, ImportSource::Backup(..)) && source.next_key(file)?.is_some() {}
    let ImportSource::Backup(reader, _) = source else {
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

pub(crate) async fn import(client: &Router, args: &args::Import) -> Result<(), Failure> {
    let path = args.file.as_deref().expect("clap wants a file, unless there is --from-etcd");
    let (opened, file) = open(path)?;
    let mut import = destination(client, args)?;
    if let Some(id) = args.shard {
        let owned = shards::owned_by(client, id, import.timeout).await?;
        import.shard = Some(ImportedShard { id, owned });
    }
    if args.shard == Some(ShardId::FIRST) {
        check_sessions(client, ImportSource::new(&opened, file)?, args).await?;
    }
    let imported = import.run(&opened, file).await;
    progress("");
    Ok(imported?)
}

/// Keeps the replacement of the first shard from dropping the MQTT sessions unnoticed. Only `recover` can bring them back.
async fn check_sessions(
    client: &Router,
    source: ImportSource,
    args: &args::Import,
) -> Result<(), Failure> {
    let ImportSource::Backup(mut reader, _) = source else { return Ok(()) };
    let (mut sessions, mut head_created) = (0, None);
    // The import reports a damaged file.
    while let Ok(Some(SavedKey { item, .. })) = reader.next_key() {
        match ParsedKey::of(&item.key) {
            Some(ParsedKey::Session(_, SessionPart::Progress)) => sessions += 1,
            Some(ParsedKey::Head) => head_created = Some(item.created),
            _ => {}
        }
    }
    if sessions == 0 {
        return Ok(());
    }
    let options = ReadOptions::default().timeout(args.common.request.timeout);
    let head = Listing::new(client, Get::system(Range::Key(head_key())), options).all().await?;
    if head.first().map(|it| it.created) == head_created {
        return Ok(());
    }
    let what = format!(
        "the backup has {}, which shard 1 has lost and an import cannot restore. Those devices must subscribe again, and \
         lose their queued messages",
        counted(sessions, "MQTT session")
    );
    if !args.yes && !args.dry_run {
        return Err(Failure::refused(format!("nothing was written: {what}")).hint(
            "add --yes to accept that. To keep the sessions, replace all shards, as docs/runbooks/shard-lost.md describes",
        ));
    }
    print_message(&format!("warning: {what}"));
    Ok(())
}

/// The import that these arguments describe.
fn destination<'a>(client: &'a Router, args: &args::Import) -> Result<Import<'a>, Failure> {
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
    Ok(Import {
        client,
        timeout: args.common.request.timeout,
        range,
        shard: None,
        accepts_partial: args.partial,
        is_selective: args.prefix.is_some()
            || args.from.is_some()
            || args.to.is_some()
            || args.shard.is_some(),
        existing,
        is_dry_run: args.dry_run,
        is_confirmed: args.yes,
        skip: args.skip,
        fence: fence(&args.holding)?,
        progress: &Terminal,
    })
}

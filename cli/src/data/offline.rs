//! `backup --from`, `history --from` and `verify`, which read an archive or the files of one node or observer.

use std::path::Path;

use quorate_admin::backup::{AsOf, BackupWriter, Provenance, system_range};
use quorate_archive::layer::{Address, KeyArgs};
use quorate_cli_io::args::{ConnectArgs, Format};
use quorate_cli_io::data::backup_file::BackupFile;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{json_line, print_data, print_message};
use quorate_client::router::command::Range;
use quorate_client::shards::core::common_keys;
use quorate_node::shell::offline::SavedState;
use quorate_protocol::units::counted;

use super::keys::prefix_range;
use crate::archive::{self, Reader};
use crate::args::{Backup, Data, History};
use crate::sources;

/// Runs `command` if it reads a source that `--from` names. Returns `None` for all other commands, which need a cluster.
pub(super) async fn run_if_named(command: &Data) -> Option<Result<(), Failure>> {
    Some(match command {
        Data::Backup(args) => backup(args.from.as_deref()?, args, false).await,
        Data::Export(args) => backup(args.backup.from.as_deref()?, &args.backup, true).await,
        Data::History(args) => history(args.from.as_deref()?, args).await,
        _ => return None,
    })
}

async fn history(source: &str, args: &History) -> Result<(), Failure> {
    let range = match &args.key {
        Some(key) => Range::Key(key.as_str().into()),
        None => prefix_range(args.prefix.as_deref().unwrap_or_default()),
    };
    Reader::open(source, &args.archive).await?.history(&range, args.common.request.format()).await
}

async fn read(source: &str, args: &Backup) -> Result<SavedState, Failure> {
    if Address::is_meant(source) {
        let until = archive::until(args.at)?;
        let reader = Reader::open(source, &args.key).await?;
        let saved = reader.restore(&reader.only(until).await?, until).await?;
        return match saved.summary.is_intact {
            true => Ok(saved),
            false => Err(Failure::refused("the archive's last state cannot be restored").hint(
                format!("for the last state before the gap, add --at {}", saved.store.revision()),
            )),
        };
    }
    if args.at.is_some() {
        return Err(archive::needs_archive());
    }
    sources::read_named(source, &args.common.connect).await
}

async fn backup(source: &str, args: &Backup, is_plain: bool) -> Result<(), Failure> {
    let mut to = BackupFile::create(&args.file, args.force)?;
    let SavedState { store, summary, settings, .. } = read(source, args).await?;
    if !summary.is_intact && !is_plain {
        return Err(Failure::refused(format!(
            "{source} has lost data, so a backup would be incomplete"
        ))
        .hint("`quorate export` with the same arguments saves the keys that are readable"));
    }
    let range = prefix_range(&args.prefix);
    let shard = store.shard_status();
    let owned = shard.as_ref().map_or_else(|| vec![Range::all()], |it| it.owned.clone());
    let parts: Vec<_> = owned.iter().filter_map(|owned| common_keys(owned, &range)).collect();
    let mut writer = BackupWriter::of(parts.clone());
    let as_of = AsOf::Revision(store.revision());
    if !is_plain {
        let provenance = Provenance {
            cluster: summary.end.cluster,
            lineage: settings.iter().map(|it| it.lineage.clone()).next().unwrap_or_default(),
            time: summary.last_write.unwrap_or_default(),
            ..Provenance::default()
        };
        writer.begin(
            &as_of,
            &provenance,
            store.leases().map(|(id, lease)| (id, lease.ttl)).collect(),
        );
    }
    for part in parts {
        for item in store.items(&part).filter(|item| !item.key.is_system()) {
            writer.keys(&[item]);
            to.write(&writer.take_lines(), writer.key_count())?;
        }
    }
    // A file with the keys of one shard must not pass for a whole cluster.
    if !is_plain && args.prefix.is_empty() && shard.is_none() {
        store.items(&system_range()).for_each(|item| writer.system(&[item]));
        writer.settings(&settings.unwrap_or_else(|| {
            print_message(
                "warning: the source has no copy of the settings, so the backup has the defaults",
            );
            Default::default()
        }));
    }
    if !is_plain {
        writer.end();
    }
    to.write(&writer.take_lines(), writer.key_count())?;
    to.finish(writer.key_count(), &as_of, writer.expiring())?;
    if let Some(last) = summary.last_write {
        print_message(&format!("the source's last write was at {}", time::local(last)));
    }
    if let Some(shard) = shard {
        let risk =
            if is_plain { ", so `import --prune` would delete those of the others" } else { "" };
        print_message(&format!("warning: the file contains only the keys of {}{risk}", shard.id));
    }
    if !summary.is_intact {
        return Err(Failure::refused(format!(
            "{source} has lost data, so the file has only what is readable"
        )));
    }
    Ok(())
}

/// Reads a whole source, which checks all its checksums.
pub(crate) async fn verify(
    source: &Path,
    (connect, key): (&ConnectArgs, &KeyArgs),
    format: Format,
) -> Result<Code, Failure> {
    let Some(name) = source.to_str().filter(|name| !sources::is_backup(name)) else {
        return super::backup::verify(source, format);
    };
    if Address::is_meant(name) {
        return Reader::open(name, key).await?.verify(format).await;
    }
    let SavedState { summary, damage, .. } = sources::read_named(name, connect).await?;
    let keys = counted(summary.keys, "key");
    let as_of = AsOf::Revision(summary.end.revision);
    if let Some(why) = damage {
        return Err(Failure::refused(format!(
            "{why}; the other files still have {keys} as of {as_of}"
        )));
    }
    if !summary.is_intact {
        return Err(Failure::refused(format!(
            "{name} has lost data; {keys} as of {as_of} are readable"
        )));
    }
    print_data(match format {
        Format::Json => json_line(sources::SourceJson::of(name, &summary)),
        Format::Text => format!("intact: {keys} as of {as_of}\n"),
    })?;
    Ok(Code::Done)
}

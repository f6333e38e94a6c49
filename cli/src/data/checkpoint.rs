//! `quorate backup --checkpoint`: creates a backup from an observer's files, for use when the cluster is lost.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use quorate_admin::backup::{AsOf, BackupWriter, select_cursors};
use quorate_client::router::command::{Answer, Get, Item, Operation, OperationResult, Range, Txn};
use quorate_client::shards::core::common_keys;
use quorate_node::checkpoint::load_file;
use quorate_node::log::error::OpenError;
use quorate_node::shell::saved_news;
use quorate_protocol::access::SystemKey;

use super::keys::prefix_range;
use crate::args::{Backup, Data};
use quorate_cli_common::data::backup_file::BackupFile;
use quorate_cli_common::data::time;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::print_message;

/// The maximum number of bytes read from the state per page.
const PAGE_BYTES: u32 = 1 << 20;

/// Runs `command` if it is a `backup` or an `export` with `--checkpoint`. Returns `None` for all other commands, which
/// need a cluster.
pub(super) fn backup_if_named(command: &Data) -> Option<Result<(), Failure>> {
    let (Data::Backup(args) | Data::Export(args)) = command else { return None };
    let is_plain = matches!(command, Data::Export(_));
    Some(backup(args.checkpoint.as_deref()?, args, is_plain))
}

fn backup(named: &Path, args: &Backup, is_plain: bool) -> Result<(), Failure> {
    let path = if named.is_dir() { named.join("checkpoint") } else { named.to_owned() };
    let dir = quorate_disk::parent(&path);
    if is_json(&path) {
        return Err(Failure::usage(format!(
            "{} looks like a backup, not a checkpoint; pass it directly to `quorate restore`",
            path.display()
        )));
    }
    let age = path.metadata().and_then(|it| it.modified()).ok().and_then(|at| at.elapsed().ok());
    let mut to = BackupFile::create(&args.file, args.force)?;
    let loaded = load_file(&path, None).map_err(|why| match why {
        OpenError::Foreign(_) => Failure::refused(why),
        _ => Failure::refused(why).hint(
            "if the observer is running, stop it first, because it may have replaced the file during \
             the read",
        ),
    })?;
    let store = loaded.ok_or_else(|| {
        let shown = path.display();
        Failure::usage(format!(
            "{shown} does not exist; specify the data directory of an observer that has caught up at \
             least once"
        ))
    })?;
    let read = |get| store.read_stale(&Txn::of([Operation::Get(get)]));
    let mut writer = BackupWriter::default();
    let as_of = AsOf::Revision(store.revision());
    if !is_plain {
        let ttls = store.leases().map(|(id, lease)| (id, lease.ttl)).collect();
        let cursors = if args.prefix.is_empty() { store.cursors() } else { Vec::new() };
        let cursors = select_cursors(cursors);
        writer.begin(&as_of, ttls, &cursors);
    }
    let range = prefix_range(&args.prefix);
    let shard = store.shard_status();
    let owned = shard.as_ref().map_or_else(|| vec![Range::all()], |it| it.owned.clone());
    for part in owned.iter().filter_map(|owned| common_keys(owned, &range)) {
        each_page(&read, Get::of(part), |items| {
            writer.keys(items);
            to.write(&writer.take_lines(), writer.key_count())
        })?;
    }
    let has_setup = !is_plain && args.prefix.is_empty();
    let news = saved_news(dir).filter(|_| has_setup);
    if has_setup {
        each_page(&read, Get::system(SystemKey::all()), |items| {
            writer.users(items);
            Ok(())
        })?;
    }
    if let Some(news) = &news {
        writer.settings(&news.settings);
    }
    if !is_plain {
        writer.end();
    }
    to.write(&writer.take_lines(), writer.key_count())?;
    to.finish(writer.key_count(), &as_of, writer.expiring())?;
    if let Some(age) = age {
        let age = time::span(age.as_millis() as u64);
        print_message(&format!(
            "the checkpoint was written {age} ago, and does not contain later writes"
        ));
    }
    if let Some(shard) = shard {
        print_message(&format!("warning: the file contains only the keys of {}", shard.id));
    }
    if has_setup && news.is_none() {
        print_message(
            "warning: the backup contains users and roles, but no settings and no certificate \
             revocations for machines or root, because the observer's settings file was not found \
             next to the checkpoint",
        );
    }
    if dir.join("log").is_dir() {
        print_message(
            "warning: this checkpoint belongs to a node, whose log may contain many newer writes; to \
             recover those too, see `quorate rebuild`",
        );
    }
    Ok(())
}

fn is_json(path: &Path) -> bool {
    let mut start = [0; 2];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == *b"{\""
}

/// Reads a range page by page.
fn each_page(
    read: &impl Fn(Get) -> Answer,
    mut get: Get,
    mut take: impl FnMut(&[Item]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    get.bytes_max = Some(PAGE_BYTES);
    loop {
        let page = match read(get.clone()) {
            Answer::Txn(mut found) => found.results.pop(),
            Answer::Failed(why) => return Err(Failure::refused(why)),
            Answer::Done | Answer::Shard(_) => None,
        };
        let Some(OperationResult::Get(page)) = page else {
            unreachable!("a store answers a read with its result")
        };
        take(&page.items)?;
        match (page.next, &mut get.range) {
            (Some(next), Range::Span(from, _)) => *from = next,
            _ => return Ok(()),
        }
    }
}

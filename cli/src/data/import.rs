//! `import DIR` and `import --prune`: change only the keys that differ from a directory or a file.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_admin::import::{
    BATCH_BYTES, BATCH_KEYS, ImportSource, check_accepted, known_patterns,
};
use quorate_cli_io::data::backup_file::open;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, escaped, print_message, progress, progress_bar};
use quorate_client::router::command::{Compare, Get, Item, Put, Range, Target, Txn};
use quorate_client::router::{Listing, ReadOptions, Router};
use quorate_client::{Key, LeaseId, Value};
use quorate_protocol::units::counted;
use serde::Serialize;

use super::diff::{Diff, Edit, approve, fits};
use super::keys::{compare, fence, prefix_range};
use super::{directory, shards};
use crate::args;

#[derive(Serialize)]
struct ImportedJson {
    changed: usize,
}

/// Returns whether these arguments ask for this kind of import.
pub(super) fn is_by_diff(args: &args::Import) -> bool {
    args.prune || args.file.as_deref().is_some_and(directory::is_named)
}

pub(super) async fn import(
    client: &Router,
    args: &args::Import,
    may_ask: bool,
) -> Result<CommandOutput, Failure> {
    let request = args.common.request;
    let prefix = args.prefix.as_deref().unwrap_or_default();
    let range = prefix_range(prefix);
    directory::check_prefix(prefix)?;
    if args.prune && prefix.is_empty() {
        return Err(Failure::usage(
            "--prune with an empty prefix would delete every other key; name a prefix",
        ));
    }
    let (wanted, file) = read_source(args, prefix, &range)?;
    check_limits(client, &wanted).await?;
    let options = ReadOptions::default().timeout(request.timeout);
    let current = Listing::new(client, Get::of(range), options).all().await?;
    let diff = diff_of(current, wanted, args.prune);
    if let Some(ImportSource::Backup(reader, _)) = file {
        let mut deleted = diff.0.iter().filter(|(_, edit)| edit.put.is_none());
        if let Some((key, _)) = deleted.find(|(key, _)| !reader.covers(key)) {
            return Err(Failure::refused(format!(
                "nothing was changed: --prune would delete {key}, but the backup does not cover that key. It was made \
                 of another prefix, or of only some shards"
            ))
            .hint("use a --prefix that the backup covers, or --merge instead of --prune"));
        }
    }
    let done = |note: String, changed| {
        print_message(&note);
        Ok(CommandOutput::done("done", ImportedJson { changed }))
    };
    if diff.0.is_empty() {
        return done("nothing differs, so nothing was changed".to_owned(), 0);
    }
    diff.print(request.format())?;
    let keys = counted(diff.0.len(), "key");
    let transactions = transactions(&diff, &fence(&args.holding)?);
    if transactions.len() > 1 {
        print_message(&format!(
            "warning: the changes need {} transactions, so readers can see a part of them",
            transactions.len()
        ));
    }
    if args.dry_run {
        return done(format!("would change {keys}"), 0);
    }
    approve(args.yes, may_ask, &format!("Change {keys}?"))?;
    let mut changed = 0;
    for txn in transactions {
        let count = txn.then.len();
        let resume = match changed {
            0 => "run the command again".to_owned(),
            _ => format!("{changed} of {keys} were changed; another run changes only the rest"),
        };
        let committed = shards::commit(client, txn, request.timeout).await;
        progress("");
        if !committed.map_err(|error| Failure::from(error).hint(resume.clone()))?.result.succeeded {
            let why =
                "not done: one of these keys was changed in the meantime, or the lock was lost";
            return Err(Failure::new(Code::Unmet, why).hint(resume));
        }
        changed += count;
        progress_bar(changed as u64, diff.0.len() as u64, "keys changed");
    }
    progress("");
    done(format!("changed {keys}"), changed)
}

/// Finds a key that the cluster would refuse, before a first transaction has changed others.
async fn check_limits(client: &Router, wanted: &BTreeMap<Key, Put>) -> Result<(), Failure> {
    let Some(patterns) = known_patterns(client).await else { return Ok(()) };
    wanted.iter().try_for_each(|(key, put)| {
        check_accepted(key, &put.value.clone().unwrap_or_default(), &patterns).map_err(|why| {
            Failure::refused(format!(
                "nothing was changed, because {key} cannot be imported; {why}"
            ))
        })
    })
}

/// Returns the keys of the source that are in the range, and the source if it is a file.
fn read_source(
    args: &args::Import,
    prefix: &str,
    range: &Range,
) -> Result<(BTreeMap<Key, Put>, Option<ImportSource>), Failure> {
    let path = args.file.as_deref().expect("clap wants a file, unless there is --from-etcd");
    let selects_otherwise = args.from.is_some() || args.to.is_some() || args.shard.is_some();
    if selects_otherwise || args.missing_only || args.partial || args.skip > 0 {
        return Err(Failure::usage(
            "with a directory or --prune, use only --prefix, --prune, --dry-run and --yes",
        ));
    }
    let (puts, file) = match directory::is_named(path) {
        true => {
            let files = directory::read(path, prefix)?.into_iter();
            (files.map(|(key, value)| Put::of(key, value)).collect(), None)
        }
        false => read_file(path, range).map(|(puts, file)| (puts, Some(file)))?,
    };
    if puts.is_empty() {
        // A failed checkout or a wrong prefix must not delete everything.
        return Err(Failure::refused(format!(
            "nothing was changed: {} has no keys for this prefix; check the path and the prefix",
            path.display()
        )));
    }
    Ok((puts.into_iter().map(|put| (put.key.clone(), put)).collect(), file))
}

fn read_file(path: &Path, range: &Range) -> Result<(Vec<Put>, ImportSource), Failure> {
    let (opened, name) = open(path)?;
    let mut source = ImportSource::new(&opened, name)?;
    let mut puts = Vec::new();
    while let Some(put) = source.next_key(name)? {
        if range.contains(&put.key) {
            puts.push(put);
        }
    }
    if let ImportSource::Backup(_, skipped @ 1..) | ImportSource::Plain(_, skipped @ 1..) = source {
        print_message(&format!(
            "warning: treating {} of the file as absent; a key with a lease is never imported, and one with a \
             TTL only from a backup",
            counted(skipped, "key")
        ));
    }
    Ok((puts, source))
}

/// A temporary key is left as it is, because it belongs to a running program.
fn diff_of(current: Vec<Item>, mut wanted: BTreeMap<Key, Put>, prunes: bool) -> Diff {
    let mut edits = BTreeMap::new();
    for item in current {
        let put = wanted.remove(&item.key);
        let differs = put.as_ref().map_or(prunes, |put| put.value.as_ref() != Some(&item.value));
        if differs && item.lease == LeaseId::NONE {
            edits.insert(item.key.clone(), Edit { now: Some(item), put });
        } else if differs && put.is_some() {
            print_message(&format!(
                "skipping {}: it has a TTL or a lease",
                escaped(item.key.as_bytes())
            ));
        }
    }
    edits.extend(wanted.into_iter().map(|(key, put)| (key, Edit { now: None, put: Some(put) })));
    Diff(edits)
}

/// Returns one transaction if that fits, and otherwise several. Each applies only if its keys are as the diff shows them.
fn transactions(diff: &Diff, fence: &[Compare]) -> Vec<Txn> {
    let empty = || Txn { compares: fence.to_vec(), ..Txn::default() };
    let mut whole = empty();
    let mut batches = vec![empty()];
    let mut bytes = 0;
    // Deletes come last, so that an interrupted import has removed nothing that it has not replaced.
    let (puts, deletes): (Vec<_>, Vec<_>) = diff.0.iter().partition(|(_, it)| it.put.is_some());
    for (key, edit) in puts.into_iter().chain(deletes) {
        if batches.last().is_some_and(|it| it.then.len() as u64 >= BATCH_KEYS)
            || bytes >= BATCH_BYTES
        {
            batches.push(empty());
            bytes = 0;
        }
        bytes +=
            key.len() + edit.put.as_ref().and_then(|put| put.value.as_ref()).map_or(0, Value::len);
        let modified = edit.now.as_ref().map(|item| item.modified).unwrap_or_default();
        for txn in [&mut whole, batches.last_mut().expect("there is a first batch")] {
            txn.compares.push(compare(key, Target::Modified(modified)));
            txn.then.push(edit.operation(key));
        }
    }
    if fits(&whole) { vec![whole] } else { batches }
}

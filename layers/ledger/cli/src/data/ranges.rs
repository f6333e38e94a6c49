//! The commands that make several requests, and print or write their results incrementally.

use std::path::Path;

use quorate_admin::backup::{AsOf, left_out};
use quorate_admin::import::ImportSource;
use quorate_cli_io::args::Format;
use quorate_cli_io::data::backup_file::{BackupFile, open};
use quorate_cli_io::data::lines::{change_lines, item_lines, last_write};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::{Terminal, print_data, print_message, progress};
use quorate_client::Revision;
use quorate_client::router::command::{
    CommandError, Get, Lifetime, Operation, Range, Txn, TxnResult,
};
use quorate_ledger::client::Changes;
use quorate_ledger::shell::replay;
use quorate_ledger::{Error, LedgerFile};
use quorate_protocol::units::counted;

use super::session::CommandSession;
use crate::args::{Keys, List, Watch};
use crate::connect::failure;

/// The revision of the empty state. There are no changes before it.
const EMPTY: Revision = Revision(1);

pub(super) async fn list(session: &CommandSession, args: &List) -> Result<(), Failure> {
    let get = Get {
        at: args.at.map(Revision),
        limit: args.limit,
        reverse: args.reverse,
        keys_only: args.keys,
        ..Get::of(Range::prefix(&args.prefix.as_str().into()))
    };
    let mut listing = session.ledger.list(get, session.options);
    while let Some(items) = listing.next().await.map_err(failure)? {
        print_data(item_lines(&items, args.keys, session.format))?;
    }
    Ok(())
}

fn range_of(keys: &Keys) -> Range {
    match &keys.key {
        Some(key) => Range::Key(key.as_str().into()),
        None => Range::prefix(&keys.prefix.as_deref().unwrap_or_default().into()),
    }
}

/// Reads the key at the start of a range. The result also contains the newest revision.
async fn first(session: &CommandSession, range: Range) -> Result<TxnResult, Failure> {
    let key =
        if range.first().is_empty() { range.first().successor() } else { range.first().clone() };
    session.query(Txn::get(key)).await
}

pub(super) async fn history(session: &CommandSession, keys: &Keys) -> Result<(), Failure> {
    let now = first(session, range_of(keys)).await?;
    let mut changes = session.ledger.changes(range_of(keys), EMPTY);
    let mut last = Revision(0);
    loop {
        match changes.next_until(now.revision, session.options.timeout).await {
            Ok(None) => break,
            Ok(Some(happened)) => {
                last = happened.last().map_or(last, |change| change.revision);
                print_data(change_lines(&happened, session.format))?;
            }
            Err(Error::Unreadable(dropped @ CommandError::Compacted { oldest })) => {
                print_message(&format!("{dropped}; `quorate ledger log` has the full history"));
                changes = session.ledger.changes(range_of(keys), oldest);
            }
            Err(error) => return Err(failure(error)),
        }
    }
    // The key itself records its last write, even if the history no longer contains that write.
    match now.item().filter(|item| keys.key.is_some() && item.modified > last) {
        Some(item) => print_data(change_lines(&[last_write(item.clone())], session.format)),
        None => Ok(()),
    }
}

pub(super) async fn watch(session: &CommandSession, args: &Watch) -> Result<(), Failure> {
    let newest = first(session, range_of(&args.keys)).await?.revision;
    let after = args.after.map_or(newest, Revision).max(EMPTY);
    // Refuse a future revision, because the machines would wait for that revision and skip all changes before it.
    if after > newest {
        return Err(Failure::refused(CommandError::Future { newest }));
    }
    let mut changes = session.ledger.changes(range_of(&args.keys), after);
    if args.events {
        changes = changes.with_events();
    }
    tokio::select! {
        ended = follow(session, changes, args.limit.unwrap_or(u64::MAX)) => ended,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Prints `left` changes. Then prints the remaining changes of the last revision, because a later watch with `--after`
/// would skip them.
async fn follow(
    session: &CommandSession,
    mut changes: Changes,
    mut left: u64,
) -> Result<(), Failure> {
    let mut last = Revision(0);
    loop {
        let happened = match left {
            0 => changes.next_until(last, session.options.timeout).await,
            _ => changes.next().await.map(Some),
        };
        let Some(happened) = happened.map_err(failure)? else { return Ok(()) };
        let mut due = Vec::new();
        for change in happened {
            if left == 0 && change.revision != last {
                break;
            }
            left = left.saturating_sub(1);
            last = change.revision;
            due.push(change);
        }
        print_data(change_lines(&due, session.format))?;
    }
}

pub(super) async fn export(
    session: &CommandSession,
    path: &Path,
    force: bool,
    prefix: &str,
) -> Result<(), Failure> {
    let mut file = BackupFile::create(path, force)?;
    let mut listing = session.ledger.list(Get::of(Range::prefix(&prefix.into())), session.options);
    let mut count = 0;
    let unavailable = |error| {
        failure(error).hint("if too few machines are left, use --from with the directory of one")
    };
    while let Some(items) = listing.next().await.map_err(unavailable)? {
        count += items.len() as u64;
        file.write(item_lines(&items, false, Format::Json).as_bytes(), count)?;
    }
    file.finish(count, &AsOf::Revision(listing.revision().expect("a page was read")), 0)
}

pub(super) fn export_from(
    dir: &Path,
    ledger: &LedgerFile,
    (path, force): (&Path, bool),
    prefix: &str,
) -> Result<(), Failure> {
    let mut file = BackupFile::create(path, force)?;
    let state = replay(dir, ledger, |height| progress(&format!("verified block {height}")));
    progress("");
    let state = state.map_err(Failure::refused)?;
    let range = Range::prefix(&prefix.into());
    let mut count = 0;
    for item in state.store().items(&range).filter(|it| !it.key.is_system()) {
        count += 1;
        file.write(item_lines(&[item], false, Format::Json).as_bytes(), count)?;
    }
    print_message(&format!("{} has the blocks up to {}", dir.display(), state.tip().height));
    file.finish(count, &AsOf::Revision(state.store().revision()), 0)
}

pub(super) async fn import(
    session: &CommandSession,
    path: &Path,
    merge: bool,
    skip: u64,
) -> Result<(), Failure> {
    let (opened, name) = open(path)?;
    // Check the whole file before writing any of it.
    let mut checked = ImportSource::new(&opened, name)?;
    let mut all = 0;
    while let Some(put) = checked.next_key(name)? {
        if put.lifetime != Lifetime::PERMANENT {
            return Err(Failure::refused(
                "this backup contains expiring keys, which a ledger does not support; use \
                 `quorate export` instead",
            ));
        }
        all += 1;
    }
    let any = Txn::of([Operation::Get(Get { limit: Some(1), ..Get::of(Range::all()) })]);
    if !merge && session.query(any).await?.item().is_some() {
        return Err(Failure::refused(
            "this ledger already has keys, so nothing was written\n\
             add --merge to overwrite keys with the same name and keep the others",
        ));
    }
    let write = async |puts: Vec<_>, done| {
        let txn = Txn::of(puts.into_iter().map(Operation::Put).collect::<Vec<_>>());
        let resume = format!("wrote {}; continue with --merge --skip {done}", counted(done, "key"));
        let outcome = session.ledger.txn(txn, session.options).await;
        outcome.map(drop).map_err(|error| failure(error).hint(resume))
    };
    let written =
        ImportSource::new(&opened, name)?.write_batches(name, skip, all, &Terminal, write).await;
    progress("");
    written?;
    let expiring = if let ImportSource::Plain(_, expiring) = checked { expiring } else { 0 };
    print_message(&format!("imported {}{}", counted(all, "key"), left_out(expiring)));
    Ok(())
}

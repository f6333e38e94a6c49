//! `watch` prints future changes, `history` past ones.

use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::time::{Duration, Instant};

use futures::FutureExt;
use quorate_cli_io::data::lines::{change_kind, change_lines, last_write};
use quorate_client::router::command::{Get, Item, KeyChange, Range, Txn};
use quorate_client::router::{Changes, Listing, Router, ShardListing, command};
use quorate_client::shards::core::one_revision;
use quorate_client::{Error, Revision};
use tempfile::NamedTempFile;
use tokio::time::timeout;

use super::keys::{prefix_range, read_options};
use crate::args::{self};
use quorate_cli_io::args::RequestArgs;
use quorate_cli_io::connect::variable_for_child;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{escaped, print_data, print_message};

pub(crate) async fn history(client: &Router, args: args::History) -> Result<(), Failure> {
    let args::History { key, prefix, consistency, common: args::Common { request, .. }, .. } = args;
    let options = read_options(request, consistency);
    let report_dropped = |oldest: Option<Revision>| {
        if let Some(oldest) = oldest {
            let dropped = command::CommandError::Compacted { oldest };
            let moved = "; a key's history also restarts when the key moves to another shard";
            print_message(&format!("{dropped}{}", if client.is_sharded() { moved } else { "" }));
        }
    };
    if let Some(key) = key {
        let now = client.query(Txn::get(key.as_str()), options).await?.result;
        report_dropped(
            Changes::history(client, &key.into(), &now, |changes| print(&changes, request)).await?,
        );
        return Ok(());
    }
    let parts =
        ShardListing::all(client, prefix_range(&prefix.unwrap_or_default()), options).await?;
    for part in &parts {
        if parts.len() > 1 {
            print_message(&format!("{} (revisions are those of its shard):", part.range));
        }
        report_dropped(range_history(part, request).await?);
    }
    Ok(())
}

/// Prints the changes of a range up to now. Returns the oldest revision that is kept, if older ones were dropped.
async fn range_history(
    part: &ShardListing,
    request: RequestArgs,
) -> Result<Option<Revision>, Failure> {
    let ShardListing { range, client, revision: newest, .. } = part;
    // Revision 1 is the empty state, so there are no changes before it.
    let mut changes = Changes::new(client, range.clone(), Revision(1));
    let mut dropped = None;
    loop {
        match changes.next_until(*newest).await {
            Ok(None) => return Ok(dropped),
            Ok(Some(happened)) => print(&happened, request)?,
            Err(Error::Compacted { oldest }) => {
                dropped = Some(oldest);
                changes = Changes::new(client, range.clone(), oldest);
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns the range of keys to watch.
pub(super) fn watched_range(args: &args::Watch) -> Range {
    let name = args.key.as_deref().or(args.prefix.as_deref()).unwrap_or_default();
    if name.split('/').any(|level| level == "#" || level == "+") {
        print_message("# and + are not wildcards here; pass the part before them to --prefix");
    }
    let Some(key) = &args.key else {
        return prefix_range(args.prefix.as_deref().unwrap_or_default());
    };
    if key.ends_with('/') {
        print_message(&format!(
            "this command watches a single key; to watch all keys under it, use --prefix {key}"
        ));
    }
    Range::Key(key.as_str().into())
}

pub(crate) async fn watch(client: &Router, args: args::Watch) -> Result<(), Failure> {
    let range = watched_range(&args);
    let args::Watch { after, limit, initial, exec, events, consistency, common, .. } = args;
    let request = common.request;
    let get = Get { limit: (!initial).then_some(0), ..Get::of(range.clone()) };
    let mut listing = Listing::new(client, get, read_options(request, consistency));
    let first_page = listing.next().await?.unwrap_or_default();
    let newest = listing.first().expect("a page was read").result.revision;
    let mut changes = match after {
        Some(_) if listing.cut().is_some_and(|cut| cut.0.len() > 1) => {
            return Err(one_revision(&range).into());
        }
        // Reject a future revision. The nodes would wait for it and skip all changes before it.
        Some(after) if after > newest.0 => {
            let failure = Failure::from(Error::Failed(command::CommandError::Future { newest }));
            return Err(failure.hint("the revision in --after may come from a different cluster"));
        }
        // Revision 1 is the empty state, so there are no changes before it.
        Some(after) => Changes::new(client, range, Revision(after.max(1))),
        None => listing.changes().expect("a page was read"),
    };
    // The first run of `--exec` that failed.
    let mut failed = None;
    if initial {
        failed = present_state(listing, first_page, exec.as_deref(), request).await?;
    }
    if events {
        changes = changes.with_events();
    }
    let mut left = limit.unwrap_or(u64::MAX);
    let mut last = Revision(0);
    // Collects the changes of revision `last` until we have all of them. They may arrive in several responses.
    let mut pending: Option<ExecRun<'_>> = None;
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let next = async {
            match left == 0 || pending.is_some() {
                true => changes.rest_of(last).await,
                false => changes.next().await.map(Some),
            }
        };
        let happened = tokio::select! {
            happened = next => happened?,
            _ = &mut interrupted => return Ok(()),
        };
        let Some(mut happened) = happened else {
            match pending.take() {
                Some(run) => failed = failed.or(run.finish().await?),
                None => return failed.map_or(Ok(()), Err),
            }
            continue;
        };
        // Print the whole last revision even if that exceeds the limit. Otherwise, resuming with `--after` would skip
        // the rest of that revision.
        happened.retain(|change| {
            let is_due = left > 0 || change.revision == last;
            if is_due {
                left = left.saturating_sub(1);
                last = change.revision;
            }
            is_due
        });
        let Some(command) = &exec else {
            print(&happened, request)?;
            continue;
        };
        for change in happened {
            let earlier = pending.as_ref().filter(|run| run.revision == change.revision);
            let index = earlier.map_or(0, |run| run.index + 1);
            if let Some(run) = pending.take_if(|run| events || run.revision != change.revision) {
                failed = failed.or(run.finish().await?);
                if (&mut interrupted).now_or_never().is_some() {
                    return Ok(());
                }
            }
            let run = match &mut pending {
                Some(run) => run,
                None => pending.insert(ExecRun::new(command, change.revision, index)?),
            };
            run.add(change, request)?;
        }
    }
}

/// Waits until a key has a value, even if only for one revision.
pub(crate) async fn until(client: &Router, args: &args::Watch, value: &str) -> Result<(), Failure> {
    let started = Instant::now();
    let range = watched_range(args);
    let is_wanted = |item: &Item| item.value.as_bytes() == value.as_bytes();
    let options = read_options(args.common.request, args.consistency);
    let (got, found) = client.get(Get::of(range.clone()), options).await?;
    if got.items.iter().any(is_wanted) {
        return Ok(());
    }
    let mut changes = Changes::new(client, range.clone(), found.result.revision);
    let written = async {
        while !changes.next().await?.iter().filter_map(|it| it.item.as_ref()).any(is_wanted) {}
        Ok(())
    };
    let left = args.wait.map_or(Duration::MAX, |wait| wait.saturating_sub(started.elapsed()));
    tokio::select! {
        written = timeout(left, written) => written.unwrap_or_else(|_| {
            Err(Failure::new(Code::Unmet, format!("timed out: {range} was not seen with the value of --until")))
        }),
        _ = tokio::signal::ctrl_c() => Err(Failure::unavailable("interrupted")),
    }
}

/// Reports the listed keys as writes at the listing's revision, so that `--after` can resume from there.
async fn present_state(
    mut listing: Listing,
    first_page: Vec<Item>,
    exec: Option<&str>,
    request: RequestArgs,
) -> Result<Option<Failure>, Failure> {
    let newest = listing.first().expect("a page was read").result.revision;
    let cut = listing.cut().cloned().unwrap_or_default();
    let mut run = exec.map(|command| ExecRun::new(command, newest, 0)).transpose()?;
    let mut page = Some(first_page);
    while let Some(items) = page {
        for item in items {
            let part = cut.0.iter().find(|(range, ..)| range.contains(&item.key));
            let revision = part.map_or(newest, |(_, _, revision)| *revision);
            let change = KeyChange { revision, ..last_write(item) };
            match &mut run {
                Some(run) => run.add(change, request)?,
                None => print(&[change], request)?,
            }
        }
        page = listing.next().await?;
    }
    match run {
        Some(run) => run.finish().await,
        None => Ok(None),
    }
}

pub(super) fn print(changes: &[KeyChange], request: RequestArgs) -> Result<(), Failure> {
    print_data(change_lines(changes, request.format()))
}

/// One run of the `--exec` command. A run handles one revision or, with `--events`, one event or change.
pub(super) struct ExecRun<'a> {
    command: &'a str,
    revision: Revision,
    /// The number of earlier runs for the same revision.
    index: usize,
    /// The changes go to a file, because one revision can change more keys than fit into memory.
    changes: BufWriter<NamedTempFile>,
    last: Option<KeyChange>,
}

const SPOOL: &str = "write the changes to a temporary file";

impl<'a> ExecRun<'a> {
    pub(super) fn new(command: &'a str, revision: Revision, index: usize) -> Result<Self, Failure> {
        let file = NamedTempFile::new().map_err(Failure::cannot(SPOOL))?;
        Ok(Self { command, revision, index, changes: BufWriter::new(file), last: None })
    }

    pub(super) fn add(&mut self, change: KeyChange, request: RequestArgs) -> Result<(), Failure> {
        let line = change_lines(std::slice::from_ref(&change), request.format());
        self.last = Some(change);
        self.changes.write_all(line.as_bytes()).map_err(Failure::cannot(SPOOL))
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// The program to start, and its arguments.
    pub(super) fn words(&self) -> [String; 3] {
        ["sh", "-c", self.command].map(str::to_owned)
    }

    /// Passes the changes to a process through its environment and standard input.
    pub(super) fn configure(&mut self, process: &mut Command) -> Result<(), Failure> {
        self.changes.flush().map_err(Failure::cannot(SPOOL))?;
        let last = self.last.as_ref();
        let item = last.and_then(|change| change.item.as_ref());
        // A pipe would block this thread if the command does not read it.
        let input = tempfile::tempfile().and_then(|file| {
            file.write_all_at(item.map(|it| it.value.as_bytes()).unwrap_or_default(), 0)?;
            Ok(file)
        });
        process
            .env("QUORATE_REVISION", self.revision.to_string())
            .env("QUORATE_INDEX", self.index.to_string())
            .env("QUORATE_CHANGES", self.changes.get_ref().path())
            .env("QUORATE_KEY", last.map(|it| escaped(it.key.as_bytes())).unwrap_or_default())
            .env("QUORATE_CHANGE", last.map_or("", change_kind))
            .stdin(input.map_err(Failure::cannot(SPOOL))?);
        Ok(())
    }

    /// Runs the command. If it fails, prints a message and returns `Some`, and the watch continues.
    async fn finish(mut self) -> Result<Option<Failure>, Failure> {
        let [program, arguments @ ..] = self.words();
        let mut process = Command::new(program);
        self.configure(process.args(arguments).envs(variable_for_child()))?;
        let ended = process.status();
        let failure = match ended {
            Ok(status) => (!status.success()).then(|| Failure::command_failed(status)),
            Err(error) => Some(Failure::cannot_run("sh", &error)),
        };
        if let Some(failure) = &failure {
            print_message(&format!("revision {}: {failure}", self.revision));
        }
        // The runtime only notices a Ctrl-C when this task yields.
        tokio::task::yield_now().await;
        Ok(failure)
    }
}

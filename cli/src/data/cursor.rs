//! `watch --cursor`, and `cursor list` and `remove`.

use std::time::Duration;

use futures::FutureExt;
use quorate_admin::json::RangeFields;
use quorate_admin::shards;
use quorate_client::router::command::{
    CommandError, Cursor, CursorError, CursorInfo, CursorName, KeyChange, Range,
};
use quorate_client::router::{ChangeOptions, Changes, Cursors, Router, ShardId};
use quorate_client::{Client, CursorReader, Delivery, Error, Revision};
use rustix::process::Signal;
use serde::Serialize;

use super::running::{RunningCommand, STOP_TIMEOUT};
use super::watch::{ExecRun, print, watched_range};
use crate::args::{self, CursorCommand};
use quorate_cli_io::args::{Format, RequestArgs};
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, escaped, json_line, print_data, print_message, table};
use quorate_cli_io::signals::Signals;

/// The pause before a command that failed runs again. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A `watch --cursor`.
struct Watcher<'a> {
    args: &'a args::Watch,
    name: &'a CursorName,
    signals: Signals,
    /// The number of further changes that `--limit` allows.
    left: u64,
}

/// The reason why a watcher releases its cursor.
enum Stop {
    /// A signal arrived, or `--limit` was reached.
    Finished,
    /// The watcher's lease may have expired, so it must acquire the cursor again.
    Ended,
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

pub(crate) async fn watch(
    client: &Router,
    args: &args::Watch,
    name: &CursorName,
) -> Result<(), Failure> {
    let range = watched_range(args);
    let signals = Signals::listen(&[Signal::TERM, Signal::INT])?;
    let mut watcher = Watcher { args, name, signals, left: args.limit.unwrap_or(u64::MAX) };
    // Fail if the cluster is unavailable at startup; later outages are retried. Acquiring a cursor has no timeout, so
    // first wait for a coordinator with the command's timeout.
    client.connection().committed(args.common.request.timeout).await?;
    let mut acquiring = take(client, name, &range, args.ttl).boxed_local();
    loop {
        let mut reader = tokio::select! {
            reader = acquiring => reader.map_err(cannot_acquire)?,
            _ = watcher.signals.next() => return Ok(()),
        };
        if reader.is_new() {
            print_message(&format!(
                "created the cursor {name}, which gets only later changes; if it existed before, it \
                 was removed or lost, so reread the keys"
            ));
        }
        if args.events {
            reader = reader.with_events();
        }
        let stop = loop {
            if let Err(stop) = watcher.handle_next(&mut reader).await {
                break stop;
            }
        };
        let outcome = match stop {
            Stop::Finished => Ok(()),
            Stop::Failed(failure) => Err(failure),
            Stop::Ended => {
                print_message(&format!(
                    "the lease on the cursor {name} expired; acquiring the cursor again"
                ));
                acquiring = reader.reacquire(args.ttl).boxed_local();
                continue;
            }
        };
        if let Err(error) = reader.close().await {
            print_message(&format!(
                "cannot release the cursor {name}, so its next reader may repeat changes: {error}"
            ));
        }
        return outcome;
    }
}

fn cannot_acquire(error: Error) -> Failure {
    match error {
        Error::Failed(CommandError::Cursor(name, CursorError::Missing)) => {
            Failure::refused(format!(
                "the cursor {name} was removed, or was lost in a recovery, so changes may have been \
             missed; run this command again to create a new cursor, and then reread the keys"
            ))
        }
        error => error.into(),
    }
}

/// Acquires the cursor, and prints a message if that requires waiting.
async fn take(
    client: &Router,
    name: &CursorName,
    range: &Range,
    ttl: Duration,
) -> Result<CursorReader, Error> {
    let client = Client::from(client.clone());
    match client.try_cursor(name.as_str(), range.clone().into(), ttl).await {
        Ok(Some(reader)) => return Ok(reader),
        Ok(None) => {
            print_message(&format!("the cursor {name} is in use by another reader; standing by"));
        }
        // Ignore the error. The call below waits if the cluster is unavailable, and returns any other error again.
        Err(_) => {}
    }
    client.cursor(name.as_str(), range.clone().into(), ttl).await
}

#[derive(Serialize)]
struct LossJson {
    change: &'static str,
    first: u64,
    revision: u64,
}

impl Watcher<'_> {
    /// Waits for one delivery, and handles it.
    async fn handle_next(&mut self, reader: &mut CursorReader) -> Result<(), Stop> {
        if self.left == 0 {
            return Err(Stop::Finished);
        }
        // The runtime sends keepalives and notices signals only when this task yields.
        tokio::task::yield_now().await;
        let delivery = tokio::select! {
            biased;
            _ = self.signals.next() => return Err(Stop::Finished),
            delivery = reader.next() => delivery.map_err(Failure::from)?,
        };
        let (revision, changes) = match delivery {
            Delivery::Changes { revision, changes } => (revision, changes),
            Delivery::Lost { first, last } => {
                self.report_loss(first, last)?;
                reader.done();
                return Ok(());
            }
            Delivery::Ended => return Err(Stop::Ended),
        };
        let changes: Vec<_> = changes.into_iter().map(KeyChange::from).collect();
        let args = self.args;
        let mut is_interrupted = false;
        if let Some(command) = &args.exec {
            let per_run = if args.events { 1 } else { changes.len() };
            for (index, changes) in changes.chunks(per_run).enumerate() {
                if is_interrupted {
                    return Err(Stop::Finished);
                }
                let run = self.prepare(command, (revision, index), changes)?;
                is_interrupted = self.run_until_success(run, reader).await?.is_some();
            }
            // Ignore errors: the reader retries a failed cursor update, and detects if its lease has expired.
            let _ = reader.commit().await;
        } else {
            print(&changes, args.common.request)?;
            reader.done();
        }
        self.left = self.left.saturating_sub(changes.len() as u64);
        if is_interrupted { Err(Stop::Finished) } else { Ok(()) }
    }

    fn prepare<'a>(
        &self,
        command: &'a str,
        (revision, index): (Revision, usize),
        changes: &[KeyChange],
    ) -> Result<ExecRun<'a>, Failure> {
        let mut run = ExecRun::new(command, revision, index)?;
        for change in changes {
            run.add(change.clone(), self.args.common.request)?;
        }
        Ok(run)
    }

    /// Reruns the command until it succeeds. Returns the signal, if any, that arrived during the successful run.
    async fn run_until_success(
        &mut self,
        mut run: ExecRun<'_>,
        reader: &mut CursorReader,
    ) -> Result<Option<Signal>, Stop> {
        // The command must exit before the lease expires, because another reader then gets the cursor.
        let margin = STOP_TIMEOUT.min(self.args.ttl / 3);
        let mut pause = PAUSE_MIN;
        loop {
            if reader.ends_within(margin).now_or_never().is_some() {
                return Err(Stop::Ended);
            }
            let mut running = RunningCommand::start_with(&run.words(), |it| run.configure(it))?;
            let mut signalled = None;
            let ended = loop {
                tokio::select! {
                    ended = running.wait() => break ended,
                    () = reader.ends_within(margin) => {
                        running.stop(margin).await;
                        return Err(Stop::Ended);
                    }
                    signal = self.signals.next() => {
                        signalled = Some(signal);
                        running.forward(signal);
                    }
                }
            };
            let Err(failure) = ended else { return Ok(signalled) };
            if signalled.is_some() {
                return Err(Stop::Finished);
            }
            let revision = run.revision();
            if self.args.limit.is_some() {
                let hint = format!(
                    "the cursor {} did not advance, so its next reader will receive revision \
                     {revision} again",
                    self.name
                );
                return Err(failure.hint(hint).into());
            }
            print_message(&format!("revision {revision}: {failure}; trying again in {pause:?}"));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = self.signals.next() => return Err(Stop::Finished),
            }
            pause = PAUSE_MAX.min(pause * 2);
        }
    }

    fn report_loss(&self, first: Revision, last: Revision) -> Result<(), Failure> {
        print_message(&format!(
            "warning: the cursor {} has lost revisions {first} to {last}, because the history \
             outgrew the setting history_bytes or was purged, or the cluster was recovered after a \
             loss of data; reread the keys",
            self.name
        ));
        if self.args.exec.is_none() && self.args.common.request.format() == Format::Json {
            let line = LossJson { change: "lost", first: first.0, revision: last.0 };
            print_data(json_line(line))?;
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct RemovedJson<'a> {
    cursor: &'a str,
    removed: bool,
    revision: u64,
}

pub(crate) async fn cursor(
    client: &Router,
    command: CursorCommand,
) -> Result<Option<CommandOutput>, Failure> {
    match command {
        CursorCommand::List { common } => list(client, common.request).await.map(|()| None),
        CursorCommand::Remove { name, force, common } => {
            let timeout = common.request.timeout;
            if !force {
                check_is_read(client, &name, timeout).await?;
            }
            let options = ChangeOptions::default().timeout(timeout);
            let remove = async |shard: Cursors<'_>| shard.remove(&name, options.clone()).await;
            let revision = in_each_shard(client, &name, timeout, remove).await?;
            let json = RemovedJson { cursor: name.as_str(), removed: true, revision: revision.0 };
            Ok(Some(CommandOutput::done("removed", json)))
        }
    }
}

/// Refuses to remove a cursor whose reader would miss changes. The store refuses if the reader is running.
async fn check_is_read(
    client: &Router,
    name: &CursorName,
    timeout: Duration,
) -> Result<(), Failure> {
    for (id, shard) in shards::each(client, timeout).await? {
        let all = Cursors::new(&shard).list(timeout).await.map_err(shards::failed_in(id))?;
        let Some(info) = all.iter().find(|it| it.cursor.name == *name && !it.is_held) else {
            continue;
        };
        let Cursor { range, revision, .. } = &info.cursor;
        let mut changes = Changes::new(&shard.pinned(), range.clone(), *revision).with_events();
        // The MQTT broker's cursor follows keys that no client can watch.
        let has_unread = info.has_lost()
            || name.is_reserved()
            || changes.next_until(Revision(revision.0 + info.behind)).await?.is_some();
        if has_unread {
            return Err(Failure::refused(format!(
                "the cursor {name} has changes that its reader has not read; start that reader, \
                 or add --force if it will never run again"
            )));
        }
    }
    Ok(())
}

/// Changes the named cursor in every shard that has it. Returns the last result.
async fn in_each_shard<T>(
    client: &Router,
    name: &CursorName,
    timeout: Duration,
    change: impl AsyncFn(Cursors<'_>) -> Result<T, Error>,
) -> Result<T, Failure> {
    let missing = Error::Failed(CommandError::Cursor(name.clone(), CursorError::Missing));
    let mut changed = None;
    let mut failure = None;
    for (id, shard) in shards::each(client, timeout).await? {
        match change(Cursors::new(&shard)).await {
            Ok(result) => changed = Some(result),
            Err(error) if error == missing => {}
            Err(error) => failure = Some(Failure::from(shards::failed_in(id)(error))),
        }
    }
    match (changed, failure) {
        (Some(_), Some(failure)) => Err(failure.hint("the command succeeded in the other shards")),
        (None, Some(failure)) => Err(failure),
        (changed, None) => changed.ok_or_else(|| Failure::new(Code::Missing, missing)),
    }
}

/// Prints all cursors. If a shard is down, prints the cursors of the other shards and then fails.
async fn list(client: &Router, request: RequestArgs) -> Result<(), Failure> {
    let mut cursors = Vec::new();
    let mut outcome = Ok(());
    for (id, shard) in shards::each(client, request.timeout).await? {
        match Cursors::new(&shard).list(request.timeout).await {
            Ok(found) => cursors.extend(found.into_iter().map(|info| (id, info))),
            Err(error) => outcome = Err(shards::failed_in(id)(error).into()),
        }
    }
    if request.format() == Format::Json {
        for (shard, info) in &cursors {
            print_data(json_line(as_json(info, *shard)))?;
        }
        return outcome;
    }
    let Some((first, _)) = cursors.first() else {
        outcome?;
        print_message("there are no cursors; create one with `quorate watch --cursor NAME`");
        return Ok(());
    };
    let heads = ["CURSOR", "KEYS", "READER", "REVISION", "BEHIND", "HOLDS", "LOST", "OWNER", "SET"];
    let heads = heads.into_iter().chain(first.map(|_| "SHARD")).map(str::to_owned);
    let mut rows: Vec<Vec<_>> = vec![heads.collect()];
    for (shard, info) in &cursors {
        rows.push(as_row(info).into_iter().chain(shard.map(|id| id.0.to_string())).collect());
    }
    print_data(table(&rows))?;
    outcome
}

fn as_row(info: &CursorInfo) -> [String; 9] {
    let cursor = &info.cursor;
    let first = escaped(cursor.range.first().as_bytes());
    let keys = match &cursor.range {
        Range::Key(_) => first,
        range if is_prefix(range) => format!("{first}*"),
        range => range.to_string(),
    };
    [
        cursor.name.to_string(),
        keys,
        if info.is_held { "running" } else { "none" }.to_owned(),
        cursor.revision.to_string(),
        info.behind.to_string(),
        format!("{} KiB", info.history_bytes.div_ceil(1 << 10)),
        info.lost_through.map_or("-".to_owned(), |last| format!("up to {last}")),
        cursor.owner.as_ref().map_or("-".to_owned(), ToString::to_string),
        time::local(info.set_at),
    ]
}

#[derive(Serialize)]
struct CursorJson<'a> {
    cursor: &'a str,
    held: bool,
    revision: u64,
    behind: u64,
    history_bytes: u64,
    lost_through: Option<u64>,
    owner: Option<String>,
    time: Option<String>,
    #[serde(flatten)]
    range: RangeFields<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shard: Option<u32>,
}

fn as_json(info: &CursorInfo, shard: Option<ShardId>) -> CursorJson<'_> {
    let cursor = &info.cursor;
    CursorJson {
        cursor: cursor.name.as_str(),
        held: info.is_held,
        revision: cursor.revision.0,
        behind: info.behind,
        history_bytes: info.history_bytes,
        lost_through: info.lost_through.map(|last| last.0),
        owner: cursor.owner.as_ref().map(ToString::to_string),
        time: time::utc(info.set_at),
        range: RangeFields::of(&cursor.range),
        shard: shard.map(|id| id.0),
    }
}

fn is_prefix(range: &Range) -> bool {
    *range == Range::prefix(range.first())
}

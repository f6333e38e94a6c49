//! The sink's loop: read the position, close a gap if there is one, follow the cluster, and begin again after any error.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_client::command::{Get, Range};
use quorate_client::{Client, Key, Revision};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::cursor::Cursor;
use crate::database::{self, Advance, Stored};
use crate::error::{Error, Fault};
use crate::metrics::Metrics;
use crate::position::Position;
use crate::report::Report;
use crate::row::Row;
use crate::sibling;
use crate::source::{self, Batch, Source};
use crate::target::{Connection, Target};

/// The pause after a failed attempt. It doubles until the sink works again.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// How many answers of the cluster may wait for the database. Then the sink stops reading. One transaction takes them all.
const BATCHES_MAX: usize = 16;

/// How often old rows are deleted.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// How often the sink asks for the cluster's revision and epoch.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What a sink does.
#[derive(Clone, Debug)]
pub struct Config {
    pub database: Target,
    pub prefix: Key,
    /// Databases of other sinks, for changes that the cluster no longer has.
    pub siblings: Vec<Target>,
    /// The field of a JSON object that has the device's time.
    pub time_field: Option<String>,
    /// Older changes are deleted.
    pub keep: Option<Duration>,
    /// Whether to stop once the database has caught up.
    pub once: bool,
}

/// Copies the changes of a prefix into one database.
pub struct Sink {
    client: Client,
    config: Config,
    report: Report,
    cursor: Option<Cursor>,
    /// Until the database has accepted the sink once, a refusal is more likely a mistake than an incident.
    has_started: bool,
    /// How often compaction has overtaken the sink since it last caught up.
    overtaken: u32,
    pause: Duration,
    prune_at: Instant,
}

impl Sink {
    #[must_use]
    pub fn new(client: Client, config: Config) -> Self {
        Self {
            client,
            config,
            report: Report::new(),
            cursor: None,
            has_started: false,
            overtaken: 0,
            pause: PAUSE_MIN,
            prune_at: Instant::now(),
        }
    }

    #[must_use]
    pub fn metrics(&self) -> Arc<Metrics> {
        self.report.metrics.clone()
    }

    /// Runs through all outages. Returns `Ok` only with [`Config::once`]. The future may be dropped at any time.
    ///
    /// # Errors
    /// If waiting cannot help.
    pub async fn run(&mut self) -> Result<(), Error> {
        loop {
            let Err(fault) = self.attempt().await else { return Ok(()) };
            let database = &self.config.database;
            match fault {
                Fault::Misfit(why) => {
                    return Err(Error::Config(format!(
                        "cannot use the database {database}: {why}"
                    )));
                }
                Fault::Fatal(error) => return Err(error),
                Fault::DatabaseRefuses(why) if !self.has_started => {
                    return Err(Error::Refused(format!(
                        "cannot use the database {database}: {why}"
                    )));
                }
                Fault::Overtaken => self.overtaken += 1,
                _ => self.report.fault(&fault),
            }
            sleep(self.pause).await;
            self.pause = PAUSE_MAX.min(self.pause * 2);
        }
    }

    /// Releases the cursor, so that the next sink need not wait for it.
    pub async fn close(self) {
        if let Some(cursor) = self.cursor {
            cursor.close().await;
        }
    }

    async fn attempt(&mut self) -> Result<(), Fault> {
        let mut connection = self.config.database.connect().await?;
        loop {
            // In this order, the position is never ahead of the cluster, even if another sink writes.
            let stored = Stored::read(&connection.client).await?;
            let source = Source::read(&self.client, &self.range()).await?;
            let Some(stored) = stored else {
                database::create(&mut connection.client, source.cluster, &self.config.prefix)
                    .await?;
                continue;
            };
            self.begin(&connection, &stored, &source).await?;
            if source.continues(stored.position) {
                return self.follow(connection, stored.position, &source).await;
            }
            self.close_gap(&mut connection, &stored, &source).await?;
        }
    }

    /// Checks that database and cluster belong together, and holds the history that the database needs.
    async fn begin(
        &mut self,
        connection: &Connection,
        stored: &Stored,
        source: &Source,
    ) -> Result<(), Fault> {
        stored.check(source.cluster, &self.config.prefix)?;
        let position = stored.position;
        if position > source.position(source.newest) {
            return Err(Fault::Misfit(format!(
                "it is at revision {} of history {}, and the cluster only at revision {} of history {}; \
                 if the cluster was put back to an older state, use another database or schema",
                position.revision, position.history, source.newest, source.history
            )));
        }
        let metrics = &self.report.metrics;
        metrics.gaps.store(database::count_losses(&connection.client).await?, Relaxed);
        metrics.revision.store(position.revision.0, Relaxed);
        metrics.newest.store(source.newest.0, Relaxed);
        self.has_started = true;
        if self.cursor.as_ref().is_none_or(|cursor| cursor.name != stored.cursor) {
            let database = &self.config.database;
            info!(%database, cursor = %stored.cursor, revision = position.revision.0, "starting");
            self.cursor =
                Some(Cursor::new(self.client.clone(), stored.cursor.clone(), self.range()));
        }
        let needed = if source.continues(position) { position.revision } else { Revision(0) };
        self.move_cursor(needed.max(source.oldest), false).await
    }

    /// Moves the position towards the changes that the cluster still has.
    async fn close_gap(
        &mut self,
        connection: &mut Connection,
        stored: &Stored,
        source: &Source,
    ) -> Result<(), Fault> {
        let after = stored.position;
        if let Some(sibling) =
            sibling::choose(&self.config.siblings, stored, source.history).await?
        {
            info!(from = %sibling.target, "filling a gap");
            let changes = sibling.copy_to(&mut connection.client, after).await?;
            self.report.metrics.filled.fetch_add(changes, Relaxed);
            info!(changes, gaps_left = sibling.gaps(), "filled");
            return Ok(());
        }
        // The oldest revision loses least. But a full history drops it within a second, and then we must give way.
        let revision = match self.overtaken {
            0 | 1 => source.oldest,
            2 => Revision(source.oldest.0.midpoint(source.newest.0)),
            _ => source.newest,
        };
        let last = source.position(revision);
        let advance = Advance::begin(&mut connection.client, after, last).await?;
        advance.add_gap(after, last).await?;
        advance.clear_current().await?;
        let all = Get { at: Some(revision), ..Get::of(self.range()) };
        let mut listing = self.client.list(all, source::read_options());
        let time_field = self.config.time_field.as_deref();
        while let Some(items) = listing.next().await? {
            let rows: Vec<_> = items.iter().map(|item| Row::of_item(item, time_field)).collect();
            advance.put_current(&rows).await?;
        }
        advance.commit().await?;
        if after == Position::START {
            info!(
                revision = revision.0,
                "the history begins here; the cluster has no earlier changes"
            );
        } else {
            warn!(
                after = after.revision.0,
                last = revision.0,
                is_new_history = after.history != last.history,
                "recorded a gap: the cluster no longer has these changes; see --fill-from and the \
                 setting history_bytes"
            );
        }
        Ok(())
    }

    /// Reads and writes at the same time, until one of them fails.
    async fn follow(
        &mut self,
        connection: Connection,
        position: Position,
        source: &Source,
    ) -> Result<(), Fault> {
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let client = self.client.clone();
        let range = self.range();
        let metrics = self.metrics();
        let reading = async {
            source.follow(&client, (range.clone(), position.revision), sender).await;
            // The reader's error comes through the channel, after the changes that it has fetched.
            std::future::pending().await
        };
        tokio::select! {
            ended = self.write(connection, batches, (position, source)) => ended,
            fault = check_history(&client, &range, *source, &metrics) => Err(fault),
            ended = reading => ended,
        }
    }

    async fn write(
        &mut self,
        mut connection: Connection,
        mut batches: mpsc::Receiver<Result<Batch, Fault>>,
        (mut position, source): (Position, &Source),
    ) -> Result<(), Fault> {
        let mut received = Vec::new();
        loop {
            // Before any write, because it may make room.
            self.prune(&mut connection).await?;
            if position.revision >= source.newest {
                self.overtaken = 0;
                self.report.progress(position.revision, source.newest);
                if self.config.once && !self.is_pruning_due() {
                    return Ok(());
                }
            }
            tokio::select! {
                biased;
                fault = connection.closed() => return Err(fault),
                _ = batches.recv_many(&mut received, BATCHES_MAX) => {}
                () = sleep_until(self.prune_at), if self.config.keep.is_some() => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
            let (batch, fault) = merge(received.drain(..));
            let has_rows = batch.as_ref().is_some_and(|batch| !batch.changes.is_empty());
            if let Some(Batch { changes, through }) = batch {
                let to = source.position(through);
                let advance = Advance::begin(&mut connection.client, position, to).await?;
                advance
                    .add_changes(Row::of_changes(&changes, self.config.time_field.as_deref()))
                    .await?;
                advance.commit().await?;
                position = to;
                self.pause = PAUSE_MIN;
                self.report.metrics.written.fetch_add(changes.len() as u64, Relaxed);
                self.report.progress(through, source.newest);
            }
            self.move_cursor(position.revision.max(source.oldest), has_rows).await?;
            if let Some(fault) = fault {
                return Err(fault);
            }
        }
    }

    /// Deletes one round of old rows. If there were any, the next round is due at once.
    async fn prune(&mut self, connection: &mut Connection) -> Result<(), Fault> {
        let Some(keep) = self.config.keep.filter(|_| self.is_pruning_due()) else { return Ok(()) };
        let deleted = database::prune(&mut connection.client, keep).await?;
        self.report.metrics.pruned.fetch_add(deleted, Relaxed);
        if deleted == 0 {
            self.prune_at = Instant::now() + PRUNE_INTERVAL;
        }
        Ok(())
    }

    fn is_pruning_due(&self) -> bool {
        self.config.keep.is_some() && Instant::now() >= self.prune_at
    }

    async fn move_cursor(&mut self, to: Revision, has_new_rows: bool) -> Result<(), Fault> {
        self.cursor.as_mut().expect("`begin` has made the cursor").follow(to, has_new_rows).await
    }

    fn range(&self) -> Range {
        Range::prefix(&self.config.prefix)
    }
}

/// Joins batches. Only the last one can be an error.
fn merge(received: impl Iterator<Item = Result<Batch, Fault>>) -> (Option<Batch>, Option<Fault>) {
    let mut merged: Option<Batch> = None;
    for next in received {
        match (next, &mut merged) {
            (Err(fault), _) => return (merged, Some(fault)),
            (Ok(next), None) => merged = Some(next),
            (Ok(next), Some(merged)) => {
                merged.changes.extend(next.changes);
                merged.through = next.through;
            }
        }
    }
    (merged, None)
}

/// Keeps the cluster's revision in the metrics, and returns when a new history has begun. A watch notices that too, unless
/// the new history began from data so old that its revisions are below ours.
async fn check_history(
    client: &Client,
    range: &Range,
    mut known: Source,
    metrics: &Metrics,
) -> Fault {
    loop {
        sleep(CHECK_INTERVAL).await;
        // An outage shows in the watch.
        let Ok((epoch, newest)) = source::newest(client).await else { continue };
        metrics.newest.store(newest.0, Relaxed);
        if epoch != known.epoch {
            match Source::read(client, range).await {
                Ok(source) if source.history != known.history => return Fault::Overtaken,
                Ok(source) => known = source,
                Err(_) => {}
            }
        }
    }
}

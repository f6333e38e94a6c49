//! The sink's main loop: read the position, record a gap if there is one, follow the cluster while siblings fill the
//! gaps, and start over after any error.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_client::router::command::{Get, Range};
use quorate_client::router::{Listing, Router};
use quorate_client::{Key, Revision};
use quorate_delivery::is_receipt;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::metrics::now_ms;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use crate::cursor::{self, Cursor};
use crate::database::{self, Advance, Stored};
use crate::error::{Error, Fault};
use crate::metrics::Metrics;
use crate::position::{SinkPosition, Tail};
use crate::receipts::Receipts;
use crate::report::Report;
use crate::row::Row;
use crate::sibling::Siblings;
use crate::source::{self, Batch, SourceCluster};
use crate::target::{Connection, DatabaseTarget};
use crate::timeout::DatabaseTimeout;

/// The pause after a failed attempt. It doubles until the sink works again.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The maximum number of batches from the cluster that can wait to be written to the database. At this limit, the sink
/// stops reading. One transaction writes all waiting batches.
const BATCHES_MAX: usize = 16;

/// The interval at which old rows are deleted.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// The interval at which the sink checks the cluster's revision.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The configuration of a sink.
#[derive(Clone, Debug)]
pub struct Config {
    pub database: DatabaseTarget,
    pub prefix: Key,
    /// Databases of other sinks, for changes that the cluster no longer has.
    pub siblings: Vec<DatabaseTarget>,
    /// The field of a JSON object that has the device's time.
    pub time_field: Option<String>,
    /// Whether spools may delete the lines that this database has.
    pub writes_receipts: bool,
    /// The retention period. Older changes are deleted.
    pub keep: Option<Duration>,
    /// Whether to stop once the database has caught up.
    pub once: bool,
    /// A cluster to adopt. If that cluster does not continue the database's history, the sink starts a new history in
    /// the database.
    pub adopt: Option<ClusterId>,
    /// The timeout for the database's responses. After a timeout, the sink reconnects.
    pub database_timeout: Duration,
}

/// Copies the changes of a prefix into one database.
pub struct Sink {
    cluster: Router,
    /// A client for the shard that owns the prefix.
    client: Router,
    config: Config,
    report: Report,
    cursor: Option<Cursor>,
    /// Whether the sink writes receipts with a new cursor, and has yet to look for other sinks.
    is_newcomer: bool,
    receipts: Receipts,
    /// Whether the database has accepted the sink at least once. Before that, a refusal is more likely a configuration
    /// mistake than an incident.
    has_started: bool,
    /// The number of times that the cluster has compacted changes that the sink still needed, since the sink last
    /// caught up.
    overtaken: u32,
    pause: Duration,
    prune_at: Instant,
}

impl Sink {
    #[must_use]
    pub fn new(client: Router, config: Config) -> Self {
        Self {
            cluster: client.clone(),
            client,
            config,
            report: Report::new(),
            cursor: None,
            is_newcomer: false,
            receipts: Receipts::default(),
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

    /// Runs the sink, retrying through all outages. Returns `Ok` only with [`Config::once`]. The future may be dropped
    /// at any time.
    ///
    /// # Errors
    /// Fails on an error that retrying cannot fix.
    pub async fn run(&mut self) -> Result<(), Error> {
        let Config { database, siblings, .. } = &self.config;
        let mut siblings =
            Siblings::new(database.clone(), siblings, self.timeout(), self.metrics());
        loop {
            let Err(fault) = self.attempt(&mut siblings).await else { return Ok(()) };
            let database = &self.config.database;
            match fault {
                Fault::Mismatch(why) => {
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
            if matches!(fault, Fault::ClusterAway(_)) {
                self.look_for_replacement().await;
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

    /// Changes to another cluster if one answers at the sink's addresses. The next attempt then adopts that cluster, or
    /// stops the sink. The old client would wait forever, because it accepts only the cluster that it reached first.
    async fn look_for_replacement(&mut self) {
        let Some(fresh) = self.cluster.connection().replacement().await else { return };
        let fresh = Router::new(fresh);
        if source::newest(&fresh).await.is_ok() {
            self.cluster = fresh;
            self.cursor = None;
        }
    }

    async fn attempt(&mut self, siblings: &mut Siblings) -> Result<(), Fault> {
        let timeout = self.timeout();
        let mut connection = self.config.database.connect(timeout).await?;
        self.client = source::owner(&self.cluster, &self.config.prefix).await?;
        loop {
            // Read the database before the cluster, so that the position is never ahead of the cluster, even if another
            // sink is writing.
            let stored = timeout.wait(Stored::read(&connection.client)).await?;
            let mut source = SourceCluster::read(&self.client, &self.range()).await?;
            let Some(stored) = stored else {
                if self.config.writes_receipts {
                    cursor::check_others(&self.client, &self.range()).await?;
                }
                let client = &mut connection.client;
                let prefix = &self.config.prefix;
                timeout.wait(database::create(client, source.cluster, prefix)).await?;
                continue;
            };
            stored.check_prefix(&self.config.prefix)?;
            source.adoptions = match stored.position {
                SinkPosition::START => siblings.adoptions(&stored, source.cluster).await?,
                position => position.history,
            };
            let tail = timeout.wait(database::tail(&connection.client, stored.position)).await?;
            let mismatch = self.mismatch(&stored, tail, &source).await?;
            if let Some(why) = &mismatch {
                let is_successor = source.succeeds(&self.client, stored.cluster).await?;
                if !is_successor && self.config.adopt != Some(source.cluster) {
                    return Err(Fault::Mismatch(format!(
                        "{why}, continue with --adopt-cluster {}, which keeps all rows and \
                         records a gap",
                        source.cluster
                    )));
                }
                info!(cluster = %source.cluster, "adopting the cluster");
            }
            // A database without a position has taken its siblings' number, which includes any adoption.
            if stored.position != SinkPosition::START {
                source.adoptions = match mismatch {
                    Some(_) => siblings.next_adoption(&stored, source.cluster).await,
                    None => siblings.missed_adoptions(&stored, tail).await?,
                };
            }
            self.begin(&connection, &stored, &source).await?;
            if mismatch.is_none() && source.continues(stored.position) {
                let following = (stored.position, &source);
                if self.config.once {
                    siblings.fill().await?;
                    return self.follow(connection, tail, following).await;
                }
                return tokio::select! {
                    ended = self.follow(connection, tail, following) => ended,
                    fault = siblings.keep_filling() => Err(fault),
                };
            }
            self.skip_gap(&mut connection, &stored, &source).await?;
        }
    }

    /// Returns an explanation if the cluster does not continue the database's history, or `None` if it does. The
    /// explanation ends by saying in which case the operator should adopt the cluster.
    async fn mismatch(
        &self,
        stored: &Stored,
        tail: Tail,
        source: &SourceCluster,
    ) -> Result<Option<String>, Fault> {
        const ROLLED_BACK: &str = "if the cluster was rolled back to an older state";
        let position = stored.position;
        let range = self.range();
        if stored.cluster != source.cluster {
            return Ok(Some(format!(
                "it stores the history of cluster {}, but this is cluster {}; check --server. If \
                 this cluster has replaced the old one",
                stored.cluster, source.cluster
            )));
        }
        let newest = source.position(source.newest);
        if position > newest {
            return Ok(Some(format!(
                "it is at revision {} of history {}, but the cluster is only at revision {} of \
                 history {}; {ROLLED_BACK}",
                position.revision, position.history, newest.revision, newest.history
            )));
        }
        if !source.has_history_of(position) || source.agrees(&self.client, &range, tail).await? {
            return Ok(None);
        }
        // A successor may have taken over since `source` was read.
        if self.client.connection().links().cluster() != source.cluster {
            return Err(Fault::Overtaken);
        }
        Ok(Some(format!(
            "its last changes up to revision {} differ from those of the cluster; {ROLLED_BACK}",
            position.revision
        )))
    }

    /// Initializes the metrics, and sets the cursor so that the cluster keeps the history that the database needs.
    async fn begin(
        &mut self,
        connection: &Connection,
        stored: &Stored,
        source: &SourceCluster,
    ) -> Result<(), Fault> {
        let position = stored.position;
        let losses = self.timeout().wait(database::count_losses(&connection.client)).await?;
        let metrics = &self.report.metrics;
        // With siblings, a new gap counts only after they have been asked for it.
        if !self.has_started || self.config.siblings.is_empty() {
            metrics.gaps.store(losses, Relaxed);
        }
        metrics.revision.store(position.revision.0, Relaxed);
        self.has_started = true;
        let (name, unused) = cursor::names(&stored.cursor, self.config.writes_receipts)?;
        if self.cursor.as_ref().is_none_or(|cursor| cursor.name != name) {
            self.is_newcomer =
                self.config.writes_receipts && !cursor::exists(&self.client, &name).await?;
            if cursor::exists(&self.client, &unused).await? {
                warn!(
                    "this database also has the cursor {unused}; if no sink uses it, run `quorate cursor remove {unused}`"
                );
            }
            let database = &self.config.database;
            info!(%database, cursor = %name, revision = position.revision.0, "starting");
            self.cursor = Some(Cursor::new(self.client.clone(), name, self.range()));
        }
        // A database that cannot commit keeps its cursor where it is, so that `status` shows what it has lost.
        let is_known = position != SinkPosition::START && source.has_history_of(position);
        let needed = if is_known { position.revision.min(source.newest) } else { source.oldest };
        self.move_cursor(needed, 0).await?;
        // Look only now, so that two sinks that start together cannot overlook each other.
        if self.is_newcomer {
            let checked = cursor::check_others(&self.client, &self.range()).await;
            if let Some(cursor) = self.cursor.take_if(|_| matches!(checked, Err(Fault::Fatal(_)))) {
                cursor.remove().await;
            }
            checked?;
            self.is_newcomer = false;
        }
        Ok(())
    }

    /// Records a gap, and moves the position to the changes that the cluster still has.
    async fn skip_gap(
        &mut self,
        connection: &mut Connection,
        stored: &Stored,
        source: &SourceCluster,
    ) -> Result<(), Fault> {
        let after = stored.position;
        let timeout = self.timeout();
        // Starting at the oldest revision loses the least data. However, if the cluster's history is full, that
        // revision is compacted within a second. After repeated failures, start at a later revision.
        let revision = match self.overtaken {
            0 | 1 => source.oldest,
            2 => Revision(source.oldest.0.midpoint(source.newest.0)),
            _ => source.newest,
        };
        let last = source.position(revision);
        let advance = timeout.wait(Advance::begin(&mut connection.client, after, last)).await?;
        timeout.wait(advance.add_gap()).await?;
        timeout.wait(advance.set_cluster(source.cluster)).await?;
        timeout.wait(advance.clear_current()).await?;
        let all = Get { at: Some(revision), ..Get::of(self.range()) };
        let mut listing = Listing::new(&self.client, all, source::read_options());
        let time_field = self.config.time_field.as_deref();
        while let Some(items) = listing.next().await? {
            let rows: Vec<_> = items
                .iter()
                .filter(|item| !is_receipt(&item.key))
                .map(|item| Row::of_item(item, time_field))
                .collect();
            timeout.wait(advance.put_current(&rows)).await?;
        }
        timeout.wait(advance.commit()).await?;
        if after == SinkPosition::START {
            info!(
                revision = revision.0,
                "the history starts here; the cluster has no earlier changes"
            );
        } else if after.history != last.history {
            warn!(
                history = last.history,
                revision = revision.0,
                "recorded a gap: the cluster has a new history, and the old one may have had more \
                 changes than this database"
            );
        } else {
            warn!(
                after = after.revision.0,
                last = revision.0,
                "recorded a gap: the cluster no longer has these changes, and only a sibling can \
                 supply them; see --fill-from and the setting history_bytes"
            );
        }
        Ok(())
    }

    /// Reads from the cluster and writes to the database concurrently, until reading or writing fails.
    async fn follow(
        &mut self,
        connection: Connection,
        tail: Tail,
        (position, source): (SinkPosition, &SourceCluster),
    ) -> Result<(), Fault> {
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let client = self.client.clone();
        let range = self.range();
        let metrics = self.metrics();
        let reading = async {
            // Send the reader's error through the channel, so that the changes fetched before the error are written
            // first.
            if let Err(fault) = source.follow(&client, (&range, tail), &sender).await {
                drop(sender.send(Err(fault)).await);
            }
            std::future::pending().await
        };
        tokio::select! {
            ended = self.write(connection, batches, (position, source)) => ended,
            fault = check_history(&client, &metrics) => Err(fault),
            ended = reading => ended,
        }
    }

    async fn write(
        &mut self,
        mut connection: Connection,
        mut batches: mpsc::Receiver<Result<Batch, Fault>>,
        (mut position, source): (SinkPosition, &SourceCluster),
    ) -> Result<(), Fault> {
        let timeout = self.timeout();
        let mut received = Vec::new();
        loop {
            // Prune before any write, because pruning may free disk space.
            self.prune(&mut connection).await?;
            if position.revision >= source.newest {
                self.overtaken = 0;
                // Another sink may have committed the batch.
                self.report.metrics.committed_at_ms.fetch_min(now_ms(), Relaxed);
                self.report.progress(position.revision, source.newest);
                if self.config.once && !self.is_pruning_due() {
                    return Ok(());
                }
            }
            let move_at = self.cursor.as_ref().and_then(Cursor::move_at);
            tokio::select! {
                biased;
                fault = connection.closed() => return Err(fault),
                _ = batches.recv_many(&mut received, BATCHES_MAX) => {}
                () = sleep_until(self.prune_at), if self.config.keep.is_some() => {}
                () = sleep_until(move_at.unwrap_or(Instant::now() + CHECK_INTERVAL)) => {}
            }
            let (batch, fault) = merge(received.drain(..));
            let written_bytes = batch.as_ref().map_or(0, Batch::bytes);
            if let Some(Batch { changes, through }) = batch {
                let metrics = self.metrics();
                if let Some(first) = changes.first() {
                    metrics.changed_at_ms.store(first.time.0, Relaxed);
                    metrics.committed_at_ms.store(u64::MAX, Relaxed);
                }
                let to = source.position(through);
                let rows = Row::of_changes(&changes, self.config.time_field.as_deref());
                let advance =
                    timeout.wait(Advance::begin(&mut connection.client, position, to)).await?;
                timeout.wait(advance.add_changes(rows)).await?;
                timeout.wait(advance.commit()).await?;
                metrics.committed_at_ms.fetch_min(now_ms(), Relaxed);
                if self.config.writes_receipts {
                    self.receipts.write(&self.cluster, &changes).await;
                }
                position = to;
                self.pause = PAUSE_MIN;
                metrics.written.fetch_add(changes.len() as u64, Relaxed);
                self.report.progress(through, source.newest);
            }
            self.move_cursor(position.revision.max(source.oldest), written_bytes).await?;
            if let Some(fault) = fault {
                return Err(fault);
            }
        }
    }

    /// Deletes one batch of old rows. If there were any, the next batch is due immediately.
    async fn prune(&mut self, connection: &mut Connection) -> Result<(), Fault> {
        let Some(keep) = self.config.keep.filter(|_| self.is_pruning_due()) else { return Ok(()) };
        let deleted = self.timeout().wait(database::prune(&mut connection.client, keep)).await?;
        self.report.metrics.pruned.fetch_add(deleted, Relaxed);
        if deleted == 0 {
            self.prune_at = Instant::now() + PRUNE_INTERVAL;
        }
        Ok(())
    }

    fn is_pruning_due(&self) -> bool {
        self.config.keep.is_some() && Instant::now() >= self.prune_at
    }

    async fn move_cursor(&mut self, to: Revision, written_bytes: usize) -> Result<(), Fault> {
        self.cursor.as_mut().expect("`begin` has made the cursor").follow(to, written_bytes).await
    }

    fn timeout(&self) -> DatabaseTimeout {
        DatabaseTimeout(self.config.database_timeout)
    }

    fn range(&self) -> Range {
        Range::prefix(&self.config.prefix)
    }
}

/// Merges batches. Only the last item can be an error.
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

/// Polls the cluster's revision. Returns if the cluster falls behind the database, which the watch cannot
/// detect.
async fn check_history(client: &Router, metrics: &Metrics) -> Fault {
    loop {
        sleep(CHECK_INTERVAL).await;
        let ours = Revision(metrics.revision.load(Relaxed));
        // The watch reports outages, so ignore them here.
        let Ok(newest) = source::newest(client).await else { continue };
        if newest < ours {
            return Fault::Overtaken;
        }
    }
}

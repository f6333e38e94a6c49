//! Fills a gap from a sibling: the database of another sink with the same cluster and prefix.
//!
//! The copy reads one snapshot of the sibling, and writes in one transaction everything that the sibling has beyond our
//! position: its changes, its gaps, its `current` table and its position.

use std::pin::pin;

use bytes::Bytes;
use futures::{SinkExt as _, TryStreamExt as _};
use quorate_protocol::ids::ClusterId;
use tokio_postgres::Client;

use crate::database::{Advance, Stored};
use crate::error::{Error, Fault};
use crate::position::SinkPosition;
use crate::source::SourceCluster;
use crate::target::{Connection, DatabaseTarget};
use crate::timeout::DatabaseTimeout;

/// The columns to copy. They are listed explicitly, because users can add their own columns to the tables.
const CHANGES: &str = "cluster, history, revision, ordinal, time, author, kind, key, key_text, value, \
    value_text, value_json, headers, device_time";
const CURRENT: &str =
    "key_hash, revision, time, key, key_text, value, value_text, value_json, headers, device_time";

/// A query for whether a sibling's sink appears to be running. If so, that sink may have read changes that it has not
/// committed yet.
const IS_ACTIVE: &str =
    "SELECT updated BETWEEN now() - interval '20 seconds' AND clock_timestamp() FROM sink";

/// A snapshot of a sibling database whose position is ahead of this database's position.
pub(crate) struct Sibling<'a> {
    pub(crate) target: &'a DatabaseTarget,
    connection: Connection,
    timeout: DatabaseTimeout,
    cluster: ClusterId,
    position: SinkPosition,
    /// The sibling's gaps after our position.
    gaps: Vec<(SinkPosition, SinkPosition)>,
}

/// Chooses the sibling to copy from. Returns `None` if no sibling is ahead of us.
///
/// Fails if a sibling that might close the gap is unreadable. Waiting for that sibling is better than recording the
/// gap, because a recorded gap is permanent.
pub(crate) async fn choose<'a>(
    targets: &'a [DatabaseTarget],
    ours: &Stored,
    source: &SourceCluster,
    timeout: DatabaseTimeout,
) -> Result<Option<Sibling<'a>>, Fault> {
    let mut ahead = Vec::new();
    let mut away = None;
    for target in targets {
        let opened = timeout.wait(Sibling::open(target, ours, source, timeout)).await;
        match opened.map_err(|fault| blame(target, fault)) {
            Ok(sibling) => ahead.extend(sibling),
            Err(fault @ Fault::Fatal(_)) => return Err(fault),
            Err(fault) => away = Some(fault),
        }
    }
    let best = ahead.into_iter().min_by_key(|it| (it.missing(), std::cmp::Reverse(it.position)));
    match away {
        Some(fault) if best.as_ref().is_none_or(|best| !best.gaps.is_empty()) => Err(fault),
        _ => Ok(best),
    }
}

impl<'a> Sibling<'a> {
    async fn open(
        target: &'a DatabaseTarget,
        ours: &Stored,
        source: &SourceCluster,
        timeout: DatabaseTimeout,
    ) -> Result<Option<Self>, Fault> {
        let connection = target.connect(timeout).await?;
        let client = &connection.client;
        // The transaction ends with the connection.
        client.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
        let Some(stored) = Stored::read(client).await? else {
            tracing::warn!(sibling = %target, "the --fill-from database has no sink tables, or \
                this role cannot see them");
            return Ok(None);
        };
        stored.check_prefix(&ours.prefix)?;
        // Skip this sink's own database. It can appear in the list, because all sites can share one list of siblings.
        if stored.cursor == ours.cursor {
            return Ok(None);
        }
        if !has_comparable_positions(&stored, ours, source)? {
            tracing::warn!(sibling = %target, "cannot fill gaps from this database: its sink was \
                not started with the same --adopt-cluster");
            return Ok(None);
        }
        if stored.position <= ours.position {
            let has_begun = stored.position != SinkPosition::START;
            let may_follow = has_begun && source.has_history_of(stored.position);
            if may_follow && client.query_one(IS_ACTIVE, &[]).await?.try_get(0)? {
                return Err(Fault::DatabaseAway(
                    "its sink has not reached that revision yet".to_owned(),
                ));
            }
            return Ok(None);
        }
        let sql = "SELECT after_history, after_revision, history, revision FROM gaps
            WHERE (history, revision) > ($1, $2) ORDER BY 3, 4";
        let (history, revision) = ours.position.to_sql();
        let mut gaps = Vec::new();
        for row in client.query(sql, &[&history, &revision]).await? {
            let after = SinkPosition::from_sql(row.try_get(0)?, row.try_get(1)?);
            gaps.push((
                after.max(ours.position),
                SinkPosition::from_sql(row.try_get(2)?, row.try_get(3)?),
            ));
        }
        let Stored { cluster, position, .. } = stored;
        Ok(Some(Self { target, connection, timeout, cluster, position, gaps }))
    }

    /// Returns the approximate number of revisions in the sibling's gaps.
    fn missing(&self) -> u64 {
        self.gaps.iter().map(|(after, last)| last.revision.0.abs_diff(after.revision.0)).sum()
    }

    pub(crate) fn gaps(&self) -> usize {
        self.gaps.len()
    }

    /// Moves our database from `after` to the sibling's position. Returns how many changes were copied.
    pub(crate) async fn copy_to(
        &self,
        ours: &mut Client,
        after: SinkPosition,
    ) -> Result<u64, Fault> {
        let advance = self.timeout.wait(Advance::begin(ours, after, self.position)).await?;
        let (history, revision) = after.to_sql();
        let newer = format!("(history, revision) > ({history}, {revision}) ORDER BY 2, 3, 4");
        let copied = self.copy(&advance, ("changes", CHANGES), &newer).await?;
        self.timeout.wait(advance.clear_current()).await?;
        self.copy(&advance, ("current", CURRENT), "true").await?;
        for (after, last) in &self.gaps {
            self.timeout.wait(advance.add_gap(*after, *last)).await?;
        }
        self.timeout.wait(advance.set_cluster(self.cluster)).await?;
        self.timeout.wait(advance.commit()).await?;
        Ok(copied)
    }

    /// Streams rows from the sibling's table into ours.
    async fn copy(
        &self,
        advance: &Advance<'_>,
        (table, columns): (&str, &str),
        condition: &str,
    ) -> Result<u64, Fault> {
        let theirs = |fault| blame(self.target, fault);
        let timeout = self.timeout;
        let sql = format!(
            "COPY (SELECT {columns} FROM {table} WHERE {condition}) TO STDOUT (FORMAT binary)"
        );
        let mut reading =
            pin!(timeout.wait(self.connection.client.copy_out(&sql)).await.map_err(theirs)?);
        let sql = format!("COPY {table} ({columns}) FROM STDIN (FORMAT binary)");
        let mut writing = pin!(timeout.wait(advance.transaction.copy_in::<_, Bytes>(&sql)).await?);
        while let Some(bytes) = timeout.wait(reading.try_next()).await.map_err(theirs)? {
            timeout.wait(writing.feed(bytes)).await?;
        }
        timeout.wait(writing.finish()).await
    }
}

/// Returns whether a sibling's positions are comparable with this database's positions. During the adoption of a
/// cluster, the sibling is allowed to follow either the old cluster or the new one.
fn has_comparable_positions(
    theirs: &Stored,
    ours: &Stored,
    source: &SourceCluster,
) -> Result<bool, Fault> {
    let adoptions = theirs.position.adoptions();
    if theirs.cluster == source.cluster {
        Ok(adoptions == source.adoptions || ours.position == SinkPosition::START)
    } else if theirs.cluster == ours.cluster {
        Ok(adoptions == ours.position.adoptions())
    } else {
        let (old, new) = (theirs.cluster, source.cluster);
        Err(Fault::Mismatch(format!(
            "it stores the history of cluster {old}, but this is cluster {new}; if this cluster \
             has replaced the old one, first start that database's own sink with --adopt-cluster \
             {new}. Otherwise remove this --fill-from"
        )))
    }
}

/// Attributes a fault to a sibling rather than to our own database.
fn blame(target: &DatabaseTarget, fault: Fault) -> Fault {
    match fault {
        Fault::DatabaseAway(why) | Fault::DatabaseRefuses(why) | Fault::DiskFull(why) => {
            Fault::SiblingAway(format!("{target}: {why}"))
        }
        Fault::Mismatch(why) => {
            Fault::Fatal(Error::Config(format!("cannot fill a gap from {target}: {why}")))
        }
        other => other,
    }
}

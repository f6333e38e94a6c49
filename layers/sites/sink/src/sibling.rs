//! Fills gaps from siblings: the databases of other sinks with the same cluster and prefix.
//!
//! The sink records a gap at once, and continues to follow the cluster. Beside that, it asks every sibling in each
//! *round* for every part of its gaps. One transaction copies a part and shrinks the gap, so a fill can be interrupted
//! at any time. A sibling that is unreachable or behind is asked again in the next round.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{SinkExt as _, TryStreamExt as _};
use quorate_protocol::ids::ClusterId;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Transaction};
use tracing::{info, warn};

use crate::database::{self, Stored};
use crate::error::{Error, Fault};
use crate::gap::Gap;
use crate::metrics::Metrics;
use crate::position::{SinkPosition, Tail};
use crate::target::DatabaseTarget;
use crate::timeout::DatabaseTimeout;

/// The columns to copy. They are listed explicitly, because users can add their own columns to the tables.
const COLUMNS: &str = "cluster, history, revision, ordinal, time, author, kind, key, key_text, value, \
    value_text, value_json, headers, device_time";

/// The approximate maximum number of changes that one transaction copies.
const PART_ROWS: u32 = 100_000;

/// The pause between two rounds. It doubles after each round.
const PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A query for a value that differs between any two sets of tables, even if one is a copy of the other.
const IDENTITY: &str = "SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), \
    current_database(), 'sink'::regclass::oid)";

/// The longest time for which a silent sibling delays the start of a sink, or an adoption.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of one sibling.
struct Sighting<'a> {
    target: &'a DatabaseTarget,
    stored: Stored,
    /// The sibling's changes up to our own position.
    tail: Tail,
}

/// A sink's siblings.
pub(crate) struct Siblings {
    ours: DatabaseTarget,
    /// Each sibling, with the problem that was last logged for it.
    all: Vec<(DatabaseTarget, Option<String>)>,
    /// Whether a sibling may have adopted the cluster more often than our database.
    may_be_ahead: bool,
    timeout: DatabaseTimeout,
    metrics: Arc<Metrics>,
}

impl Siblings {
    pub(crate) fn new(
        ours: DatabaseTarget,
        targets: &[DatabaseTarget],
        timeout: DatabaseTimeout,
        metrics: Arc<Metrics>,
    ) -> Self {
        let all = targets.iter().map(|target| (target.clone(), None)).collect();
        Self { ours, all, may_be_ahead: true, timeout, metrics }
    }

    /// Returns the number of clusters that the siblings have adopted. A new database starts with that number, so that
    /// its positions are comparable with theirs. Fails if no sibling can tell, and one of them is unreadable.
    pub(crate) async fn adoptions(&self, ours: &Stored, cluster: ClusterId) -> Result<u64, Fault> {
        let mut outcome = Ok(0);
        for (target, _) in &self.all {
            let read = async {
                let connection = target.connect(self.timeout).await?;
                let theirs = self.timeout.wait(Stored::read(&connection.client)).await?;
                theirs.as_ref().map_or(Ok(()), |theirs| theirs.check_prefix(&ours.prefix))?;
                Ok(theirs.filter(|theirs| theirs.position != SinkPosition::START))
            };
            match read.await {
                Ok(None) => {}
                Ok(Some(theirs)) if theirs.cluster == cluster => {
                    return Ok(theirs.position.history);
                }
                Ok(Some(theirs)) => {
                    let why = format!(
                        "it stores the history of cluster {}, but this is cluster {cluster}; if this \
                         cluster has replaced the old one, first start that database's own sink with \
                         --adopt-cluster {cluster}. Otherwise remove this --fill-from",
                        theirs.cluster
                    );
                    outcome = Err(blame(target, Fault::Mismatch(why)));
                }
                Err(fault) => outcome = Err(blame(target, fault)),
            }
        }
        outcome
    }

    /// Returns the number of adoptions with which the database adopts `cluster`. A database that was stopped may have
    /// missed adoptions, and skips their numbers.
    pub(crate) async fn next_adoption(&self, ours: &Stored, cluster: ClusterId) -> u64 {
        let next = |theirs: Sighting<'_>| {
            theirs.stored.position.history + u64::from(theirs.stored.cluster != cluster)
        };
        self.look(ours).await.into_iter().map(next).fold(ours.position.history + 1, u64::max)
    }

    /// Returns the number of adoptions for a database whose history the cluster continues. The number rises if a sibling
    /// has adopted the cluster after a rollback that this database could not notice. Fails if the database has already
    /// stored changes from after that rollback under the old history's number.
    pub(crate) async fn missed_adoptions(
        &mut self,
        ours: &Stored,
        tail: Tail,
    ) -> Result<u64, Fault> {
        let own = ours.position.history;
        if !std::mem::take(&mut self.may_be_ahead) {
            return Ok(own);
        }
        let mut ahead = self.look(ours).await;
        ahead.retain(|it| it.stored.cluster == ours.cluster && it.stored.position.history > own);
        let Some(last) = ahead.iter().max_by_key(|it| it.stored.position) else { return Ok(own) };
        if !ahead.iter().any(|it| it.tail.last == tail.last) {
            return Err(Fault::Mismatch(format!(
                "its sibling {} has adopted this cluster more often, and their earlier changes \
                 differ, so neither can fill the gaps of the other; see \"A site has missed an \
                 adoption\" in docs/guides/sites.md",
                last.target
            )));
        }
        info!(sibling = %last.target, "adopting the cluster, as a sibling has");
        Ok(last.stored.position.history)
    }

    /// Reads the siblings that respond quickly.
    async fn look(&self, ours: &Stored) -> Vec<Sighting<'_>> {
        let read = async |target| {
            let connection = DatabaseTarget::connect(target, self.timeout).await.ok()?;
            let stored = Stored::read(&connection.client).await.ok()??;
            stored.check_prefix(&ours.prefix).ok()?;
            let tail = database::tail(&connection.client, ours.position).await.ok()?;
            Some(Sighting { target, stored, tail })
        };
        let all = self.all.iter().map(|(target, _)| timeout(LOOK_TIMEOUT, read(target)));
        join_all(all).await.into_iter().flatten().flatten().collect()
    }

    /// Runs rounds until one fails.
    pub(crate) async fn keep_filling(&mut self) -> Fault {
        let mut pause = PAUSE_MIN;
        while !self.all.is_empty() {
            if let Err(fault) = self.fill().await {
                return fault;
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
        std::future::pending().await
    }

    /// Runs one round. It contacts every sibling even if there is no gap, so that a wrong URL or password shows before
    /// the sibling is needed. Fails if a sibling can never be used, or has adopted the cluster more often. Other
    /// problems are logged.
    pub(crate) async fn fill(&mut self) -> Result<(), Fault> {
        for at in 0..self.all.len() {
            let outcome = self.fill_from(&self.all[at].0).await;
            let (target, logged) = &mut self.all[at];
            let problem = match outcome.map_err(|fault| blame(target, fault)) {
                Err(fault @ Fault::Fatal(_)) => return Err(fault),
                Err(Fault::Overtaken) => {
                    self.may_be_ahead = true;
                    return Err(Fault::Overtaken);
                }
                Err(Fault::SiblingAway(why)) => Some(why),
                _ => None,
            };
            if let Some(why) = problem.as_ref().filter(|_| problem != *logged) {
                warn!("problem with the sibling {why}; the sink continues, and will try it again");
            }
            *logged = problem;
        }
        // Count the gaps only now, so that one that a sibling fills at once raises no alert.
        let count = async {
            let connection = self.ours.connect(self.timeout).await?;
            self.timeout.wait(database::count_losses(&connection.client)).await
        };
        if let Ok(losses) = count.await {
            self.metrics.gaps.store(losses, Relaxed);
        }
        Ok(())
    }

    /// Copies all parts of our gaps that one sibling has.
    async fn fill_from(&self, target: &DatabaseTarget) -> Result<(), Fault> {
        let timeout = self.timeout;
        let sibling = target.connect(timeout).await?;
        let theirs = &sibling.client;
        let mut own = self.ours.connect(timeout).await?;
        // Read one snapshot of the sibling. The transaction ends with the connection.
        timeout
            .wait(theirs.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"))
            .await?;
        let (position, is_copy) = timeout.wait(compare(&own.client, theirs)).await?;
        let their_gaps = timeout.wait(Gap::read(theirs, "true")).await?;
        loop {
            let gaps = timeout.wait(Gap::read(&own.client, "reason <> 'keep'")).await?;
            let part_of = |gap: Gap| Some((gap, gap.first_part_in(position, &their_gaps)?));
            let Some((gap, part)) = gaps.into_iter().find_map(part_of) else { break };
            let part = timeout.wait(shorten(part, theirs)).await?;
            let transaction = timeout.wait(own.client.transaction()).await?;
            timeout.wait(gap.delete(&transaction)).await?;
            let changes = copy(part, theirs, &transaction, timeout).await?;
            for rest in [Gap { last: part.after, ..gap }, Gap { after: part.last, ..gap }] {
                timeout.wait(rest.insert(&transaction)).await?;
            }
            timeout.wait(transaction.commit()).await?;
            self.metrics.filled.fetch_add(changes, Relaxed);
            let (after, last) = (part.after.revision.0, part.last.revision.0);
            info!(from = %target, changes, after, last, "filled a gap, or a part of one");
        }
        match is_copy {
            true => Err(Fault::DatabaseRefuses(
                "it has the same cursor as this database, so the cluster keeps the changes for only \
                 one of them. Stop the sink of the copy, and run UPDATE sink SET cursor = \
                 'sink.NEW-NAME' in its database"
                    .to_owned(),
            )),
            false => Ok(()),
        }
    }
}

/// Checks that a position means the same in both databases. Returns the sibling's position, and whether one database is
/// a copy of the other that still shares its cursor. Our own database is a valid sibling with nothing to offer, so all
/// sites can use one list.
async fn compare(own: &Client, sibling: &Client) -> Result<(SinkPosition, bool), Fault> {
    let unusable = |why: &str| Fault::DatabaseRefuses(why.to_owned());
    let ours = Stored::read(own).await?.ok_or(Fault::Raced)?;
    let theirs = Stored::read(sibling).await?;
    let theirs =
        theirs.ok_or_else(|| unusable("it has no sink tables, or this role cannot see them"))?;
    theirs.check_prefix(&ours.prefix)?;
    let is_comparable = match theirs.cluster == ours.cluster {
        true if theirs.position.history > ours.position.history => {
            return Err(Fault::Overtaken);
        }
        true => theirs.position.history == ours.position.history,
        // A sibling that has not adopted our cluster yet still has changes of the previous one.
        false => database::has_history(own, theirs.cluster, theirs.position).await?,
    };
    if !is_comparable && theirs.position != SinkPosition::START {
        return Err(unusable(
            "it follows another cluster, or its sink has not adopted this one yet",
        ));
    }
    let is_copy = theirs.cursor == ours.cursor && identity(own).await? != identity(sibling).await?;
    Ok((theirs.position, is_copy))
}

async fn identity(client: &Client) -> Result<String, Fault> {
    Ok(client.query_one(IDENTITY, &[]).await?.try_get(0)?)
}

/// Ends a part after about [`PART_ROWS`] changes, at the end of a revision.
async fn shorten(part: Gap, sibling: &Client) -> Result<Gap, Fault> {
    let sql = format!(
        "SELECT history, revision FROM changes WHERE {} ORDER BY 1, 2 OFFSET {PART_ROWS} LIMIT 1",
        part.condition()
    );
    let Some(row) = sibling.query_opt(&sql, &[]).await? else { return Ok(part) };
    Ok(Gap { last: SinkPosition::from_sql(row.try_get(0)?, row.try_get(1)?), ..part })
}

/// Streams the changes of a part from the sibling into our table. Returns their number.
async fn copy(
    part: Gap,
    sibling: &Client,
    ours: &Transaction<'_>,
    timeout: DatabaseTimeout,
) -> Result<u64, Fault> {
    let sql = format!(
        "COPY (SELECT {COLUMNS} FROM changes WHERE {} ORDER BY 2, 3, 4) TO STDOUT (FORMAT binary)",
        part.condition()
    );
    let mut reading = pin!(timeout.wait(sibling.copy_out(&sql)).await?);
    let sql = format!("COPY changes ({COLUMNS}) FROM STDIN (FORMAT binary)");
    let mut writing = pin!(timeout.wait(ours.copy_in::<_, Bytes>(&sql)).await?);
    while let Some(bytes) = timeout.wait(reading.try_next()).await? {
        timeout.wait(writing.feed(bytes)).await?;
    }
    timeout.wait(writing.finish()).await
}

/// Attributes a fault to the work with one sibling.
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

//! The sink's tables. All changes from the cluster are written through an [`Advance`], which moves the position in the
//! same transaction.

use std::collections::HashSet;
use std::time::Duration;

use quorate_client::router::command::CursorName;
use quorate_client::{Key, Revision};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::time::Timestamp;
use tokio_postgres::{Client, GenericClient, Transaction};

use crate::error::Fault;
use crate::gap::Gap;
use crate::position::{SinkPosition, Tail};
use crate::row::{self, ROWS_MAX, Row, UNNEST};

/// The version of `schema.sql`.
const VERSION: i32 = 1;

/// The advisory lock under which the tables are created: "quorate" in ASCII.
const CREATE_LOCK: i64 = 0x0071_756f_7261_7465;

/// The row of the table `sink`.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) cluster: ClusterId,
    pub(crate) prefix: Key,
    pub(crate) cursor: CursorName,
    pub(crate) position: SinkPosition,
}

impl Stored {
    /// Reads the row. Returns `None` if the tables do not exist yet.
    pub(crate) async fn read(client: &impl GenericClient) -> Result<Option<Self>, Fault> {
        // Avoid `to_regclass`, whose cache may miss a table that another sink has just created.
        let sql = "SELECT FROM pg_tables WHERE tablename = 'sink' AND schemaname = ANY (current_schemas(false))";
        if client.query(sql, &[]).await?.is_empty() {
            return Ok(None);
        }
        let version: i32 = client.query_one("SELECT version FROM sink", &[]).await?.try_get(0)?;
        if version != VERSION {
            return Err(Fault::Mismatch(format!(
                "its tables have schema version {version}, but this release supports version \
                 {VERSION}; upgrade the sink"
            )));
        }
        let sql =
            "SELECT replace(cluster::text, '-', ''), prefix, cursor, history, revision FROM sink";
        let row = client.query_one(sql, &[]).await?;
        Ok(Some(Self {
            cluster: row.try_get::<_, &str>(0)?.parse().unwrap_or_default(),
            prefix: row.try_get::<_, &[u8]>(1)?.into(),
            cursor: row.try_get::<_, &str>(2)?.parse().map_err(Fault::Mismatch)?,
            position: SinkPosition::from_sql(row.try_get(3)?, row.try_get(4)?),
        }))
    }

    /// Fails if the database was created for a different prefix. The rows of two prefixes must never be mixed.
    pub(crate) fn check_prefix(&self, prefix: &Key) -> Result<(), Fault> {
        if self.prefix != *prefix {
            return Err(Fault::Mismatch(format!(
                "it stores the history of the prefix '{}', not of '{prefix}'; check --prefix, or \
                 use another database or schema",
                self.prefix
            )));
        }
        Ok(())
    }
}

/// Creates the tables, unless another sink has just created them.
pub(crate) async fn create(
    client: &mut Client,
    cluster: ClusterId,
    prefix: &Key,
) -> Result<(), Fault> {
    let encoding: String = client.query_one("SHOW server_encoding", &[]).await?.try_get(0)?;
    if encoding != "UTF8" {
        return Err(Fault::Mismatch(format!(
            "its encoding is {encoding}, which cannot represent all text; create the database \
             with ENCODING 'UTF8'"
        )));
    }
    let transaction = client.transaction().await?;
    transaction.execute("SELECT pg_advisory_xact_lock($1)", &[&CREATE_LOCK]).await?;
    if Stored::read(&transaction).await?.is_some() {
        return Ok(());
    }
    transaction.batch_execute(include_str!("schema.sql")).await?;
    // Databases at different sites often have the same name, and each needs a cursor of its own.
    let sql = "INSERT INTO sink VALUES ($1, $2::text::uuid, $3,
        'sink.' || left(regexp_replace(current_database(), '[^a-zA-Z0-9_-]', '_', 'g'), 32)
            || '.' || right(gen_random_uuid()::text, 12),
        0, 0, now())";
    transaction.execute(sql, &[&VERSION, &cluster.to_string(), &prefix.as_bytes()]).await?;
    Ok(transaction.commit().await?)
}

/// Returns the number of gaps that are data losses, excluding those caused by the sink's start or by `--keep`.
pub(crate) async fn count_losses(client: &Client) -> Result<u64, Fault> {
    let sql = "SELECT count(*) FROM gaps WHERE reason IN ('lost', 'new history')";
    Ok(client.query_one(sql, &[]).await?.try_get::<_, i64>(0)?.cast_unsigned())
}

/// Returns whether the database has followed `cluster` in the history of `position`.
pub(crate) async fn has_history(
    client: &Client,
    cluster: ClusterId,
    position: SinkPosition,
) -> Result<bool, Fault> {
    let sql =
        "SELECT cluster = $1::text::uuid FROM changes WHERE history = $2 ORDER BY revision LIMIT 1";
    let row = client.query_opt(sql, &[&cluster.to_string(), &position.to_sql().0]).await?;
    Ok(row.map_or(Ok(false), |row| row.try_get(0))?)
}

/// Returns the tail of the database's history as of `position`.
pub(crate) async fn tail(client: &Client, position: SinkPosition) -> Result<Tail, Fault> {
    // Use a single statement, because another sink can concurrently prune rows and record them as a gap.
    let sql = "SELECT (SELECT coalesce(max(revision), 0) FROM gaps WHERE history = $1), last.*
        FROM sink LEFT JOIN (
            SELECT revision, round(extract(epoch FROM time) * 1000)::bigint FROM changes
            WHERE history = $1 AND revision <= $2 ORDER BY revision DESC LIMIT 1
        ) AS last ON true";
    let (history, revision) = position.to_sql();
    let row = client.query_one(sql, &[&history, &revision]).await?;
    let number = |at: usize| row.try_get(at).map(|it: Option<i64>| it.map(i64::cast_unsigned));
    Ok(Tail {
        whole_after: Revision(number(0)?.unwrap_or_default()),
        last: number(1)?.map(Revision).zip(number(2)?.map(Timestamp)),
        through: position.revision,
    })
}

/// Deletes one batch of the oldest revisions that are older than `keep`. Returns the number of deleted rows.
///
/// The deleted revisions are recorded as a gap. Otherwise a sink that copies from this database would assume that those
/// revisions had no changes. A row with a time in the future is deleted together with the rows that follow it.
pub(crate) async fn prune(client: &mut Client, keep: Duration) -> Result<u64, Fault> {
    let sql = format!(
        "SELECT history, revision FROM (
            SELECT history, revision,
                bool_and(time < now() - make_interval(secs => $1)) OVER (ORDER BY history, revision) AS is_old
            FROM (SELECT history, revision, time FROM changes WHERE time <= now() ORDER BY 1, 2 LIMIT {ROWS_MAX}) AS oldest
        ) AS judged WHERE is_old ORDER BY 1 DESC, 2 DESC LIMIT 1"
    );
    let Some(last) = client.query_opt(&sql, &[&keep.as_secs_f64()]).await? else { return Ok(0) };
    let history: i64 = last.try_get(0)?;
    let revision: i64 = last.try_get(1)?;
    let transaction = client.transaction().await?;
    // Lock the row, so that only one sink prunes at a time.
    transaction.execute("SELECT FROM sink FOR UPDATE", &[]).await?;
    let sql = "DELETE FROM changes WHERE (history, revision) <= ($1, $2)";
    let deleted = transaction.execute(sql, &[&history, &revision]).await?;
    if deleted > 0 {
        let sql = "WITH covered AS (DELETE FROM gaps WHERE (history, revision) <= ($1, $2))
            INSERT INTO gaps VALUES (0, 0, $1, $2, 'keep')";
        transaction.execute(sql, &[&history, &revision]).await?;
    }
    transaction.commit().await?;
    Ok(deleted)
}

/// A transaction that moves the position.
///
/// The statements are planned afresh each time. A cached plan made while the tables were empty would scan them
/// sequentially.
pub(crate) struct Advance<'a> {
    transaction: Transaction<'a>,
    from: SinkPosition,
    to: SinkPosition,
}

impl<'a> Advance<'a> {
    /// Starts the transaction. Fails with [`Fault::Raced`] unless the position is `from`. Any other sink that calls
    /// this function blocks until this transaction has ended.
    pub(crate) async fn begin(
        client: &'a mut Client,
        from: SinkPosition,
        to: SinkPosition,
    ) -> Result<Self, Fault> {
        assert!(from < to, "the position only rises");
        let transaction = client.transaction().await?;
        let sql = "UPDATE sink SET history = $3, revision = $4, updated = now()
            WHERE history = $1 AND revision = $2";
        let (old, new) = (from.to_sql(), to.to_sql());
        match transaction.execute(sql, &[&old.0, &old.1, &new.0, &new.1]).await? {
            0 => Err(Fault::Raced),
            _ => Ok(Self { transaction, from, to }),
        }
    }

    /// Adds rows to `changes`, and applies them to `current`.
    pub(crate) async fn add_changes(&self, rows: Vec<Row<'_>>) -> Result<(), Fault> {
        let sql = format!(
            "INSERT INTO changes SELECT (SELECT cluster FROM sink), (SELECT history FROM sink), revision, ordinal,
                time, author, kind, key, key_text, value, value_text, value_json, headers, device_time
            FROM {UNNEST}"
        );
        self.execute_for(&sql, &rows).await?;
        let mut seen = HashSet::new();
        let last_of_key =
            rows.into_iter().rev().filter(|row| !row.is_event && seen.insert(row.key.as_bytes()));
        let (puts, deletes): (Vec<_>, Vec<_>) = last_of_key.partition(|row| row.item.is_some());
        self.put_current(&puts).await?;
        let sql = format!(
            "DELETE FROM current WHERE key_hash = ANY (ARRAY(SELECT sha256(key) FROM {UNNEST}))"
        );
        self.execute_for(&sql, &deletes).await
    }

    pub(crate) async fn put_current(&self, rows: &[Row<'_>]) -> Result<(), Fault> {
        let sql = format!(
            "INSERT INTO current SELECT sha256(key), revision, time, key, key_text, value, value_text, value_json,
                headers, device_time
            FROM {UNNEST}
            ON CONFLICT (key_hash) DO UPDATE SET revision = excluded.revision, time = excluded.time,
                value = excluded.value, value_text = excluded.value_text, value_json = excluded.value_json,
                headers = excluded.headers, device_time = excluded.device_time"
        );
        self.execute_for(&sql, rows).await
    }

    /// Sets the cluster id that belongs to the new position. The id changes only when the sink adopts another cluster.
    pub(crate) async fn set_cluster(&self, cluster: ClusterId) -> Result<(), Fault> {
        let sql = "UPDATE sink SET cluster = $1::text::uuid";
        self.transaction.execute(sql, &[&cluster.to_string()]).await?;
        Ok(())
    }

    /// Empties the table `current`. Uses `DELETE`, because `TRUNCATE` would block readers.
    pub(crate) async fn clear_current(&self) -> Result<(), Fault> {
        Ok(self.transaction.batch_execute("DELETE FROM current").await?)
    }

    /// Records that `changes` may lack rows between the old and the new position.
    pub(crate) async fn add_gap(&self) -> Result<(), Fault> {
        Gap { after: self.from, last: self.to }.insert(&self.transaction).await
    }

    pub(crate) async fn commit(self) -> Result<(), Fault> {
        Ok(self.transaction.commit().await?)
    }

    async fn execute_for(&self, sql: &str, rows: &[Row<'_>]) -> Result<(), Fault> {
        for part in row::parts(rows) {
            let columns = row::columns(part);
            let parameters: Vec<_> = columns.iter().map(|column| &**column as _).collect();
            self.transaction.execute(sql, &parameters).await?;
        }
        Ok(())
    }
}

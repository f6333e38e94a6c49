//! Makes the keys and leases of one store equal to those of another, for `import --from-etcd` and `export --to-etcd`.
//!
//! A transfer reads and checks the whole source before it changes the target. It then writes the differences, and
//! compares both sides again. It saves nothing and follows nothing, so an interrupted transfer is simply run again.
//!
//! * `plan`: the differences. `spool`: the values that wait to be written.
//! * `side`: the calls to either store. `remote`: a client of etcd.
//! * `leases`: copies leases.

mod spool;
mod plan;
mod remote;
mod side;
mod leases;

use std::time::Duration;

use prost::Message as _;
use quorate_admin::import::{check_accepted, jump_past};
use quorate_admin::{AdminError, Progress};
use quorate_client::router::command::{CommandError, Get, Range};
use quorate_client::router::{Cursors, ReadOptions, Router};
use quorate_client::{Error, Key, Revision};
use quorate_protocol::shard::COMPACTION_KEY;
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use self::leases::{Renewals, Ttls};
use self::plan::{Contents, Plan, Summary, contended_lock, differences};
pub use self::remote::{Certificates, Endpoint, Etcd};
use self::side::Position;
pub use self::side::Side;
use self::spool::Spool;
use crate::convert::lease_number;
use crate::pb::{self, request_op::Request};

/// The size of a transaction that etcd accepts by default. A larger value is sent alone.
const BATCH_OPERATIONS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// The minimum time between the two readings of the source, so that a running client shows even if the copy is quick.
const WATCHED_FOR: Duration = Duration::from_secs(2);

/// The maximum number of refused keys that are listed. The others are only counted.
const NAMED_MAX: usize = 100;

pub struct Transfer<'a> {
    pub source: Side<'a>,
    pub target: Side<'a>,
    /// Keys without this prefix are ignored on both sides.
    pub prefix: Key,
    /// Whether the target may have keys.
    pub overwrites: bool,
    /// Whether keys that the target refuses are left out. Otherwise they stop the transfer.
    pub skips_refused: bool,
    pub progress: &'a dyn Progress,
}

/// The result of a transfer.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The number of keys that the target has now.
    pub keys: usize,
    pub written: usize,
    pub deleted: usize,
    pub refused: usize,
    pub leases: usize,
    pub shortest_ttl_s: Option<u64>,
    /// The number of keys that were changed in the source after `source_revision`, except by the end of a lease.
    pub changed_meanwhile: usize,
    pub source_revision: u64,
    pub target_revision: u64,
}

/// The source at one moment.
struct Snapshot {
    position: Position,
    taken_at: Instant,
    contents: Contents,
    spool: Spool,
    ttls: Ttls,
    refused: Vec<Key>,
}

impl Transfer<'_> {
    #[boxed(?Send)]
    pub async fn run(&self) -> Result<Report, AdminError> {
        let source = self.prepare().await.map_err(|it| it.hint("no key was changed"))?;
        let copying = async {
            // The leases come first, so that no key of an earlier run expires after it was compared.
            let mut renewals = Renewals::start(self.target, &source.ttls, &self.prefix).await?;
            let report = tokio::select! {
                report = self.copy(&source) => report?,
                failed = renewals.keep_alive() => match failed? {},
            };
            renewals.finish().await.map(|()| report)
        };
        let again = format!(
            "the copy in {} is incomplete; run the command again with --overwrite",
            self.target
        );
        copying.await.map_err(|it| it.hint(again))
    }

    /// Reads the source, and checks that the target may be made equal to it.
    async fn prepare(&self) -> Result<Snapshot, AdminError> {
        let Self { source: from, target: to, .. } = self;
        let (target, position) = self.summarize(*to).await?;
        let source = self.snapshot().await?;
        if position.cluster_id == source.position.cluster_id {
            return Err(AdminError::invalid("the URL is the etcd port of this same cluster"));
        }
        if !source.refused.is_empty() && !self.skips_refused {
            return Err(AdminError::refused(format!("{to} refuses {} of the keys", source.refused.len()))
                .hint("raise the limit with `quorate settings set`, or add --skip-refused to copy the other keys"));
        }
        // A waiter remembers its revision. In the target it would find no older key, and take the lock from its holder.
        if let Some(lock) = contended_lock(&source.contents) {
            return Err(AdminError::refused(format!(
                "the lock or election {lock} has waiters, which cannot be moved"
            ))
            .hint("stop all but one of its clients, and wait until their leases have expired"));
        }
        if source.contents.is_empty() && !target.is_empty() {
            return Err(AdminError::refused(format!(
                "{from} has no keys to copy, but {to} has keys"
            ))
            .hint("check the addresses, the prefix and the direction"));
        }
        if !target.is_empty() && !self.overwrites {
            let plan = Plan::new(&source.contents, &target);
            return Err(AdminError::refused(format!("{to} already has {}", counted(target.len(), "key"))).hint(format!(
                "if {to} has only an old copy that no client uses, add --overwrite, which writes {} and deletes {} there",
                counted(plan.writes(), "key"),
                plan.surplus.len()
            )));
        }
        if let Side::Quorate(client, timeout) = *to {
            self.raise_revision(client, source.position.revision, timeout).await?;
        }
        Ok(source)
    }

    async fn snapshot(&self) -> Result<Snapshot, AdminError> {
        let patterns = self.target.patterns().await?;
        let mut contents = Contents::new();
        let mut spool = Spool::new()?;
        let mut refused = Vec::new();
        let mut visit = |found: pb::KeyValue| {
            let mut summary = Summary::of(&found);
            summary.value = spool.append(&found.value)?;
            let key = Key::from(found.key);
            if let Some(patterns) = &patterns
                && let Err(why) = check_accepted(&key, &found.value.into(), patterns)
            {
                if refused.len() < NAMED_MAX {
                    self.progress.message(&format!("{}: {why}", shown(key.as_bytes())));
                }
                refused.push(key);
            } else {
                contents.insert(key, summary);
            }
            Ok(())
        };
        let position = self.source.scan(&self.prefix, self.progress, &mut visit).await?;
        let ttls = leases::read(self.source, contents.iter()).await?;
        contents.retain(|_, it| !it.is_leased() || ttls.contains_key(&it.lease));
        Ok(Snapshot { position, taken_at: Instant::now(), contents, spool, ttls, refused })
    }

    async fn summarize(&self, side: Side<'_>) -> Result<(Contents, Position), AdminError> {
        let mut contents = Contents::new();
        let mut visit = |found: pb::KeyValue| {
            contents.insert(Key::from(&found.key[..]), Summary::of(&found));
            Ok(())
        };
        let position = side.scan(&self.prefix, self.progress, &mut visit).await?;
        Ok((contents, position))
    }

    /// Makes every revision of the source count as compacted, so that a client that resumes a watch reads again.
    async fn raise_revision(
        &self,
        client: &Router,
        old: Revision,
        timeout: Duration,
    ) -> Result<(), AdminError> {
        if client.shard_status(timeout).await?.is_some() {
            return Err(AdminError::refused(
                "this cluster has shards, and an etcd client can use only one of them",
            )
            .hint("import into a cluster without shards"));
        }
        let next =
            Get { at: Some(Revision(old.0 + 1)), ..Get::of(Range::Key(COMPACTION_KEY.into())) };
        match client.get(next, ReadOptions::default().timeout(timeout)).await {
            Err(Error::Failed(CommandError::Compacted { .. })) => return Ok(()),
            Ok(_) | Err(Error::Failed(_)) => {}
            Err(error) => return Err(error.into()),
        }
        if let Some(info) = Cursors::new(client).list(timeout).await?.first() {
            let name = &info.cursor.name;
            return Err(AdminError::refused(format!(
                "the import would discard the history, which the cursor {name} needs"
            ))
            .hint(
                "import into a new cluster, before MQTT devices, sinks or other readers use it",
            ));
        }
        self.progress.message("raising the revision, which discards the history of all keys");
        Ok(jump_past(client, old, timeout, self.progress).await?)
    }

    async fn copy(&self, source: &Snapshot) -> Result<Report, AdminError> {
        let (mut target, _) = self.summarize(self.target).await?;
        let surplus = target.keys().filter(|key| !source.contents.contains_key(*key)).count();
        if leases::revoke_ended((self.target, &target), &source.ttls, &self.prefix).await? {
            (target, _) = self.summarize(self.target).await?;
        }
        let plan = Plan::new(&source.contents, &target);
        let delete = |key: &Key| {
            Ok(Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.as_bytes().to_vec(),
                ..Default::default()
            }))
        };
        let put = |key: &Key| {
            let Summary { lease, value, .. } = source.contents[key];
            let value = source.spool.read(value)?;
            Ok(Request::RequestPut(pb::PutRequest {
                key: key.as_bytes().to_vec(),
                value,
                lease: lease_number(lease),
                ..Default::default()
            }))
        };
        let deleted = [&plan.surplus[..], &plan.misplaced].concat();
        self.change(&deleted, &delete, BATCH_OPERATIONS_MAX, "keys deleted").await?;
        self.change(&plan.unordered, &put, BATCH_OPERATIONS_MAX, "keys written").await?;
        self.change(&plan.ordered, &put, 1, "leased keys written").await?;

        let changed_meanwhile = self.count_changes(source).await?;
        let (result, position) = self.summarize(self.target).await?;
        if let Some(key) = differences(&source.contents, &result).first() {
            let key = shown(key.as_bytes());
            return Err(AdminError::refused(format!(
                "{key} was changed in {} during the copy",
                self.target
            ))
            .hint(
                "unless its lease has expired, a client already writes there; stop that client",
            ));
        }
        Ok(Report {
            keys: result.len(),
            written: plan.writes(),
            deleted: surplus,
            refused: source.refused.len(),
            leases: source.ttls.len(),
            shortest_ttl_s: source.ttls.values().min().map(Duration::as_secs),
            changed_meanwhile,
            source_revision: source.position.revision.0,
            target_revision: position.revision.0,
        })
    }

    /// Runs one operation for each key, in transactions of up to `operations_max`.
    async fn change(
        &self,
        keys: &[&Key],
        operation: &dyn Fn(&Key) -> Result<Request, AdminError>,
        operations_max: usize,
        what: &str,
    ) -> Result<(), AdminError> {
        let mut done = 0;
        while let Some(first) = keys.get(done) {
            let mut batch = Vec::new();
            let mut bytes = 0;
            for key in keys[done..].iter().take(operations_max) {
                let next = pb::RequestOp { request: Some(operation(key)?) };
                bytes += next.encoded_len();
                if bytes > BATCH_BYTES_MAX && !batch.is_empty() {
                    break;
                }
                batch.push(next);
            }
            done += batch.len();
            let stopped =
                |it: AdminError| it.hint(format!("stopped at the key {}", shown(first.as_bytes())));
            self.target.commit(batch).await.map_err(stopped)?;
            self.progress.count(done as u64, keys.len() as u64, what);
        }
        Ok(())
    }

    /// Counts the keys that clients have changed since the snapshot. Leases also end while all clients are stopped.
    async fn count_changes(&self, before: &Snapshot) -> Result<usize, AdminError> {
        sleep_until(before.taken_at + WATCHED_FOR).await;
        let (mut now, _) = self.summarize(self.source).await?;
        now.retain(|key, _| before.refused.binary_search(key).is_err());
        let changed = differences(&before.contents, &now);
        let latest = |key: &Key| now.get(key).unwrap_or_else(|| &before.contents[key]);
        let living =
            leases::read(self.source, changed.iter().map(|key| (*key, latest(key)))).await?;
        let counts = |it: &&Summary| !it.is_leased() || living.contains_key(&it.lease);
        Ok(changed.iter().map(|key| latest(key)).filter(counts).count())
    }
}

/// Returns the beginning of a key, in a form that is safe to print.
fn shown(key: &[u8]) -> String {
    let start = &key[..key.len().min(120)];
    format!("{}{}", start.escape_ascii(), if start.len() < key.len() { "..." } else { "" })
}

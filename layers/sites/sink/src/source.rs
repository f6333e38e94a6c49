//! Reads the cluster: identifies its history, and streams its changes in complete revisions.

use std::time::Duration;

use quorate_client::router::command::{
    CommandError, Get, KeyChange, Operation, Range, Txn, WatchPosition, WatchScope,
};
use quorate_client::router::{Level, ReadOptions, Router, ShardListing, poll};
use quorate_client::{Error, Key, Revision};
use quorate_delivery::is_receipt;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::kv::Watch;
use quorate_transport::dial::stub::within;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::error::{Error as SinkError, Fault};
use crate::position::{SinkPosition, Tail};

/// The timeout of a poll. If the prefix has no changes, the position advances about this often.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest time without a response after which the sink still trusts the cluster's history. After a longer pause,
/// the sink compares histories, because the cluster may have restarted from older disks.
const UNCHECKED_PAUSE_MAX: Duration = Duration::from_millis(100);

/// The maximum number of past revisions that a comparison of histories covers. The limit is needed because the node
/// scans every revision in that range.
const COMPARED_MAX: u64 = 10_000;

/// The approximate size of a change without its value.
const CHANGE_BYTES: usize = 200;

/// The revision of a new, empty store. All changes have higher revisions.
const EMPTY: Revision = Revision(1);

/// The identity and revision range of a cluster at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SourceCluster {
    pub(crate) cluster: ClusterId,
    /// The number of times that the database has adopted a cluster, including any adoption of this cluster.
    pub(crate) adoptions: u64,
    /// The cluster has all changes after this revision.
    pub(crate) oldest: Revision,
    pub(crate) newest: Revision,
}

/// All changes in the range since the previous batch, up to and including the revision `through`.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) changes: Vec<KeyChange>,
    pub(crate) through: Revision,
}

impl Batch {
    /// Returns the approximate size of the changes in the cluster's history.
    pub(crate) fn bytes(&self) -> usize {
        let value_bytes = |change: &KeyChange| change.item.as_ref().map_or(0, |it| it.value.len());
        self.changes.iter().map(|change| CHANGE_BYTES + value_bytes(change)).sum()
    }
}

/// Returns the options for a linearizable read that any node or observer can answer.
pub(crate) fn read_options() -> ReadOptions {
    ReadOptions::default().nearby(true)
}

/// Returns a client for the shard that owns a prefix. A database follows a single order of revisions, so exactly one
/// shard must own the prefix.
pub(crate) async fn owner(cluster: &Router, prefix: &Key) -> Result<Router, Fault> {
    match &ShardListing::all(cluster, Range::prefix(prefix), read_options()).await?[..] {
        [only] => Ok(only.client.clone()),
        _ => Err(Fault::Fatal(SinkError::Config(format!(
            "the keys of --prefix '{prefix}' span several shards, but a sink follows only one; \
             move the prefix to one shard, or run one sink per shard (see `quorate shard list`)"
        )))),
    }
}

/// The revision after which a shard has all changes of a range.
async fn oldest(client: &Router, range: &Range) -> Result<Revision, Error> {
    let mut oldest = EMPTY;
    // Up to two reads are needed. One read finds the revision at which the range moved to this shard, and the other
    // finds the oldest revision in the history.
    for _ in 0..2 {
        let look = |range| Operation::Get(Get { at: Some(oldest), ..Get::of(range) });
        // This branch never runs, but a shard still checks that it owned those keys at that revision.
        let owned = Txn { otherwise: vec![look(range.clone())], ..Txn::default() };
        let first = look(Range::Key(range.first().successor()));
        let txn = Txn::of([Operation::Txn(Box::new(owned)), first]);
        match client.query(txn, read_options()).await {
            Ok(_) => break,
            Err(Error::Failed(CommandError::Compacted { oldest: found })) => oldest = found,
            Err(error) => return Err(error),
        }
    }
    Ok(oldest)
}

pub(crate) async fn newest(client: &Router) -> Result<Revision, Error> {
    Ok(client.query(Txn::default(), read_options()).await?.result.revision)
}

impl SourceCluster {
    pub(crate) async fn read(client: &Router, range: &Range) -> Result<Self, Fault> {
        let cluster = || client.connection().links().cluster();
        newest(client).await?;
        let before = cluster();
        let oldest = oldest(client, range).await?;
        let newest = newest(client).await?;
        match cluster() == before {
            true => Ok(Self { cluster: before, adoptions: 0, oldest, newest }),
            false => Err(Fault::Overtaken),
        }
    }

    /// Returns whether this cluster has replaced `old` in a recovery.
    pub(crate) async fn succeeds(&self, client: &Router, old: ClusterId) -> Result<bool, Fault> {
        let settings = client.calls(Level::Linearizable).settings(within(SETTINGS_TIMEOUT)).await;
        Ok(settings.map_err(Error::from)?.lineage.succeeds(old))
    }

    pub(crate) fn position(&self, revision: Revision) -> SinkPosition {
        SinkPosition { history: self.adoptions, revision }
    }

    /// Returns whether the cluster has all changes after a position.
    pub(crate) fn continues(&self, position: SinkPosition) -> bool {
        match position {
            SinkPosition::START => self.oldest <= EMPTY && self.adoptions == 0,
            _ => self.has_history_of(position) && position.revision >= self.oldest,
        }
    }

    pub(crate) fn has_history_of(&self, position: SinkPosition) -> bool {
        self.position(position.revision) == position
    }

    fn watch(&self, range: &Range, after: Revision) -> Watch {
        Watch {
            range: range.clone(),
            after: WatchPosition { revision: after.max(EMPTY), changes: 0 },
            previous: false,
            eager: true,
            scope: WatchScope::Events,
            tenures_seen: Some(self.oldest),
        }
    }

    /// Returns whether the cluster's changes match `tail`, to the extent that the cluster still has them. The cluster
    /// must have reached `tail.through`.
    pub(crate) async fn agrees(
        &self,
        client: &Router,
        range: &Range,
        tail: Tail,
    ) -> Result<bool, Error> {
        let before_last = tail.last.map_or(0, |(revision, _)| revision.0.saturating_sub(1));
        let from = Revision(before_last.max(tail.through.0.saturating_sub(COMPARED_MAX)));
        let mut watch = self.watch(range, from.max(tail.whole_after).max(self.oldest));
        let mut unseen = tail.last.filter(|(revision, _)| *revision > watch.after.revision);
        while watch.after.revision < tail.through {
            let polled = match poll(client, watch.clone(), POLL_TIMEOUT).await {
                Ok(polled) => polled,
                Err(Error::Compacted { oldest }) if oldest > watch.after.revision => {
                    watch = self.watch(range, oldest);
                    unseen = unseen.filter(|(revision, _)| *revision > oldest);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let stored = polled.changes.iter().filter(|it| !is_receipt(&it.key));
            for change in stored.take_while(|it| it.revision <= tail.through) {
                if Some((change.revision, change.time)) != tail.last {
                    return Ok(false);
                }
                unseen = None;
            }
            watch.after = polled.up_to;
        }
        Ok(unseen.is_none())
    }

    /// Sends the changes after `tail` to `batches`, waiting while the channel is full. Returns `Ok` once the channel is
    /// closed.
    pub(crate) async fn follow(
        &self,
        client: &Router,
        (range, mut tail): (&Range, Tail),
        batches: &mpsc::Sender<Result<Batch, Fault>>,
    ) -> Result<(), Fault> {
        let mut watch = self.watch(range, tail.through);
        // The changes of an incomplete revision. Their size is bounded by the cluster's history, which holds the whole
        // revision.
        let mut pending = Vec::new();
        let mut moved_at = Instant::now();
        loop {
            // While catching up, the sink also needs to be notified of revisions that change nothing in its range.
            watch.eager = tail.through < self.newest;
            let polled = poll(client, watch.clone(), POLL_TIMEOUT).await?;
            watch.after = polled.up_to;
            pending.extend(polled.changes.into_iter().filter(|it| !is_receipt(&it.key)));
            let through = polled.up_to.revision;
            if through <= tail.through {
                continue;
            }
            // A poll continues silently across a restart of the cluster, so compare the histories after a pause.
            if moved_at.elapsed() > UNCHECKED_PAUSE_MAX && !self.agrees(client, range, tail).await?
            {
                return Err(Fault::Overtaken);
            }
            moved_at = Instant::now();
            let whole = pending.partition_point(|change| change.revision <= through);
            let changes: Vec<_> = pending.drain(..whole).collect();
            tail.last = changes.last().map(|it| (it.revision, it.time)).or(tail.last);
            tail.through = through;
            if batches.send(Ok(Batch { changes, through })).await.is_err() {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_continues_only_in_its_own_history() {
        let at = |history, revision| SinkPosition { history, revision: Revision(revision) };
        let source = |oldest| SourceCluster {
            cluster: ClusterId(7),
            adoptions: 2,
            oldest: Revision(oldest),
            newest: Revision(20),
        };
        assert!(source(10).continues(at(2, 10)));
        assert!(!source(10).continues(at(2, 9)));
        assert!(!source(10).continues(at(1, 15)));
        assert!(!source(10).continues(SinkPosition::START));
        assert!(SourceCluster { adoptions: 0, ..source(1) }.continues(SinkPosition::START));
        let adopted = SourceCluster { adoptions: 3, ..source(10) };
        assert!(!adopted.continues(at(2, 15)) && adopted.continues(at(3, 15)));
    }
}

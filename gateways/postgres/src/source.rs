//! Reads the cluster: which history it has, and its changes in whole revisions.

use std::time::Duration;

use quorate_client::command::{
    CommandError, Get, KeyChange, Operation, Range, Txn, WatchPosition, WatchScope,
};
use quorate_client::{Client, Error, Level, QueryResult, ReadOptions, Revision};
use quorate_protocol::ids::{ClusterId, Epoch};
use quorate_protocol::rpc::kv::Watch;
use tokio::sync::mpsc;

use crate::error::Fault;
use crate::position::Position;

/// How long a node may take to answer a poll. Without changes in the prefix, the position moves about this often.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for the status of a process that does not answer.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The revision of a new store. No change has it.
const EMPTY: Revision = Revision(1);

/// What a cluster has at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Source {
    pub(crate) cluster: ClusterId,
    pub(crate) epoch: Epoch,
    pub(crate) history: u64,
    /// It has the changes after this revision.
    pub(crate) oldest: Revision,
    pub(crate) newest: Revision,
}

/// All changes of the range after the batch before, up to and including a revision.
#[derive(Debug)]
pub(crate) struct Batch {
    pub(crate) changes: Vec<KeyChange>,
    pub(crate) through: Revision,
}

/// Linearizable, and answered by any node or observer.
pub(crate) fn read_options() -> ReadOptions {
    ReadOptions::default().level(Level::Nearby)
}

/// The newest revision, and its epoch.
pub(crate) async fn newest(client: &Client) -> Result<(Epoch, Revision), Error> {
    let QueryResult { applied, result, .. } = client.query(Txn::default(), read_options()).await?;
    Ok((applied.epoch, result.revision))
}

impl Source {
    pub(crate) async fn read(client: &Client, range: &Range) -> Result<Self, Fault> {
        // If a new history begins after this read, `oldest` is too low, and the next read says so.
        let first = Get { at: Some(EMPTY), ..Get::of(Range::Key(range.first().successor())) };
        let oldest = match client.query(Txn::of([Operation::Get(first)]), read_options()).await {
            Ok(_) => EMPTY,
            Err(Error::Failed(CommandError::Compacted { oldest })) => oldest,
            Err(error) => return Err(error.into()),
        };
        let (epoch, newest) = newest(client).await?;
        let status = client.status(STATUS_TIMEOUT).await;
        // Another node may still have the data of an older history.
        let nodes = status.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        let mut current = nodes.filter(|node| node.applied.epoch == epoch);
        let Some((cluster, node)) = current.find_map(|node| Some((node.cluster?, node))) else {
            return Err(Fault::ClusterAway(format!("no node reports its status in epoch {epoch}")));
        };
        // `abandon-data` raises the incarnation. `rebuild` keeps it, and skips epochs.
        let history = node.incarnation.0 + epoch.0 / Epoch::SKIPPED_BY_REBUILD;
        Ok(Self { cluster, epoch, history, oldest, newest })
    }

    pub(crate) fn position(&self, revision: Revision) -> Position {
        Position { history: self.history, revision }
    }

    /// Whether it has all changes after a position.
    pub(crate) fn continues(&self, position: Position) -> bool {
        match position {
            Position::START => self.oldest <= EMPTY,
            _ => position.history == self.history && position.revision >= self.oldest,
        }
    }

    /// Sends the changes after a revision, and at last why there are no more. Waits while the channel is full.
    pub(crate) async fn follow(
        &self,
        client: &Client,
        (range, after): (Range, Revision),
        batches: mpsc::Sender<Result<Batch, Fault>>,
    ) {
        let mut through = after;
        let after = WatchPosition { revision: after.max(EMPTY), changes: 0 };
        let mut watch =
            Watch { range, after, previous: false, eager: true, scope: WatchScope::Events };
        // The first part of a revision. It is bounded by the cluster's history, which holds all of it.
        let mut pending = Vec::new();
        loop {
            // While it catches up, the sink wants to hear of revisions without a change in its range too.
            watch.eager = through < self.newest;
            let polled = match client.poll(watch.clone(), POLL_TIMEOUT).await {
                Ok(polled) => polled,
                Err(error) => return drop(batches.send(Err(error.into())).await),
            };
            watch.after = polled.up_to;
            pending.extend(polled.changes);
            if polled.up_to.revision > through {
                through = polled.up_to.revision;
                let whole = pending.partition_point(|change| change.revision <= through);
                let changes = pending.drain(..whole).collect();
                if batches.send(Ok(Batch { changes, through })).await.is_err() {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_continues_only_in_its_own_history() {
        let at = |history, revision| Position { history, revision: Revision(revision) };
        let source = |oldest| Source {
            cluster: ClusterId(7),
            epoch: Epoch(3),
            history: 2,
            oldest: Revision(oldest),
            newest: Revision(20),
        };
        assert!(source(10).continues(at(2, 10)));
        assert!(!source(10).continues(at(2, 9)));
        assert!(!source(10).continues(at(1, 15)));
        assert!(!source(10).continues(Position::START));
        assert!(source(1).continues(Position::START));
    }
}

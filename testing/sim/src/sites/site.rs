//! A site: a sink with the real logic of receipts, and the position of its database.

use quorate_delivery::receipts_for;
use quorate_protocol::command::{KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

use super::cluster::Cluster;

pub(super) struct Site {
    /// The time that one commit takes.
    period: Millis,
    next_at: Moment,
    /// The revision up to which the database has followed the cluster.
    position: Revision,
    dumped: Revision,
    /// The changes that the database is committing, and the revision that they reach.
    committing: Option<(Vec<KeyChange>, Revision)>,
}

impl Site {
    pub(super) fn new(period: Millis) -> Self {
        let start = Revision(1);
        Self { period, next_at: Moment(0), position: start, dumped: start, committing: None }
    }

    pub(super) fn stop(&mut self, cluster: &mut Cluster) {
        self.committing = None;
        self.next_at = cluster.now + Millis(cluster.rng.below(20_000));
    }

    pub(super) fn dump(&mut self) {
        self.dumped = self.position;
    }

    /// The sink then reads old changes again, and writes their receipts again.
    pub(super) fn load_dump(&mut self) {
        self.committing = None;
        self.position = self.dumped;
    }

    /// Follows a cluster that has lost data, from its oldest revision. A commit that is under way still ends.
    pub(super) fn adopt(&mut self, cluster: &Cluster) {
        let oldest = cluster.store.oldest();
        self.position = oldest;
        self.dumped = oldest;
        if let Some((_, through)) = &mut self.committing {
            *through = oldest;
        }
    }

    pub(super) fn step(&mut self, cluster: &mut Cluster) {
        if cluster.now < self.next_at {
            return;
        }
        if let Some((changes, through)) = self.committing.take() {
            let lines = changes.iter().filter(|it| it.is_event).filter_map(|it| it.item.as_ref());
            cluster.stored.extend(lines.map(|item| item.value.clone()));
            self.position = through;
            for receipt in receipts_for(&changes) {
                cluster.request(receipt);
            }
        }
        let from = WatchPosition { revision: self.position, changes: 0 };
        let range = Range::prefix(&"sensors/".into());
        match cluster.store.changes_after(from, (&range, WatchScope::Events), usize::MAX) {
            Ok((changes, up_to)) if changes.is_empty() => self.position = up_to.revision,
            Ok((changes, up_to)) => {
                self.committing = Some((changes, up_to.revision));
                self.next_at = cluster.now + self.period;
            }
            Err(oldest) => {
                cluster.count("gap");
                self.position = oldest;
            }
        }
    }
}

//! Tracks how stale a node's state may be.
//!
//! Each append carries the last committed entry. Once the node has applied that entry, it knows that its state is at
//! least as recent as the arrival of the append. Heartbeats cannot show this, because they also reach a node that lags,
//! is still loading, or no longer receives entries.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::rpc::replica::Append;
use quorate_protocol::time::{Millis, Moment};

/// Tracks when the state was last known to be up to date.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freshness {
    /// `None` until the node has caught up for the first time since it started.
    pub(super) complete_at: Option<Moment>,
    /// An entry that was reported as committed after `complete_at` and is not applied yet, with the time of the report.
    target: Option<(Moment, EntryId)>,
}

impl Freshness {
    /// Records an append from the coordinator that this node follows.
    pub(super) fn heard(&mut self, now: Moment, append: &Append) {
        // Ignore the append until the coordinator's barrier is committed. Before that, the coordinator does not know
        // what earlier coordinators have committed.
        if append.committed.epoch == append.promise.epoch {
            self.target.get_or_insert((now, append.committed));
        }
    }

    /// Whether the state has not been up to date since the start, or has lacked a committed entry for longer than `time`.
    /// The silence of the coordinator does not change this.
    pub(super) fn lags(&self, now: Moment, time: Millis) -> bool {
        self.complete_at.is_none() || self.target.is_some_and(|(at, _)| now.since(at) > time)
    }

    /// Records that the state has applied all entries up to `applied`.
    pub(super) fn applied(&mut self, applied: EntryId) {
        if let Some((at, _)) = self.target.take_if(|(_, committed)| *committed <= applied) {
            self.complete_at = Some(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_lags_while_a_committed_entry_waits_for_long() {
        let entry = EntryId::new(1, 1);
        let mut freshness =
            Freshness { complete_at: Some(Moment(0)), target: Some((Moment(0), entry)) };
        let lags = |it: Freshness, after| it.lags(Moment(0) + Millis(after), Millis(1_000));
        assert!(!lags(freshness, 1_000) && lags(freshness, 1_001));
        freshness.applied(entry);
        assert!(!lags(freshness, 60_000));
    }
}

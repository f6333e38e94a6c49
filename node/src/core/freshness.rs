//! How old a node's state may be.
//!
//! Each append says what is committed. Once the node has applied that, its state was complete when the append came.
//! Heartbeats cannot tell this: they also reach a node that lags, is still loading, or gets no entries any more.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::rpc::replica::Append;
use quorate_protocol::time::Moment;

/// When the state was last known to be complete.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Freshness {
    /// `None` until the node has caught up for the first time since it started.
    pub(super) complete_at: Option<Moment>,
    /// What was committed at a later time, and is not applied yet.
    target: Option<(Moment, EntryId)>,
}

impl Freshness {
    /// An append came from the coordinator that this node follows.
    pub(super) fn heard(&mut self, now: Moment, append: &Append) {
        // Before its barrier is committed, a coordinator does not know what earlier ones have committed.
        if append.committed.epoch == append.promise.epoch {
            self.target.get_or_insert((now, append.committed));
        }
    }

    /// The state has applied everything up to here.
    pub(super) fn applied(&mut self, applied: EntryId) {
        if let Some((at, _)) = self.target.take_if(|(_, committed)| *committed <= applied) {
            self.complete_at = Some(at);
        }
    }
}

//! Reconciles the log and the newest checkpoint at startup.
//!
//! The log stores the promises, and the newest checkpoint provides the initial state. If the log does not continue from
//! the checkpoint, the node fetches a snapshot from another node.

use quorate_protocol::entry_id::EntryId;

use crate::log::epoch_index::EpochIndex;
use crate::log::{LogOp, Meta};

/// Returns the operations that make the log consistent with the newest checkpoint, or `None` if the log lacks the
/// entries that follow the checkpoint. Without a checkpoint, `applied` is zero.
#[must_use]
pub fn reconcile(meta: &Meta, epochs: &EpochIndex, applied: EntryId) -> Option<Vec<LogOp>> {
    if applied.index < epochs.base().index {
        return None;
    }
    if !epochs.holds(applied) {
        // The log does not contain the checkpoint's last entry. Either the log is shorter, or it has an uncommitted
        // entry from a failed coordinator at that index. Replace it with an empty log that starts after the checkpoint.
        return Some(vec![LogOp::Rebase(applied)]);
    }
    // The process may have ended before the log recorded the checkpoint.
    let is_newer = applied > meta.durable_applied;
    Some(is_newer.then_some(LogOp::DurableApplied(applied)).into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a log with the given base, followed by one entry for each of the given epochs.
    fn log(base: EntryId, epochs: &[u64]) -> EpochIndex {
        let mut log = EpochIndex::empty(base);
        for (epoch, index) in epochs.iter().zip(base.index.0 + 1..) {
            log.extend(EntryId::new(*epoch, index));
        }
        log
    }

    #[test]
    fn a_log_is_reconciled_with_its_checkpoint() {
        let v = EntryId::new;
        let known = vec![LogOp::DurableApplied(v(1, 2))];
        let rebase = |to| Some(vec![LogOp::Rebase(to)]);
        let table = [
            (v(1, 0), &[1, 1, 1][..], v(1, 2), Some(known), "the log continues from it"),
            (v(0, 0), &[1, 1], v(0, 0), Some(Vec::new()), "all of it is in the log"),
            (v(1, 5), &[1, 1], v(1, 3), None, "the log begins too late"),
            (v(1, 5), &[1, 1], v(0, 0), None, "there is no checkpoint"),
            (v(1, 0), &[1], v(2, 4), rebase(v(2, 4)), "the log ends before it"),
            (v(1, 0), &[1, 1, 2, 2, 2], v(3, 4), rebase(v(3, 4)), "a dead coordinator's tail"),
        ];
        for (base, epochs, applied, expected, why) in table {
            let found = reconcile(&Meta::default(), &log(base, epochs), applied);
            assert_eq!(found, expected, "{why}");
        }
    }
}

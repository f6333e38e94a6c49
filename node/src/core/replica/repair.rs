//! Registration, lost-data marks and snapshot transfers, which determine where a replica's data comes from.

use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::rpc::replica::{ReplicaResponse, TransferOrder};

use super::Replica;
use crate::core::effect::Effect;
use crate::core::event::CallId;
use crate::log::LogOp;

impl Replica {
    /// Persists the server's response to the registration. Every later reply waits for this write.
    pub(in crate::core) fn registered(
        &mut self,
        newest: Promise,
        lost_data: bool,
        effects: &mut Vec<Effect>,
    ) {
        let mut ops = Vec::new();
        self.ready = true;
        if newest.epoch > self.log.meta.promised.epoch {
            self.raise_promise(newest, &mut ops);
        }
        if lost_data && !self.log.meta.lost_data {
            ops.push(LogOp::Mark(true));
        }
        self.submit(ops, Vec::new(), effects);
    }

    /// Clears the lost-data mark, because the view `active` excludes this node. The node promises that view's epoch at
    /// the same time, because a takeover in an earlier epoch may still count it as a member.
    pub(in crate::core) fn unmark(&mut self, active: Promise, effects: &mut Vec<Effect>) {
        // Keep the mark while this node has promised a newer epoch than the active view's. The takeover for that epoch
        // may count this node towards its quorum, and would then rely on the lost data.
        if self.log.meta.lost_data && self.log.meta.promised.admits(&active) {
            let mut ops = Vec::new();
            self.raise_promise(active, &mut ops);
            ops.push(LogOp::Mark(false));
            self.submit(ops, Vec::new(), effects);
        }
    }

    pub(in crate::core) fn transfer_from(
        &mut self,
        call: CallId,
        order: TransferOrder,
        effects: &mut Vec<Effect>,
    ) {
        let refused = self.refusal(order.promise);
        if refused.is_none() {
            self.abort_superseded_copy(order.promise, effects);
        }
        if refused.is_none() && !self.is_copying() {
            let mut ops = Vec::new();
            self.raise_promise(order.promise, &mut ops);
            self.submit(ops, Vec::new(), effects);
            if order.differs {
                effects.push(Effect::DiscardState);
            }
            self.copying = Some(order.promise);
            effects.push(Effect::Copy(order));
            self.answer_rounds(effects);
        }
        let reply = ReplicaResponse::TransferFrom(refused.map_or(Ok(()), Err));
        effects.push(Effect::Reply(call, reply));
    }

    /// Aborts a snapshot transfer that a previous coordinator ordered, because the transfer's source may have failed
    /// together with that coordinator. The new coordinator's transfer cannot start before this one has ended.
    pub(super) fn abort_superseded_copy(&self, promise: Promise, effects: &mut Vec<Effect>) {
        if self.copying.is_some_and(|under| under.coordinator != promise.coordinator) {
            effects.push(Effect::AbortTransfer);
        }
    }

    /// Discards the local state, which has diverged or is corrupt.
    pub(in crate::core) fn damaged(&mut self, effects: &mut Vec<Effect>) {
        if self.has_state() {
            self.needs_snapshot = true;
            effects.push(Effect::DiscardState);
            self.answer_rounds(effects);
        }
    }

    /// Ends a snapshot transfer. On success, the snapshot is now the local state and its checkpoint is on disk, so the
    /// log's base may move.
    pub(in crate::core) fn copied(&mut self, outcome: Option<EntryId>, effects: &mut Vec<Effect>) {
        self.copying = None;
        self.copy_failed = outcome.is_none();
        // The old state was dropped from memory when the transfer started.
        self.needs_snapshot = true;
        let Some(snapshot) = outcome else { return };
        if snapshot.index < self.log.epochs.base().index {
            // The snapshot is older than the start of the log. Discard the snapshot and keep the log, because other
            // nodes may depend on its entries. The next round then shows the coordinator that this node has no state.
            return effects.push(Effect::DiscardState);
        }
        self.needs_snapshot = false;
        self.has_copied = true;
        let mut ops = Vec::new();
        if !self.log.epochs.holds(snapshot) {
            // Replace the log with an empty log that starts after the snapshot. The writes in flight belong to the old
            // log, so their completion must not advance the durable position.
            self.durable = snapshot;
            self.proven = EntryId::ZERO;
            self.steps.iter_mut().for_each(|(_, last)| *last = snapshot);
            ops.push(LogOp::Rebase(snapshot));
        } else if snapshot > self.log.meta.durable_applied {
            ops.push(LogOp::DurableApplied(snapshot));
        }
        self.applied = snapshot;
        self.durable_applied = snapshot;
        self.committed = self.committed.max(snapshot);
        self.submit(ops, Vec::new(), effects);
        self.apply(effects);
        self.answer_rounds(effects);
    }
}

//! Appends: decides which entries are written, truncated, proven to match the coordinator's, and applied. Each read
//! round waits until the state has applied the round's entry.

use std::collections::VecDeque;

use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Index;
use quorate_protocol::invariant;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::replica::{Append, Appended, ReplicaResponse};

use super::{ROUNDS_WAITING_MAX, Replica};
use crate::core::effect::{Effect, RoundRequest};
use crate::core::event::CallId;
use crate::log::LogOp;

impl Replica {
    pub(in crate::core) fn append(
        &mut self,
        call: CallId,
        append: &Append,
        frames: Vec<Frame>,
        room: bool,
        effects: &mut Vec<Effect>,
    ) {
        let answer = |answer| Effect::Reply(call, ReplicaResponse::Append(answer));
        if let Some(refused) = self.refusal(append.promise) {
            return effects.push(answer(Appended::Refused(refused)));
        }
        let gap = answer(Appended::Gap { hint: self.log.epochs.hint(append.prev) });
        self.abort_superseded_copy(append.promise, effects);
        if !self.holds(append.prev) {
            return effects.push(gap);
        }
        if let Some(why) = self.find_contradiction(&frames) {
            // A snapshot can hold entries that a later epoch has committed. The sender has then been replaced, although
            // this node does not know its successor yet.
            let refusal = answer(Appended::Refused(ReplicaRefused::NotReady));
            return effects.push(if self.has_copied { refusal } else { Effect::Stop(why) });
        }
        let mut last = frames.last().map_or(append.prev, |frame| frame.entry.id);
        let Some((prev, mut fresh)) = self.missing_entries(frames) else {
            return effects.push(gap);
        };
        let room = room || self.has_older_tail(append);
        if !room && !fresh.is_empty() {
            // Still acknowledge the entries that the log holds.
            last = prev;
            fresh.clear();
        }
        self.write_fresh(append, prev, fresh, effects);
        invariant!(
            self.promised() == append.promise,
            "INV-3: an append is accepted under its promise"
        );
        invariant!(!self.lost_data(), "INV-4: a marked node acknowledges nothing");
        invariant!(self.holds(last), "INV-2: {last} is acknowledged, but is not in the log");
        self.proven = self.proven.max(last);
        self.commit(append.committed, effects);
        match append.round {
            Some(number) => {
                let promise = append.promise;
                let at = append.committed;
                self.queue_round(RoundRequest { call, promise, number, at, last, room }, effects);
            }
            None => {
                let held = Appended::Held { last, round: None, room };
                self.reply_durably(call, ReplicaResponse::Append(held), effects);
            }
        }
    }

    /// Handles an entry that a coordinator has reported to a client as committed. If the entry is from the coordinator
    /// that this replica follows, advances the commit position without waiting for the next append.
    pub(in crate::core) fn learn_committed(
        &mut self,
        entry_id: EntryId,
        effects: &mut Vec<Effect>,
    ) {
        if self.follows().is_some_and(|promised| promised.epoch == entry_id.epoch) {
            self.commit(entry_id, effects);
        }
    }

    fn commit(&mut self, committed: EntryId, effects: &mut Vec<Effect>) {
        if self.log.epochs.holds(committed) {
            // The log contains the committed entry itself. So all entries up to it match the coordinator's log, even if
            // this coordinator did not send them.
            self.proven = self.proven.max(committed);
        }
        self.committed = self.committed.max(committed);
        self.apply(effects);
    }

    /// Returns whether the log ends with entries of an earlier coordinator that are in doubt. Those entries may be the
    /// reason why the log is full. They are neither applied nor truncated until the log accepts an entry of the current
    /// coordinator.
    fn has_older_tail(&self, append: &Append) -> bool {
        let last = self.log.epochs.last();
        let is_in_doubt = last.index > append.prev.index || last > append.committed;
        is_in_doubt && last.epoch < append.promise.epoch
    }

    /// Queues a read round if the log holds the round's entry. Otherwise responds with a gap, which confirms nothing.
    fn queue_round(&mut self, round: RoundRequest, effects: &mut Vec<Effect>) {
        if !self.holds(round.at) || self.rounds.len() >= ROUNDS_WAITING_MAX {
            let gap = Appended::Gap { hint: self.log.epochs.hint(round.at) };
            let reply = ReplicaResponse::Append(gap);
            return effects.push(Effect::Reply(round.call, reply));
        }
        self.rounds.push_back(round);
        self.answer_rounds(effects);
    }

    /// Answers each read round once its entry is applied and the current promise is durable. Refuses the rounds of a
    /// superseded coordinator. A replica without a state answers without waiting for the entry.
    pub(super) fn answer_rounds(&mut self, effects: &mut Vec<Effect>) {
        let applied = self.applied;
        let durable = self.durable;
        let promised = self.log.meta.promised;
        let promise_is_durable = self.promised_at <= self.done;
        let has_state = self.has_state();
        let mut waiting = VecDeque::new();
        for round in self.rounds.drain(..) {
            let waits_for_apply = has_state && round.at.index > applied.index;
            if round.promise != promised {
                let refused = ReplicaRefused::Fenced { promised };
                let reply = ReplicaResponse::Append(Appended::Refused(refused));
                effects.push(Effect::Reply(round.call, reply));
            } else if promise_is_durable && !waits_for_apply && round.last.index <= durable.index {
                effects.push(Effect::AnswerRound(round));
            } else {
                waiting.push_back(round);
            }
        }
        self.rounds = waiting;
    }

    /// Whether the log holds this entry, or has dropped it. For a dropped entry, comparing the index is enough, because
    /// applied entries are committed and identical on all nodes.
    fn holds(&self, entry_id: EntryId) -> bool {
        match self.log.epochs.id_at(entry_id.index) {
            Some(ours) => ours == entry_id,
            None => entry_id.index <= self.applied.index,
        }
    }

    /// Checks whether a received entry conflicts with an entry that this node has applied. If so, returns the reason
    /// why the node must stop. Unless the node has copied its state, this happens only if the disks of a majority
    /// were rolled back.
    fn find_contradiction(&self, frames: &[Frame]) -> Option<String> {
        let theirs = frames.iter().map(|frame| frame.entry.id);
        let (ours, theirs) = theirs
            .take_while(|entry_id| entry_id.index <= self.applied.index)
            .filter_map(|theirs| Some((self.log.epochs.id_at(theirs.index)?, theirs)))
            .find(|(ours, theirs)| ours != theirs)?;
        Some(format!(
            "the coordinator sent entry {theirs}, but this node has applied {ours}, so the disks of \
             other machines were probably rolled back; keep this node's data, and see docs/runbooks/recover.md"
        ))
    }

    /// Returns the entries that the log lacks, and the entry that precedes them. Returns `None` if they do not continue
    /// the log, which happens only with a faulty coordinator.
    fn missing_entries(&self, mut frames: Vec<Frame>) -> Option<(EntryId, Vec<Frame>)> {
        let held = frames
            .iter()
            .take_while(|frame| {
                let entry_id = frame.entry.id;
                entry_id.index <= self.applied.index || self.log.epochs.holds(entry_id)
            })
            .count();
        let fresh = frames.split_off(held);
        let Some(first) = fresh.first().map(|frame| frame.entry.id) else {
            return Some((self.log.epochs.last(), fresh));
        };
        let prev = self.log.epochs.id_at(Index(first.index.0.checked_sub(1)?))?;
        (prev.epoch <= first.epoch).then_some((prev, fresh))
    }

    /// Writes the entries that the log lacks and the raised promise in one durable step.
    fn write_fresh(
        &mut self,
        append: &Append,
        prev: EntryId,
        fresh: Vec<Frame>,
        effects: &mut Vec<Effect>,
    ) {
        let mut ops = Vec::new();
        self.raise_promise(append.promise, &mut ops);
        if let (Some(first), Some(last)) = (fresh.first(), fresh.last()) {
            let start = first.start;
            let last = last.entry.id;
            self.forget_after(prev);
            ops.push(LogOp::Append { prev, batch: append.batch.slice(start..), last });
        }
        self.submit(ops, fresh, effects);
    }

    /// Prepares for truncating the log after `prev`, so that steps in flight no longer count the truncated entries as
    /// durable.
    fn forget_after(&mut self, prev: EntryId) {
        if prev == self.log.epochs.last() {
            return;
        }
        assert!(prev.index >= self.applied.index, "what is applied is never cut (INV-6)");
        let steps = self.steps.iter_mut().map(|(_, last)| last);
        for last in steps.chain([&mut self.durable]).filter(|last| last.index > prev.index) {
            *last = prev;
        }
    }

    /// Applies the entries that are committed and proven to match, even before they are on the local disk. A majority
    /// has them, so this node receives them again after a crash.
    pub(super) fn apply(&mut self, effects: &mut Vec<Effect>) {
        let last = self.log.epochs.last().index;
        let index = self.committed.index.min(self.proven.index).min(last);
        if !self.has_state() || index <= self.applied.index {
            return;
        }
        if let Some(through) = self.log.epochs.id_at(index) {
            invariant!(through <= self.committed, "INV-6: {through} is not committed");
            effects.push(Effect::Apply(through));
        }
    }

    pub(in crate::core) fn applied_through(&mut self, through: EntryId, effects: &mut Vec<Effect>) {
        self.applied = self.applied.max(through);
        self.answer_rounds(effects);
    }

    /// Records in the log's metadata that a checkpoint is on disk.
    pub(in crate::core) fn checkpointed(&mut self, entry_id: EntryId, effects: &mut Vec<Effect>) {
        if entry_id <= self.durable_applied || entry_id > self.applied || !self.has_state() {
            return;
        }
        self.durable_applied = entry_id;
        // The checkpoint from a snapshot transfer may be older than the previous checkpoint.
        if entry_id > self.log.meta.durable_applied {
            self.submit(vec![LogOp::DurableApplied(entry_id)], Vec::new(), effects);
        }
    }

    pub(in crate::core) fn log_dropped(&mut self, base: EntryId) {
        // Ignore a drop that happened before a snapshot transfer replaced the log.
        if self.log.epochs.holds(base) {
            assert!(base <= self.durable_applied, "the log keeps what the state may lose (INV-7)");
            self.log.epochs.drop_through(base.index);
        }
    }
}

//! Tells slow progress from none. A coordinator resigns only if another one could do better.

use quorate_protocol::events::TakeoverReason;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{RegistryRequest, Resignation};
use quorate_protocol::time::Moment;

use super::effect::Effect;
use super::{Core, StepContext};

/// The local log counts as stalled only if it takes this many times as long as the other members, and `suspect_after`.
const STALLED_LOG_FACTOR: u64 = 4;

impl Core {
    /// Handles the progress of a long transfer to or from `node`.
    pub(super) fn transferring(&mut self, step: &mut StepContext<'_>, node: NodeId) {
        if let Some(stream) = self.streams.peers.get_mut(&node) {
            stream.progressed(step.now);
        }
        self.pull_progresses(step, node);
        self.catches_up(step, node);
    }

    /// Records that a lagging node is catching up. If the node is a member, this counts as progress, because commits
    /// may be waiting for the node. Resigning would not help, since any other coordinator would have to wait too.
    pub(super) fn catches_up(&mut self, step: &mut StepContext<'_>, node: NodeId) {
        if !self.view.members.contains(node) {
            return;
        }
        if self.is_activated() {
            self.progress_at = step.now;
        } else {
            self.barrier_progresses(step);
        }
    }

    /// Restarts the timeout of read rounds if `node` is a member that has just acknowledged an append but has not
    /// answered a round. Such a member is alive and is applying a slow entry. The round does not count as stuck,
    /// because any other coordinator would have to wait too.
    pub(super) fn note_if_applying(&mut self, now: Moment, node: NodeId) {
        let stream = self.streams.peers.get(&node).filter(|_| self.view.members.contains(node));
        if stream.is_some_and(|it| it.delays_round(now, self.settings.suspect_after_ms))
            && let Some(since) = &mut self.rounds.unfinished_since
        {
            *since = now;
        }
    }

    /// Whether so many members have a full log that no write quorum is left. Writes then wait, because no other
    /// coordinator could commit them either.
    pub(super) fn waits_for_room(&self, now: Moment) -> bool {
        let fresh = self.settings.suspect_after_ms;
        let has_room = |node: &NodeId| {
            let full_at = self.streams.peers.get(node).and_then(|stream| stream.full_at);
            full_at.is_none_or(|at| now > at + fresh)
        };
        self.view.members.iter().filter(has_room).count() < self.view.members.write_quorum()
    }

    /// Resigns if no entry was committed or no read round finished for `resign_after`, or if the local log does not
    /// respond. Resigning is useful even if no member responds, because the election also involves non-members, and may
    /// find a majority.
    pub(super) fn resign_if_stuck(&mut self, step: &mut StepContext<'_>) {
        let own_log = self.streams.peers.get(&self.me).and_then(|stream| stream.waiting_since);
        // A coordinator that does not accept requests yet never counts as idle. At the least, it is waiting for the
        // local state to apply entries.
        let all_committed = self.is_serving() && self.orderer.is_all_committed(self.committed);
        if all_committed {
            self.progress_at =
                self.progress_at.max(self.rounds.unfinished_since.unwrap_or(step.now));
        }
        if self.waits_for_room(step.now) {
            self.progress_at = step.now;
        }
        let is_long_ago = |at: Moment| step.now >= at + self.settings.resign_after_ms;
        let is_log_stuck = |since| is_long_ago(since) || self.is_own_log_outrun(step.now, since);
        if is_long_ago(self.progress_at) || own_log.is_some_and(is_log_stuck) {
            let is_slow = |since| step.now >= since + self.settings.suspect_after_ms;
            let has_slow_log = own_log.is_some_and(is_slow);
            let reason =
                if has_slow_log { TakeoverReason::DiskStalled } else { TakeoverReason::Stuck };
            self.resign_once(step, reason);
        }
    }

    /// Returns whether the local log, which has not responded `since`, is far slower than the logs of the other members.
    /// If all disks are slow, another coordinator would be no faster.
    fn is_own_log_outrun(&self, now: Moment, since: Moment) -> bool {
        self.outrun_at.is_some_and(|outrun_at| {
            let slow = outrun_at.since(since).times(STALLED_LOG_FACTOR);
            now >= since + slow.max(self.settings.suspect_after_ms)
        })
    }

    /// Resigns, unless this coordinator has resigned recently.
    pub(super) fn resign_once(&mut self, step: &mut StepContext<'_>, reason: TakeoverReason) {
        if self.resigned_at.is_none_or(|at| step.now >= at + self.settings.resign_after_ms) {
            self.resign(step, reason);
        }
    }

    pub(super) fn resign(&mut self, step: &mut StepContext<'_>, reason: TakeoverReason) {
        self.resigned_at = Some(step.now);
        let resignation = Resignation { epoch: self.view.epoch, node: self.me, reason };
        step.effects.push(Effect::AskServer(RegistryRequest::Resign { resignation }));
    }
}

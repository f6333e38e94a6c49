//! The replica: makes promises, accepts appends and applies entries.
//!
//! A reply is sent only once everything that it depends on is durable (INV-2). Replies wait in one queue, each for its
//! own durable step (an atomic log write) and all earlier steps.
//!
//! * `append`: moves entries from a coordinator into the log and from the log into the state, and answers read rounds.
//! * `repair`: registration, lost-data marks and snapshot transfers.
//!
//! This file contains the parts that both modules share: durable steps, promises, and refusals.

mod append;
mod repair;

use std::collections::VecDeque;

use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::Epoch;
use quorate_protocol::invariant;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::replica::{Prepare, Prepared, Pull, Pulled, ReplicaResponse};

use super::effect::{Effect, RoundRequest};
use super::event::{CallId, Ticket};
use crate::log::epoch_index::EpochIndex;
use crate::log::{LogOp, LogState};

/// The maximum number of read rounds that can wait for the state. Further rounds are answered with a gap, and the
/// coordinator retries them.
pub const ROUNDS_WAITING_MAX: usize = 1_024;

/// The data that a node recovers from its data directory.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The log's entry ids and metadata.
    pub log: LogState,
    /// The last entry in the newest checkpoint, from which the state starts.
    pub applied: EntryId,
    /// The log does not continue from the checkpoint, so the node needs a snapshot transfer.
    pub needs_snapshot: bool,
}

/// The protocol's view of one node's log and state.
#[derive(Clone, Debug, Default)]
pub struct Replica {
    /// The newest state machine version that this node supports. Each promise reports it.
    pub(super) supported_version: u32,
    /// The log as it will be once every submitted step is durable. The promise in it never decreases, and is written
    /// before any reply that depends on it (INV-3).
    log: LogState,
    /// The last entry that is known to be durable.
    durable: EntryId,
    /// The promised epoch at startup. An earlier process may have coordinated that epoch.
    epoch_at_start: Epoch,
    /// The last applied entry. If the node starts without a state, this is initially the log's base, which is known to
    /// be committed.
    applied: EntryId,
    /// The last entry of the newest checkpoint. After a snapshot transfer, this may be older than the entry that the
    /// log recorded.
    durable_applied: EntryId,
    /// The last committed entry, according to the coordinator that we promised to follow.
    committed: EntryId,
    /// The last entry up to which the local log is known to match the current coordinator's log.
    proven: EntryId,
    /// Set once the node has registered. Replies still wait until the server's response is durable.
    ready: bool,
    /// The promise under which the running snapshot transfer was ordered, or `None` if no transfer is running.
    copying: Option<Promise>,
    /// A snapshot transfer has succeeded since this process started.
    has_copied: bool,
    /// The last snapshot transfer that ended has failed.
    copy_failed: bool,
    /// The state is missing or corrupt, and no snapshot transfer is running.
    needs_snapshot: bool,
    /// Steps in flight, each with the last entry that it makes durable.
    steps: VecDeque<(Ticket, EntryId)>,
    last_ticket: Ticket,
    /// The last step that is known to be complete.
    done: Ticket,
    /// The step that makes the newest promise durable.
    promised_at: Ticket,
    /// Replies that wait for a step, in order.
    replies: VecDeque<(Ticket, CallId, ReplicaResponse)>,
    /// Read rounds that wait until the state has applied far enough.
    rounds: VecDeque<RoundRequest>,
}

impl Replica {
    /// Creates a replica from the data recovered from disk.
    #[must_use]
    pub fn new(found: Recovered) -> Self {
        let Recovered { log, applied: durable_applied, needs_snapshot } = found;
        let applied = if needs_snapshot { log.epochs.base() } else { durable_applied };
        Self {
            durable: log.epochs.last(),
            epoch_at_start: log.meta.promised.epoch,
            log,
            applied,
            durable_applied,
            committed: applied,
            needs_snapshot,
            ..Self::default()
        }
    }

    /// Returns the log's entry ids, including those of steps that are not durable yet.
    #[must_use]
    pub fn epochs(&self) -> &EpochIndex {
        &self.log.epochs
    }

    /// Returns the last entry that is known to be durable.
    #[must_use]
    pub fn position(&self) -> EntryId {
        self.durable
    }

    #[must_use]
    pub fn promised(&self) -> Promise {
        self.log.meta.promised
    }

    /// Returns whether this node may have coordinated `epoch` before it restarted. If so, entries of that epoch may
    /// exist in some logs, and the node must not coordinate the epoch again (INV-1).
    pub(super) fn may_have_coordinated(&self, epoch: Epoch) -> bool {
        epoch <= self.epoch_at_start
    }

    /// Whether this replica has lost data that it had acknowledged.
    #[must_use]
    pub fn lost_data(&self) -> bool {
        self.log.meta.lost_data
    }

    #[must_use]
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// The last entry of the newest checkpoint.
    #[must_use]
    pub fn durable_applied(&self) -> EntryId {
        self.durable_applied
    }

    /// Whether the replica has a state. If not, a snapshot transfer is running or must be ordered.
    #[must_use]
    pub fn has_state(&self) -> bool {
        !self.needs_snapshot && !self.is_copying()
    }

    #[must_use]
    pub fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// Whether the state is missing because a snapshot transfer has failed, and no other one is running.
    pub(super) fn has_copy_failed(&self) -> bool {
        self.copy_failed && !self.is_copying()
    }

    /// Requests a durable step, unless `ops` is empty. If the operations raise the promise, the previous coordinator's
    /// read rounds are refused.
    fn submit(&mut self, ops: Vec<LogOp>, frames: Vec<Frame>, effects: &mut Vec<Effect>) {
        if ops.is_empty() {
            return;
        }
        for op in &ops {
            if let Err(rule) = self.log.apply(op) {
                panic!("{rule}");
            }
        }
        let ticket = Ticket(self.last_ticket.0 + 1);
        self.last_ticket = ticket;
        self.steps.push_back((ticket, self.log.epochs.last()));
        effects.push(Effect::Persist { ticket, ops, frames });
        self.answer_rounds(effects);
    }

    /// Sends the reply once everything submitted so far is durable.
    fn reply_durably(&mut self, call: CallId, reply: ReplicaResponse, effects: &mut Vec<Effect>) {
        match self.steps.back() {
            Some((ticket, _)) => self.replies.push_back((*ticket, call, reply)),
            None => effects.push(Effect::Reply(call, reply)),
        }
    }

    /// Handles the completion of a durable step and all earlier ones.
    pub(super) fn persisted(&mut self, done: Ticket, effects: &mut Vec<Effect>) {
        invariant!(done <= self.last_ticket, "INV-2: only a submitted write becomes durable");
        self.done = self.done.max(done);
        while let Some((_, last)) = self.steps.pop_front_if(|(ticket, _)| *ticket <= done) {
            self.durable = last;
        }
        while let Some((_, call, reply)) = self.replies.pop_front_if(|(at, _, _)| *at <= done) {
            effects.push(Effect::Reply(call, reply));
        }
        self.apply(effects);
        self.answer_rounds(effects);
    }

    /// Adds the operation that raises the promise to `ops`, if the promise is new. Also resets `proven`, because
    /// matching the previous coordinator's log says nothing about the new coordinator's log. The caller must
    /// [`submit`](Self::submit) the operations.
    fn raise_promise(&mut self, promise: Promise, ops: &mut Vec<LogOp>) {
        if promise != self.log.meta.promised {
            assert!(self.log.meta.promised.admits(&promise), "promises rise only (INV-3)");
            self.promised_at = Ticket(self.last_ticket.0 + 1);
            self.proven = EntryId::ZERO;
            self.committed = self.applied;
            ops.push(LogOp::Promise(promise));
        }
    }

    /// Returns the replica's promise, or `None` if the replica would refuse that coordinator's appends.
    pub(crate) fn follows(&self) -> Option<Promise> {
        let promised = self.log.meta.promised;
        self.refusal(promised).is_none().then_some(promised)
    }

    /// Returns the reason for refusing a coordinator's call under `promise`, if there is one.
    fn refusal(&self, promise: Promise) -> Option<ReplicaRefused> {
        if !self.ready {
            Some(ReplicaRefused::NotReady)
        } else if !self.log.meta.promised.admits(&promise) {
            Some(ReplicaRefused::Fenced { promised: self.log.meta.promised })
        } else if self.log.meta.lost_data {
            Some(ReplicaRefused::LostData)
        } else {
            None
        }
    }

    pub(super) fn prepare(&mut self, call: CallId, prepare: Prepare, effects: &mut Vec<Effect>) {
        if let Some(refused) = self.refusal(prepare.promise) {
            let reply = ReplicaResponse::Prepare(Err(refused));
            return effects.push(Effect::Reply(call, reply));
        }
        self.abort_superseded_copy(prepare.promise, effects);
        let mut ops = Vec::new();
        self.raise_promise(prepare.promise, &mut ops);
        self.submit(ops, Vec::new(), effects);
        invariant!(
            self.promised() == prepare.promise,
            "INV-3: a prepare is answered under its promise"
        );
        let prepared = Prepared {
            position: self.log.epochs.last(),
            log_base: self.log.epochs.base(),
            applied: self.applied,
            supported_version: self.supported_version,
        };
        self.reply_durably(call, ReplicaResponse::Prepare(Ok(prepared)), effects);
    }

    pub(super) fn pull(&mut self, call: CallId, pull: Pull, effects: &mut Vec<Effect>) {
        let answer = |answer| Effect::Reply(call, ReplicaResponse::Pull(answer));
        effects.push(if let Some(refused) = self.refusal(pull.promise) {
            answer(Pulled::Refused(refused))
        } else if pull.promise != self.log.meta.promised {
            // Only the coordinator that we promised to follow may read uncommitted entries.
            answer(Pulled::Refused(ReplicaRefused::NotReady))
        } else if pull.after.index < self.log.epochs.base().index {
            answer(Pulled::TooOld { base: self.log.epochs.base() })
        } else if !self.log.epochs.holds(pull.after) {
            let hint = self.log.epochs.hint(pull.after);
            // If our base is from a later epoch than the caller's last entry, the two logs no longer have an entry in
            // common.
            answer(if hint.epoch > pull.after.epoch {
                Pulled::TooOld { base: self.log.epochs.base() }
            } else {
                Pulled::Gap { hint }
            })
        } else {
            Effect::ReadLog(call, pull)
        });
    }
}

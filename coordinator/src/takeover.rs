//! The takeover: the steps from an appointment to the barrier that opens the epoch.
//!
//! ```text
//! appointed -> Preparing -> Pulling -> Opening -> Activating -> Finishing -> serving
//!              r(|a|) of a   own log =  w(|e|) of  the server    own state has
//!              promised      the best   e hold it  accepts       the barrier
//! ```
//!
//! Here `e` is the proposed view, and `a` is the view that was active when `e` was proposed. `r(n)` is the takeover
//! quorum of `n` members, and `w(n)` is the write quorum.
//!
//! A membership change follows the same steps under a new epoch. The incumbent finds that its own log is the most up to
//! date, and pulls nothing. Requests that arrive in the meantime wait.

use quorate_protocol::command::Command;
use quorate_protocol::entry::decode_batch;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::NodeId;
use quorate_protocol::invariant;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::appoint::Appointment;
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest};
use quorate_protocol::rpc::replica::{Append, Prepare, Prepared, Pull, Pulled, TransferOrder};
use quorate_protocol::time::Millis;
use quorate_protocol::view::{Members, View};

use super::effect::Effect;
use super::leases::Leases;
use super::opening::AfterBarrier;
use super::recent::Batch;
use super::streams::transfer_order;
use super::{Core, StepContext};

/// The approximate number of bytes that one pull requests.
pub const PULL_BYTES_MAX: u32 = 4 << 20;
/// The delay before an unanswered step is retried.
pub const RETRY_INTERVAL: Millis = Millis(100);
/// The delay before a pull that makes no progress is retried.
pub const PULL_RETRY_INTERVAL: Millis = Millis(2_000);

/// The phase of a coordinator.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Phase {
    /// The coordinator was never appointed, or has stepped down.
    #[default]
    Idle,
    /// The coordinator is collecting promises.
    Preparing,
    /// The coordinator is pulling the entries that it lacks from the most up-to-date log.
    Pulling {
        /// The node with the most up-to-date log.
        source: NodeId,
        /// The last entry of the source's log.
        target: EntryId,
        /// The entry after which the pull starts. It is the last entry that the local log and the source's log may have
        /// in common.
        after: EntryId,
        /// The last of the pulled entries that the local log is currently writing, if any.
        saving: Option<EntryId>,
        /// A snapshot transfer is running.
        copying: bool,
        /// The last snapshot transfer failed, and nothing has arrived since. No progress is reported while this is set.
        stuck: bool,
    },
    /// The coordinator is replicating the barrier.
    Opening,
    /// The coordinator is asking the server to activate the view.
    Activating,
    /// The view is active, but the local state has not applied the barrier yet.
    Finishing,
    /// The coordinator accepts requests.
    Serving,
}

impl Core {
    /// Handles an appointment from the server: takes over, or restores the old members after a failed membership
    /// change.
    pub(super) fn appointed(&mut self, step: &mut StepContext<'_>, appointment: Appointment) {
        let Appointment { view, active, nodes, settings, .. } = appointment;
        self.learn_settings(settings);
        self.learn_nodes(nodes);
        self.begin_takeover(step, view, active);
    }

    /// Starts a takeover under a new epoch.
    pub(super) fn begin_takeover(
        &mut self,
        step: &mut StepContext<'_>,
        view: View,
        active: Members,
    ) {
        let ours = view.coordinator == self.me && view.members.contains(self.me);
        if !ours || view.epoch <= self.view.epoch {
            return;
        }
        self.rounds.requeue();
        self.view = view;
        self.opening.is_founder |= active.is_empty();
        self.active = active;
        self.server_failures = 0;
        self.phase = Phase::Preparing;
        self.progress_at = step.now;
        self.prepared.clear();
        self.opening.supported_version.clear();
        self.prepare_all(step);
    }

    pub(super) fn claim(&self) -> Promise {
        Promise { epoch: self.view.epoch, coordinator: self.me }
    }

    /// Sends `prepare` to every member of the active and the proposed view that has not promised yet.
    fn prepare_all(&mut self, step: &mut StepContext<'_>) {
        self.retry_at = Some(step.now + RETRY_INTERVAL);
        let prepare = Prepare { promise: self.view.promise() };
        for to in self.active.union(&self.view.members).iter() {
            if !self.prepared.contains_key(&to) {
                step.effects.push(Effect::Prepare { to, prepare });
            }
        }
    }

    /// Handles a node's response to `prepare`. The most up-to-date log is known once the local replica and `r(|a|)`
    /// members of the active view have promised.
    pub(super) fn prepared(
        &mut self,
        step: &mut StepContext<'_>,
        from: NodeId,
        answer: Result<Prepared, ReplicaRefused>,
    ) {
        let answer = match answer {
            Ok(answer) => answer,
            Err(refused) => return self.refused(step, refused),
        };
        self.opening.supported_version.insert(from, answer.supported_version);
        if !matches!(self.phase, Phase::Preparing) {
            return self.try_serve(step);
        }
        self.prepared.insert(from, answer);
        // Learners promise too, but only members of the active view count.
        let counted: Vec<_> = self
            .prepared
            .iter()
            .filter(|(node, _)| self.active.contains(**node))
            .map(|(node, answer)| (answer.position, *node))
            .collect();
        let Some(own) = self.prepared.get(&self.me).map(|own| own.position) else { return };
        if counted.len() < self.active.takeover_quorum() {
            return;
        }
        let best = counted.into_iter().max().filter(|(position, _)| *position > own);
        if let Some((target, source)) = best {
            // Entries that we ordered in an earlier epoch may be truncated, because the source's log takes precedence.
            self.orderer.abandon_ordered(step.effects);
            self.streams.reset();
            let saving = None;
            let copying = false;
            let stuck = false;
            self.phase = Phase::Pulling { source, target, after: own, saving, copying, stuck };
            self.pull(step, own);
        } else {
            self.append_barrier(step);
        }
    }

    fn pull(&mut self, step: &mut StepContext<'_>, from: EntryId) {
        let Phase::Pulling { source, after, .. } = &mut self.phase else { return };
        self.retry_at = Some(step.now + PULL_RETRY_INTERVAL);
        *after = from;
        let pull = Pull { promise: self.view.promise(), after: from, bytes_max: PULL_BYTES_MAX };
        step.effects.push(Effect::Pull { from: *source, pull });
    }

    pub(super) fn pulled(
        &mut self,
        step: &mut StepContext<'_>,
        from: NodeId,
        answer: Option<Pulled>,
    ) {
        let Phase::Pulling { source, after, saving, copying, .. } = &mut self.phase else { return };
        if from != *source || self.retry_at.is_none() || *copying {
            return;
        }
        match answer {
            // Retry on a later tick. If the source is gone, the server replaces this coordinator.
            None => self.retry_at = Some(step.now + RETRY_INTERVAL),
            Some(Pulled::Refused(refused)) => self.refused(step, refused),
            Some(Pulled::Gap { hint }) => self.pull(step, step.replica.log.hint(hint)),
            Some(Pulled::TooOld { .. }) => {
                *copying = true;
                self.retry_at = Some(step.now + RETRY_INTERVAL);
                let source = *source;
                let order = TransferOrder { source, ..transfer_order(&self.header()) };
                step.effects.push(Effect::TransferFrom { to: self.me, order });
            }
            Some(Pulled::Entries { batch: bytes }) => {
                let prev = *after;
                // Ignore a corrupt batch, or a late response to an earlier pull. The entries are pulled again.
                let Ok(frames) = decode_batch(prev, &bytes) else { return };
                let Some(last) = frames.last().map(|frame| frame.entry.id) else { return };
                *saving = Some(last);
                self.retry_at = None;
                // Until activation `committed` stays at what this node itself had applied.
                let header = Append { committed: step.replica.applied, ..self.header() };
                self.streams.send(step, self.me, &header, prev, Some(Batch { bytes, last }));
                self.report_progress(step);
            }
        }
    }

    /// Records that the response to a pull is arriving from `node`, so that it is not requested again.
    pub(super) fn pull_progresses(&mut self, step: &mut StepContext<'_>, node: NodeId) {
        if matches!(self.phase, Phase::Pulling { source, saving: None, copying: false, .. } if source == node)
        {
            self.retry_at = Some(step.now + PULL_RETRY_INTERVAL);
            self.report_progress(step);
        }
    }

    /// Continues after the local log has stored some of the missing entries: pulls the remaining ones, or opens the
    /// epoch.
    pub(super) fn continue_pull(&mut self, step: &mut StepContext<'_>) {
        let last = step.replica.log.last();
        let Phase::Pulling { target, saving, copying, stuck, .. } = &mut self.phase else { return };
        if *copying || saving.is_some_and(|saving| saving != last) {
            return;
        }
        *saving = None;
        *stuck = false;
        self.progress_at = step.now;
        if last == *target {
            self.append_barrier(step);
        } else {
            self.pull(step, last);
        }
    }

    /// Repeats a pull whose entries the local replica did not accept, for example because a snapshot transfer was
    /// running.
    pub(super) fn retry_pull(&mut self, step: &mut StepContext<'_>) {
        if let Phase::Pulling { after, saving: saving @ Some(_), .. } = &mut self.phase {
            *saving = None;
            *after = step.replica.log.last();
            self.retry_at = Some(step.now + RETRY_INTERVAL);
        }
    }

    /// Handles the completion or failure of a snapshot transfer to the local replica.
    pub(super) fn copied(&mut self, step: &mut StepContext<'_>, done: bool) {
        if let Phase::Pulling { copying, saving, stuck, after, .. } = &mut self.phase
            && *copying
        {
            *copying = false;
            *saving = None;
            if !done {
                // Report no more progress until data arrives. If none does, the server replaces this coordinator.
                *stuck = true;
                *after = step.replica.log.last();
                self.retry_at = Some(step.now + RETRY_INTERVAL);
                return;
            }
            self.progress_at = step.now;
            self.report_progress(step);
            self.continue_pull(step);
        }
    }

    /// Appends the barrier and sends it to everyone.
    fn append_barrier(&mut self, step: &mut StepContext<'_>) {
        let last = step.replica.log.last();
        if self.step_down_if_fenced(step) {
            return;
        }
        if last.epoch >= self.view.epoch {
            // A snapshot has brought entries of a later coordinator.
            return self.step_down(None, step.effects);
        }
        self.phase = Phase::Opening;
        self.progress_at = step.now;
        if self.streams.tail != last {
            // The local log was fenced in the meantime, and lacks entries that we ordered in an earlier epoch. This
            // barrier does not commit those entries.
            self.orderer.abandon_ordered(step.effects);
            // Another coordinator may have renewed leases in the meantime, so reset each lease to its full TTL. This is
            // unnecessary if the local log ends with this coordinator's last entry, because then there was no other
            // coordinator.
            self.leases = Leases::default();
        }
        let promised = self.active.filter(|node| self.prepared.contains_key(&node));
        invariant!(
            promised.len() >= self.active.takeover_quorum(),
            "INV-8: only {promised} promised"
        );
        let is_covered = |node| self.prepared.get(&node).is_some_and(|it| it.position <= last);
        invariant!(promised.iter().all(is_covered), "INV-5: a member has a newer log than {last}");
        self.streams.begin_epoch(last);
        for node in self.view.members.union(&self.active).iter() {
            let guess = match self.prepared.get(&node) {
                Some(theirs) => step.replica.log.hint(theirs.position),
                None => last,
            };
            self.streams.open(node, guess);
        }
        self.streams.open_own(last);
        self.barrier = EntryId { epoch: self.view.epoch, index: last.index.next() };
        self.applied_before = step.replica.applied;
        let tail = EntryId { epoch: self.view.epoch, ..last };
        let batch = self.orderer.of_own(tail, step.replica.time, vec![Command::Barrier]);
        let header = self.header();
        self.streams.push(step, &header, batch);
    }

    /// Asks for activation, once a write quorum holds the barrier.
    pub(super) fn try_activate(&mut self, step: &mut StepContext<'_>) {
        if matches!(self.phase, Phase::Opening)
            && self.streams.held_by_quorum(&self.view.members) >= self.barrier
        {
            self.phase = Phase::Activating;
            self.activate(step);
        }
    }

    /// Asks the server to activate the view. A lost response is harmless, because activation is idempotent.
    fn activate(&mut self, step: &mut StepContext<'_>) {
        self.retry_at = Some(step.now + RETRY_INTERVAL);
        let request = RegistryRequest::Activate { view: self.claim() };
        step.effects.push(Effect::AskServer(request));
    }

    pub(super) fn activation(
        &mut self,
        step: &mut StepContext<'_>,
        answer: Result<View, RegistryError>,
    ) {
        match answer {
            _ if !matches!(self.phase, Phase::Activating) => {}
            Ok(view) if view == self.view => {
                self.membership.activated(step.now, &self.active, &view);
                self.active = view.members.clone();
                self.phase = Phase::Finishing;
                self.reported_at = step.now;
                step.effects.push(Effect::Activated(view));
                self.advance(step);
            }
            _ => self.step_down(None, step.effects),
        }
    }

    /// Starts accepting requests once the view is active and the local state has applied the barrier and the commands
    /// that open the epoch.
    pub(super) fn try_serve(&mut self, step: &mut StepContext<'_>) {
        let has_applied_all = |core: &Self, step: &StepContext<'_>| {
            matches!(core.phase, Phase::Finishing) && step.replica.applied >= core.streams.tail
        };
        if has_applied_all(self, step) && self.streams.tail == self.barrier {
            let may_wait = step.now < self.progress_at + self.settings.suspect_after_ms;
            let shard = self.settings.shard;
            let next = self.opening.next(step.replica, (&self.view, self.barrier), shard, may_wait);
            let AfterBarrier::Order(commands) = next else { return };
            if !commands.is_empty() {
                let batch = self.orderer.of_own(self.barrier, step.replica.time, commands);
                let header = self.header_for_others(step.replica);
                self.streams.push(step, &header, batch);
            }
        }
        if has_applied_all(self, step) {
            self.phase = Phase::Serving;
            self.progress_at = step.now;
            if let Some(store) = step.replica.store {
                self.leases.learn_all(step.now, store);
            }
            self.report_live(step);
            step.effects.push(Effect::Serving { epoch: self.view.epoch, barrier: self.barrier });
        }
    }

    /// Handles a tick: retries the takeover step whose call may have been lost.
    pub(super) fn tick_takeover(&mut self, step: &mut StepContext<'_>) {
        let is_due = self.retry_at.is_some_and(|at| step.now >= at);
        match self.phase {
            // Waiting for members with a full log counts as progress, because any other coordinator would have to wait
            // too. The members accept the barrier once their logs have space.
            Phase::Opening if self.waits_for_room(step.now) => self.barrier_progresses(step),
            Phase::Preparing if is_due => self.prepare_all(step),
            // A snapshot transfer may take a long time. It always ends with `Copied`.
            Phase::Pulling { copying: true, stuck, .. } if is_due => {
                self.retry_at = Some(step.now + RETRY_INTERVAL);
                if !stuck {
                    self.report_progress(step);
                }
            }
            Phase::Pulling { after, .. } if is_due => self.pull(step, after),
            Phase::Activating if is_due => self.activate(step),
            Phase::Finishing if is_due => {
                self.retry_at = Some(step.now + RETRY_INTERVAL);
                let promise = self.view.promise();
                for to in self.opening.awaited(step.replica, &self.view).iter() {
                    step.effects.push(Effect::Prepare { to, prepare: Prepare { promise } });
                }
            }
            _ => {}
        }
    }

    /// Periodically reports progress to the server while the takeover waits for members that are catching up or have a
    /// full log. A `prepare` can wait too, behind the appends on a slow link.
    pub(super) fn barrier_progresses(&mut self, step: &mut StepContext<'_>) {
        if matches!(self.phase, Phase::Preparing | Phase::Opening)
            && step.now >= self.progress_at + RETRY_INTERVAL
        {
            self.progress_at = step.now;
            self.report_progress(step);
        }
    }

    /// Tells the server that the takeover is making progress.
    fn report_progress(&self, step: &mut StepContext<'_>) {
        let request = RegistryRequest::Progress { view: self.claim() };
        step.effects.push(Effect::AskServer(request));
    }

    /// Whether this coordinator has been appointed but does not accept requests yet.
    #[must_use]
    pub fn is_taking_over(&self) -> bool {
        !matches!(self.phase, Phase::Idle | Phase::Serving)
    }

    /// Whether this coordinator's view is the active one.
    pub(super) fn is_activated(&self) -> bool {
        matches!(self.phase, Phase::Finishing | Phase::Serving)
    }

    /// Whether this coordinator accepts requests.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving)
    }

    /// Whether a caller may be waiting for the result of this entry. No caller waits for the entries of earlier
    /// coordinators.
    #[must_use]
    pub fn needs_reply(&self, entry: EntryId) -> bool {
        self.orderer.first_unapplied().is_some_and(|first| first <= entry)
    }
}

//! Proposed views: membership changes, progress, activation, resignations, and the handling of failed proposals.

use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{Proposal, RegistryError, Resignation};
use quorate_protocol::time::Moment;
use quorate_protocol::view::{MEMBERS_MAX, Members, View};

use super::election::{Cause, Election};
use super::state::{Ended, Kind};
use super::{Core, DOUBLINGS_MAX};

/// The activation deadline of the proposed view.
#[derive(Debug)]
pub(super) struct Activation {
    deadline: Moment,
    /// Whether the proposed coordinator has accepted its appointment.
    pub(super) accepted: bool,
}

impl Core {
    /// Starts or restarts the activation deadline. Each failure doubles the timeout, up to a limit, so that a cluster
    /// that is too slow for the configured timeout still gets a coordinator.
    pub(super) fn restart_deadline(&mut self) {
        let factor = 1 << self.failures.min(DOUBLINGS_MAX);
        let deadline = self.now + self.state.settings.activation_timeout_ms.times(factor);
        self.activation = Some(Activation { deadline, accepted: false });
    }

    /// Handles the active coordinator's proposal of a membership change.
    pub(super) fn propose_members(&mut self, proposal: Proposal) -> Result<View, RegistryError> {
        let Proposal { epoch, coordinator, members, stalled, .. } = proposal;
        self.check_epoch(epoch)?;
        let Some(active) = self.state.active.as_ref() else { return Err(self.stale(epoch)) };
        if !self.state.is_incumbent(Promise { epoch, coordinator }) {
            return Err(self.stale(epoch));
        }
        self.last_contact.insert(coordinator, self.now);
        if let Some(proposed) = &self.state.proposed {
            // If the reply was lost, a repetition of the call gets the same epoch.
            let same = proposed.view.coordinator == coordinator && proposed.view.members == members;
            let change = proposed.kind == Kind::Change;
            let repeated = (same && change).then(|| proposed.view.clone());
            return repeated.ok_or(RegistryError::Pending);
        }
        if self.election.is_some() {
            return Err(RegistryError::Pending);
        }
        let old = active.members.clone();
        self.check_members(&members, &old, coordinator)?;
        self.reports = None;
        self.change().journal.note_stalled(stalled);
        Ok(self.propose(members, coordinator, Kind::Change))
    }

    fn check_members(
        &self,
        members: &Members,
        old: &Members,
        coordinator: NodeId,
    ) -> Result<(), RegistryError> {
        let unregistered = members.iter().find(|node| !self.state.directory.contains_key(node));
        let why = if let Some(node) = unregistered {
            return Err(RegistryError::UnknownNode { node });
        } else if !members.contains(coordinator) {
            format!(
                "the proposed members {members} do not include the coordinator, {coordinator}; a \
                 coordinator must resign before it can leave"
            )
        } else if members.len() > MEMBERS_MAX {
            format!("{} members are too many; the limit is {MEMBERS_MAX}", members.len())
        } else if !self.state.copies().allows(members) {
            let needed = self.state.copies().needed(members);
            format!(
                "the members {members} are too few: a write must be stored on {needed} machines"
            )
        } else if members == old {
            format!("{members} are already the members")
        } else {
            return Ok(());
        };
        Err(RegistryError::BadProposal { why })
    }

    /// Restarts the activation deadline, because the proposed coordinator reports that it is still taking over.
    pub(super) fn progress(&mut self, claim: Promise) -> Result<(), RegistryError> {
        self.check_epoch(claim.epoch)?;
        if !self.state.is_proposed(claim) {
            return Err(self.stale(claim.epoch));
        }
        self.last_contact.insert(claim.coordinator, self.now);
        self.restart_deadline();
        self.appointment_accepted();
        // The coordinator is alive, so it need not be replaced.
        self.election = None;
        Ok(())
    }

    /// Activates a proposed view, whose coordinator reports that a write quorum holds its barrier.
    pub(super) fn activate(&mut self, claim: Promise) -> Result<View, RegistryError> {
        let Promise { epoch, coordinator } = claim;
        self.check_epoch(epoch)?;
        if self.state.directory.contains_key(&coordinator) {
            self.last_contact.insert(coordinator, self.now);
        }
        if self.state.is_incumbent(claim) {
            // A repeated call, because the reply was lost.
            return self.state.active.clone().ok_or_else(|| self.stale(epoch));
        }
        if !self.state.is_proposed(claim) {
            // INV-S3: the proposal was replaced, and its progress no longer matters.
            return Err(self.stale(epoch));
        }
        self.record_activation();
        self.change().activate();
        self.remove_unneeded();
        self.activation = None;
        self.election = None;
        self.reports = None;
        self.failures = 0;
        self.announce();
        self.state.active.clone().ok_or_else(|| self.stale(epoch))
    }

    /// Handles the resignation of the proposed or active coordinator. A resignation has the same weight as `r(n)`
    /// reports.
    pub(super) fn resign(&mut self, resignation: &Resignation) -> Result<(), RegistryError> {
        let Resignation { epoch, node, reason } = *resignation;
        self.check_epoch(epoch)?;
        let active = self.state.active.as_ref();
        let claim = Promise { epoch, coordinator: node };
        let of_active = active.is_some_and(|view| view.promise() == claim);
        let of_proposed = self.state.is_proposed(claim);
        if !of_active && !of_proposed {
            return Err(self.stale(epoch));
        }
        self.last_contact.insert(node, self.now);
        // If the node coordinates both the active and the proposed view, it resigns from both. It has promised the
        // newer epoch, so it cannot return to the older epoch.
        let is_incumbent = active.is_some_and(|view| view.coordinator == node);
        let is_proposed =
            self.state.proposed.as_ref().is_some_and(|it| it.view.coordinator == node);
        let repeated = of_active && self.state.ended.is_some();
        if is_incumbent && !repeated {
            let state = self.change();
            state.ended =
                Some(if resignation.is_leaving() { Ended::Leaving } else { Ended::Resigned });
            state.journal.note_resignation(reason);
        }
        if is_proposed {
            self.withdraw();
        }
        if self.state.active.is_none() {
            self.find_first_coordinator(Some(node));
            return Ok(());
        }
        // If another node is already taking over, no election is needed. But if the running election had proposed the
        // resigning node, that election must start again.
        let continues = repeated && !is_proposed && self.election.is_some();
        if self.state.proposed.is_none() && !continues {
            let mut election = Election::new(Cause::Vacant, self.now);
            election.last_resort.insert(node);
            self.elect(election);
        }
        Ok(())
    }

    /// Withdraws the proposed view, so that it can no longer be activated.
    pub(super) fn withdraw(&mut self) {
        self.activation = None;
        self.change().proposed = None;
    }

    /// Fails a proposal at its activation deadline, unless an election is already looking for a
    /// replacement.
    pub(super) fn tick_activation(&mut self) {
        let over = self.activation.as_ref().is_some_and(|it| self.now >= it.deadline);
        if over && self.election.as_ref().is_none_or(Election::is_appointing) {
            self.fail_proposal();
        }
    }

    /// Replaces the proposed view after a new survey of the members, because the view was not activated in time or its
    /// coordinator was unreachable.
    pub(super) fn fail_proposal(&mut self) {
        let Some(proposed) = &self.state.proposed else { return };
        let coordinator = proposed.view.coordinator;
        let kind = proposed.kind.clone();
        self.failures = self.failures.saturating_add(1);
        if self.state.active.is_none() {
            self.withdraw();
            return self.find_first_coordinator(Some(coordinator));
        }
        let mut election = Election::new(Cause::TimedOut, self.now);
        match kind {
            Kind::Change => election.to_restore = Some(coordinator),
            Kind::First | Kind::Elected | Kind::Restored => {
                election.last_resort.insert(coordinator);
            }
        }
        self.elect(election);
    }
}

//! The durable record of a registry member, and the rules for changing it.

use quorate_protocol::ids::DiskId;
use quorate_protocol::rpc::recovery::{Founding, RegistrySummary};
use serde::{Deserialize, Serialize};

use crate::core::state::RegistryMembers;
use crate::core::state::State;

/// Identifies one attempt to lead. No two attempts have the same ballot.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Higher than the number of any ballot that the candidate had seen.
    pub number: u64,
    /// The disk id of the candidate.
    pub member: DiskId,
}

/// Identifies one state of the registry. Newer states have greater steps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Step {
    /// The ballot of the leader that wrote the state.
    pub ballot: Ballot,
    /// Counts the states of that leader.
    pub number: u64,
}

/// A state that a leader wrote to this registry member. Only the leader knows whether a majority has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// The step that identifies the state.
    pub step: Step,
    /// The whole state.
    pub state: State,
}

/// The durable state of a registry member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The id of the server's data directory. An emptied directory gets a new id.
    pub disk_id: DiskId,
    /// The newest ballot that the server has promised. The server refuses older ballots.
    pub promised: Ballot,
    /// The newest state that the server has accepted. `None` until it takes part in a registry.
    pub accepted: Option<Accepted>,
}

impl Record {
    /// Creates the record of a server that has no registry.
    #[must_use]
    pub fn empty(disk_id: DiskId) -> Self {
        Self { disk_id, promised: Ballot::default(), accepted: None }
    }

    /// Creates the record of a trial, which is the only member of its registry.
    #[must_use]
    pub fn alone(disk_id: DiskId, address: String, mut state: State) -> Self {
        state.found(RegistryMembers::from([(disk_id, address)]));
        Self { accepted: Some(Accepted { step: Step::default(), state }), ..Self::empty(disk_id) }
    }

    /// Creates the record of a founder. All founders start with the same step.
    ///
    /// After `quorate init`, that step is zero, so the first leader needs the promises of all founders. A recovery
    /// must not depend on all of them.
    #[must_use]
    pub fn founded(disk_id: DiskId, founding: &Founding) -> Self {
        let number = u64::from(founding.first != Founding::FIRST_ENTRY);
        let ballot = Ballot { number, member: DiskId::default() };
        let accepted =
            Accepted { step: Step { ballot, number: 0 }, state: State::founded(founding) };
        Self { disk_id, promised: ballot, accepted: Some(accepted) }
    }

    /// Returns whether the record has no state, or only the first state of a registry that has had no leader.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.step() == Step::default()
    }

    /// Describes the accepted state for a recovery.
    #[must_use]
    pub fn summary(&self) -> Option<RegistrySummary> {
        let Accepted { step, state } = self.accepted.as_ref()?;
        Some(RegistrySummary {
            cluster: state.cluster,
            own: self.disk_id,
            step: (step.ballot.number, step.number),
            members: state.registry_members.keys().copied().collect(),
            newest: state.newest.epoch,
            active: state.active.clone(),
            nodes: state.directory.clone(),
            settings: state.settings.clone(),
        })
    }

    /// Returns the step of the accepted state.
    #[must_use]
    pub fn step(&self) -> Step {
        self.accepted.as_ref().map(|accepted| accepted.step).unwrap_or_default()
    }

    /// Returns the registry's state as far as this server knows it, or `None` if the server is empty.
    #[must_use]
    pub fn state(&self) -> Option<&State> {
        self.accepted.as_ref().map(|accepted| &accepted.state)
    }

    /// Returns the registry members as far as this server knows them.
    #[must_use]
    pub fn registry_members(&self) -> Option<&RegistryMembers> {
        self.state().map(|state| &state.registry_members)
    }

    /// Promises `ballot`, unless a newer ballot was promised. Returns whether the promise was made.
    pub(super) fn promise(&mut self, ballot: Ballot) -> bool {
        let agrees = ballot >= self.promised;
        if agrees {
            self.promised = ballot;
        }
        agrees
    }

    /// Stores a state from the leader of `step.ballot`, unless a newer ballot was promised. Returns whether the ballot
    /// was accepted.
    pub(super) fn accept(&mut self, step: Step, state: Option<Box<State>>) -> bool {
        let agrees = self.promise(step.ballot);
        if let Some(state) = state.filter(|_| agrees && step > self.step()) {
            self.accepted = Some(Accepted { step, state: *state });
        }
        agrees
    }
}

/// Whether `count` registry members are a majority of `registry_members`.
#[must_use]
pub fn is_majority(count: usize, registry_members: &RegistryMembers) -> bool {
    count > registry_members.len() / 2
}

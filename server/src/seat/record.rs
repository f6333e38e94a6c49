//! The durable record of a seat, and when it agrees to change it.

use std::collections::BTreeSet;

use quorate_protocol::ids::DiskId;
use serde::{Deserialize, Serialize};

use crate::core::state::Seats;
use crate::core::state::State;

/// Identifies one attempt to lead. No two attempts have the same ballot.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Ballot {
    /// Higher than the number of any ballot that its seat had seen.
    pub number: u64,
    /// The seat that wants to lead.
    pub seat: DiskId,
}

/// Identifies one state of the registry. Newer states have greater steps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Step {
    /// The ballot of the leader that wrote it.
    pub ballot: Ballot,
    /// Counts the states of that leader.
    pub number: u64,
}

/// A state that a leader wrote to this seat. Whether a majority has it, only the leader knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// Its step.
    pub step: Step,
    /// The whole state.
    pub state: State,
}

/// The durable part of a seat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The name of its data directory. An emptied directory gets a new one.
    pub disk_id: DiskId,
    /// The newest ballot that it promised. It refuses older ones.
    pub promised: Ballot,
    /// The newest state that it was given; none before it takes part in a registry.
    pub accepted: Option<Accepted>,
}

impl Record {
    /// The record of a seat without a registry.
    #[must_use]
    pub fn empty(disk_id: DiskId) -> Self {
        Self { disk_id, promised: Ballot::default(), accepted: None }
    }

    /// The record of the only seat of a new registry.
    #[must_use]
    pub fn alone(disk_id: DiskId, address: String, mut state: State) -> Self {
        state.found(Seats::from([(disk_id, address)]), &BTreeSet::new());
        let ballot = Ballot { number: 1, seat: disk_id };
        let accepted = Accepted { step: Step { ballot, number: 0 }, state };
        Self { disk_id, promised: ballot, accepted: Some(accepted) }
    }

    /// The step of the state that it holds.
    #[must_use]
    pub fn step(&self) -> Step {
        self.accepted.as_ref().map(|accepted| accepted.step).unwrap_or_default()
    }

    /// The registry as far as this seat knows; none if it is empty.
    #[must_use]
    pub fn state(&self) -> Option<&State> {
        self.accepted.as_ref().map(|accepted| &accepted.state)
    }

    /// The seats as far as this one knows.
    #[must_use]
    pub fn seats(&self) -> Option<&Seats> {
        self.state().map(|state| &state.seats)
    }

    /// Promises `ballot`, unless it has promised a newer one. Returns whether it did.
    pub(super) fn promise(&mut self, ballot: Ballot) -> bool {
        let agrees = ballot >= self.promised;
        if agrees {
            self.promised = ballot;
        }
        agrees
    }

    /// Stores a state of the leader of `step.ballot`, unless it has promised a newer ballot.
    /// Returns whether it agreed.
    pub(super) fn accept(&mut self, step: Step, state: Option<Box<State>>) -> bool {
        let agrees = self.promise(step.ballot);
        if let Some(state) = state.filter(|_| agrees && step > self.step()) {
            self.accepted = Some(Accepted { step, state: *state });
        }
        agrees
    }
}

/// Whether `count` of the seats are a majority.
#[must_use]
pub fn is_majority(count: usize, seats: &Seats) -> bool {
    count > seats.len() / 2
}

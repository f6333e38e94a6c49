//! Checks the floors that the server records. A floor is the last entry that a node durably acknowledged. It never
//! exceeds what the node had on disk, and never decreases unless the node is marked as having lost data.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_server::core::state::State;

use super::FirstViolation;
use super::durable::Durable;

/// The floors in the last durable state of the registry.
#[derive(Debug, Default)]
pub(crate) struct Floors {
    pub(super) wrong: FirstViolation,
    floors: BTreeMap<NodeId, EntryId>,
}

impl Floors {
    /// Checks a state that a majority of the registry members has on disk.
    pub(crate) fn persisted(&mut self, state: &State, durable: &Durable) {
        for (node, known) in state.directory.iter() {
            let before = self.floors.get(node).copied().unwrap_or_default();
            let kept = known.floor >= before || known.lost_data;
            self.wrong.unless(kept, || {
                format!("the floor of {node} was {before} and is {}", known.floor)
            });
            let held = known.floor == EntryId::ZERO || durable.held(*node, known.floor);
            self.wrong.unless(held, || {
                format!("the floor of {node} is {}, which it never held on disk", known.floor)
            });
        }
        self.floors = state.directory.iter().map(|(node, it)| (*node, it.floor)).collect();
    }
}

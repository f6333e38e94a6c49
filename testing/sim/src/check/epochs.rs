//! Checks three properties of epochs and views:
//!
//! * Epochs never decrease.
//! * At most one coordinator is active in an epoch, and only in a view that the server activated.
//! * An elected view contains a takeover quorum of the previous members.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::{DiskId, Epoch, NodeId};
use quorate_protocol::quorum::takeover_quorum;
use quorate_protocol::view::View;
use quorate_server::core::state::{Kind, State};

use super::FirstViolation;

#[derive(Debug, Default)]
pub(crate) struct Epochs {
    pub(super) wrong: FirstViolation,
    newest: Epoch,
    registry_members: BTreeSet<DiskId>,
    /// The proposed views.
    issued: BTreeMap<Epoch, View>,
    active: BTreeMap<Epoch, View>,
    serving: BTreeMap<Epoch, NodeId>,
}

impl Epochs {
    /// Checks a state that a majority of the registry members has on disk.
    pub(crate) fn persisted(&mut self, state: &State) {
        let newest = state.newest.epoch;
        let before = self.newest;
        self.wrong.unless(newest >= before, || format!("epoch {newest} follows {before}"));
        self.newest = newest;
        let registry_members: BTreeSet<DiskId> = state.registry_members.keys().copied().collect();
        let changed = registry_members.symmetric_difference(&self.registry_members).count();
        self.wrong.unless(self.registry_members.is_empty() || changed <= 1, || {
            format!("{changed} registry members change at once, to {registry_members:?}")
        });
        self.registry_members = registry_members;
        if let Some(proposed) = &state.proposed {
            let view = &proposed.view;
            let first = self.issued.entry(view.epoch).or_insert_with(|| view.clone());
            self.wrong.unless(first == view, || format!("{first} and {view} have one epoch"));
            if let (Kind::Elected, Some(active)) = (&proposed.kind, &state.active) {
                let stay =
                    view.members.iter().filter(|node| active.members.contains(*node)).count();
                // Removed members take part in the election and in the takeover, but not in the new view.
                let removed = active.members.filter(|node| state.directory.is_removed(node)).len();
                self.wrong.unless(stay + removed >= takeover_quorum(active.members.len()), || {
                    format!("{view} was elected by too few of {active}")
                });
            }
        }
        if let Some(view) = &state.active {
            self.active.insert(view.epoch, view.clone());
        }
    }

    /// Checks the server's appointment of a coordinator. A majority of the registry members must have the epoch on
    /// disk. They do not need to have the view itself, because it might have been withdrawn before they wrote it.
    pub(crate) fn appointed(&mut self, view: &View) {
        let same = self.issued.get(&view.epoch).is_none_or(|issued| issued == view);
        self.wrong.unless(same && self.newest >= view.epoch, || {
            format!("{view} is appointed, but no majority of the registry has its epoch on disk")
        });
    }

    pub(crate) fn serves(&mut self, epoch: Epoch, node: NodeId) {
        let first = *self.serving.entry(epoch).or_insert(node);
        self.wrong
            .unless(first == node, || format!("{first} and {node} both serve in epoch {epoch}"));
        let active = self.active.get(&epoch).is_some_and(|view| view.coordinator == node);
        self.wrong.unless(active, || {
            format!("{node} serves in epoch {epoch}, which the server did not activate for it")
        });
    }

    /// The active views of this epoch and later ones.
    pub(crate) fn active_since(&self, epoch: Epoch) -> impl Iterator<Item = &View> {
        self.active.range(epoch..).map(|(_, view)| view)
    }

    /// The number of activated views.
    pub(crate) fn views(&self) -> usize {
        self.active.len()
    }
}

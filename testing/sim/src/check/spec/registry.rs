//! Translates the registry's states into actions.
//!
//! A leader's decision takes effect only once a majority of the servers stores it, and one write may contain several
//! decisions. The leader's states are therefore collected, and translated when a write that includes them is decided.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Incarnation, NodeId};
use quorate_protocol::view::Registration;
use quorate_server::core::state::State;
use quorate_server::member::record::{Ballot, Step};
use quorate_spec::Set;
use quorate_spec::cluster::{Action, Process};

use super::model::Model;

#[derive(Debug, Default)]
pub(super) struct Registry {
    /// The states of each leader that are not decided yet, each with the step that the leader had written last.
    undecided: BTreeMap<Ballot, VecDeque<(Step, State)>>,
    abandoned: BTreeSet<Incarnation>,
    is_lost: bool,
}

impl Registry {
    pub(super) fn observe(&mut self, written: Step, state: &State) {
        let states = self.undecided.entry(written.ballot).or_default();
        if states.back().is_none_or(|(_, last)| last != state) {
            states.push_back((written, state.clone()));
        }
    }

    pub(super) fn lost(&mut self) {
        self.undecided.clear();
        self.is_lost = true;
    }

    pub(super) fn may_abandon(&mut self, incarnation: Incarnation) {
        self.abandoned.insert(incarnation);
    }

    pub(super) fn decided(
        &mut self,
        model: &mut Model,
        step: Step,
        state: &State,
    ) -> Result<(), String> {
        if std::mem::take(&mut self.is_lost) {
            rebuild(model, state)?;
        }
        let mut states = self.undecided.remove(&step.ballot).unwrap_or_default();
        while let Some((_, earlier)) = states.pop_front_if(|(written, _)| *written < step) {
            self.advance_to(model, &earlier)?;
        }
        self.undecided.insert(step.ballot, states);
        self.advance_to(model, state)
    }

    /// Performs the actions that lead to `state`, and checks that they do.
    fn advance_to(&self, model: &mut Model, state: &State) -> Result<(), String> {
        for (node, known) in state.directory.iter() {
            if !model.nodes.contains_key(node) {
                model.nodes.insert(*node, model.cluster.nodes.len());
                model.step(Action::Join)?;
            }
            model.disks.insert(*node, known.disk_id);
        }
        self.end_proposal(model, state)?;
        register(model, state)?;
        let marked = marked(model, state)?;
        for node in marked.minus(model.cluster.registry.marked).iter() {
            model.step(Action::Mark { node })?;
        }
        propose(model, state)?;
        register(model, state)?;
        report_floors(model, state)?;
        compare(model, state)
    }

    /// Handles activations, withdrawals and new incarnations.
    fn end_proposal(&self, model: &mut Model, state: &State) -> Result<(), String> {
        if let Some(view) = &state.active {
            let epoch = model.epoch(view.epoch)?;
            if model.cluster.registry.active != Some(epoch) {
                model.step(Action::Activate { epoch })?;
            }
        }
        for old in model.cluster.registry.incarnation..state.incarnation.0 {
            let is_abandoned = self.abandoned.contains(&Incarnation(old));
            model.step(if is_abandoned { Action::Abandon } else { Action::Withdraw })?;
        }
        let registry = &model.cluster.registry;
        let proposed = state.proposed.as_ref().and_then(|it| model.epochs.get(&it.view.epoch));
        if registry.proposed.is_some() && registry.proposed.as_ref() != proposed {
            model.step(Action::Withdraw)?;
        }
        Ok(())
    }
}

fn rebuild(model: &mut Model, state: &State) -> Result<(), String> {
    let best = state.directory.values().map(|known| known.floor).max().unwrap_or_default();
    let abandons = best == Registration::SOME_DATA;
    // A node may also lose its state after the rebuild has asked for its position.
    let is_ignored =
        |id: &&NodeId| state.directory.get(id).is_some_and(|known| known.floor == EntryId::ZERO);
    let stateless = model.stateless.iter().filter(is_ignored).map(|id| model.nodes[id]).collect();
    let (incarnation, needed) = match abandons {
        true => model.cluster.best_log(stateless),
        false => (state.incarnation.0, model.entry(best)?),
    };
    model.step(Action::Rebuild { incarnation, needed, stateless })?;
    model.epochs.insert(state.newest.epoch, model.cluster.newest_epoch());
    if abandons {
        model.step(Action::Abandon)?;
    }
    model.rebuilt = state.directory.iter().map(|(node, known)| (*node, known.floor)).collect();
    // The new registry may issue the id of a node that is gone to another node.
    model.nodes.retain(|node, _| state.directory.contains_key(node));
    model.disks.retain(|node, _| state.directory.contains_key(node));
    Ok(())
}

/// Responds to each starting node whose current process the registry has accepted.
fn register(model: &mut Model, state: &State) -> Result<(), String> {
    for (id, process) in &state.processes {
        let node = model.node(*id)?;
        let is_current = model.processes.get(&model.disks[id]) == Some(process);
        let status = model.cluster.nodes[node].process;
        if is_current && matches!(status, Process::Starting | Process::Registering { .. }) {
            model.step(Action::Register { node })?;
        }
    }
    Ok(())
}

fn marked(model: &Model, state: &State) -> Result<Set, String> {
    let marked = state.directory.iter().filter(|(_, known)| known.lost_data);
    marked.map(|(node, _)| model.node(*node)).collect()
}

fn propose(model: &mut Model, state: &State) -> Result<(), String> {
    if !model.epochs.contains_key(&state.newest.epoch) {
        model.step(match &state.proposed {
            Some(proposed) => Action::Propose {
                coordinator: model.node(proposed.view.coordinator)?,
                members: model.set(&proposed.view.members)?,
                size: if state.settings.one_copy {
                    1
                } else {
                    state.copies().size(&proposed.view.members)
                },
            },
            None => Action::SkipEpoch,
        })?;
        model.epochs.insert(state.newest.epoch, model.cluster.newest_epoch());
    }
    // A node that is marked again keeps its mark when the view is activated.
    let clears = state.proposed.as_ref().map_or(Ok(Set::EMPTY), |it| model.set(&it.clears))?;
    for node in model.cluster.registry.clears.minus(clears).iter() {
        model.step(Action::Mark { node })?;
    }
    Ok(())
}

fn report_floors(model: &mut Model, state: &State) -> Result<(), String> {
    for (node, known) in state.directory.iter() {
        // The floors that a recovery sets only guide the choice of the first coordinator, and need not be committed.
        let is_reported =
            known.floor > Registration::SOME_DATA && model.rebuilt.get(node) != Some(&known.floor);
        let counts = state.active.is_some() && is_reported;
        let floor = model.entry(if counts { known.floor } else { EntryId::ZERO })?;
        let node = model.node(*node)?;
        if model.cluster.nodes[node].floor != floor {
            model.step(Action::ReportFloor { node, floor })?;
        }
    }
    Ok(())
}

fn compare(model: &Model, state: &State) -> Result<(), String> {
    let registry = &model.cluster.registry;
    let registered = model.set(&state.directory.keys().copied().collect())?;
    let proposed = state.proposed.as_ref();
    let real = (
        state.incarnation.0,
        model.epoch(state.newest.epoch)?,
        state.active.as_ref().map(|view| model.epoch(view.epoch)).transpose()?,
        model.set(&state.members())?,
        proposed.map(|it| model.epoch(it.view.epoch)).transpose()?,
        marked(model, state)?,
        proposed.map_or(Ok(Set::EMPTY), |it| model.set(&it.clears))?,
    );
    let specified = (
        registry.incarnation,
        model.cluster.newest_epoch(),
        registry.active,
        model.cluster.members(),
        registry.proposed,
        registry.marked.filter(|node| registered.contains(node)),
        registry.clears,
    );
    if real == specified {
        return Ok(());
    }
    Err(model.explain(&format!("the registry has {real:?} instead of {specified:?}")))
}

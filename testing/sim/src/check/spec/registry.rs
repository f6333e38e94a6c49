//! Translates the registry's states into actions.
//!
//! A leader's decision takes effect only once a majority of the servers stores it, and one write may contain several
//! decisions. The leader's states are therefore collected, and translated when a write that includes them is decided.

use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::view::View;
use quorate_server::core::state::State;
use quorate_server::member::record::{Ballot, Step};
use quorate_spec::Set;
use quorate_spec::cluster::{Action, Process};

use super::model::Model;

#[derive(Debug, Default)]
pub(super) struct Registry {
    /// The states of each leader that are not decided yet, each with the step that the leader had written last.
    undecided: BTreeMap<Ballot, VecDeque<(Step, State)>>,
}

impl Registry {
    pub(super) fn observe(&mut self, written: Step, state: &State) {
        let states = self.undecided.entry(written.ballot).or_default();
        if states.back().is_none_or(|(_, last)| last != state) {
            states.push_back((written, state.clone()));
        }
    }

    pub(super) fn decided(
        &mut self,
        model: &mut Model,
        step: Step,
        state: &State,
    ) -> Result<(), String> {
        let mut states = self.undecided.remove(&step.ballot).unwrap_or_default();
        while let Some((_, earlier)) = states.pop_front_if(|(written, _)| *written < step) {
            advance_to(model, &earlier)?;
        }
        self.undecided.insert(step.ballot, states);
        advance_to(model, state)
    }
}

/// Performs the actions that lead to `state`, and checks that they do.
fn advance_to(model: &mut Model, state: &State) -> Result<(), String> {
    for (node, known) in state.directory.iter() {
        if !model.nodes.contains_key(node) {
            model.nodes.insert(*node, model.cluster.nodes.len());
            model.step(Action::Join)?;
        }
        model.disks.insert(*node, known.disk_id);
    }
    end_proposal(model, state)?;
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

/// Handles activations and withdrawals.
fn end_proposal(model: &mut Model, state: &State) -> Result<(), String> {
    if let Some(view) = &state.active {
        let epoch = model.epoch(view.epoch)?;
        if model.cluster.registry.active != Some(epoch) {
            model.step(Action::Activate { epoch })?;
        }
    }
    let registry = &model.cluster.registry;
    let proposed = state.proposed.as_ref().and_then(|it| model.epochs.get(&it.view.epoch));
    if registry.proposed.is_some() && registry.proposed.as_ref() != proposed {
        model.step(Action::Withdraw)?;
    }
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

fn proposal_of(model: &Model, state: &State, view: &View) -> Result<Action, String> {
    Ok(Action::Propose {
        coordinator: model.node(view.coordinator)?,
        members: model.set(&view.members)?,
        size: if state.settings.one_copy { 1 } else { state.copies().size(&view.members) },
    })
}

/// Notes that a coordinator is told of its proposal. A new leader handles all waiting calls in one step, so it can make
/// and withdraw a proposal that no observed state has.
pub(super) fn answered(model: &mut Model, view: &View) -> Result<(), String> {
    let Some((mut before, state)) = model.skipped.remove(&view.epoch) else { return Ok(()) };
    let action = proposal_of(model, &state, view)?;
    before
        .step(action)
        .map_err(|why| model.explain(&format!("{action:?} was not allowed: {why}")))?;
    let epoch = model.epoch(view.epoch)?;
    model.cluster.views[epoch] = before.views[epoch].clone();
    Ok(())
}

fn propose(model: &mut Model, state: &State) -> Result<(), String> {
    if !model.epochs.contains_key(&state.newest.epoch) {
        if let Some(proposed) = &state.proposed {
            model.step(proposal_of(model, state, &proposed.view)?)?;
        } else {
            model.skipped.insert(state.newest.epoch, (model.cluster.clone(), state.clone()));
            model.step(Action::SkipEpoch)?;
        }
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
        let floor = model.entry(known.floor)?;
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
        model.epoch(state.newest.epoch)?,
        state.active.as_ref().map(|view| model.epoch(view.epoch)).transpose()?,
        model.set(&state.members())?,
        proposed.map(|it| model.epoch(it.view.epoch)).transpose()?,
        marked(model, state)?,
        proposed.map_or(Ok(Set::EMPTY), |it| model.set(&it.clears))?,
    );
    let specified = (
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

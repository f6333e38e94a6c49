//! Ties the production code to the specification in `testing/spec`.
//!
//! Each durable step of a server or a node is translated into actions of the specification, which must allow them. After
//! each step, the durable state must equal that of the specification. Every run is therefore an execution of the
//! specification. The model checker verifies the specification's invariants only within its bounds. For the larger runs
//! here, the other checkers verify them.
//!
//! * `model`: the specification's state, and the translation of ids.
//! * `registry`: the registry's decisions, in the order in which a majority of the servers stores them.
//! * `nodes`: the writes to each node's log, and the restarts.
//! * `servers`: the replication of the registry.

mod model;
mod registry;
mod nodes;
mod servers;

use quorate_node::core::effect::Effect;
use quorate_node::core::event::Event;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::RegistryResponse;
use quorate_server::core::state::State;
use quorate_server::member::RegistryMember;
use quorate_server::member::record::{Record, Step};
use quorate_spec::cluster::Action;

use super::FirstViolation;
use model::Model;
use nodes::Nodes;
pub(crate) use nodes::Start;
use registry::Registry;
use servers::Servers;

#[derive(Debug, Default)]
pub(crate) struct Spec {
    pub(super) wrong: FirstViolation,
    model: Model,
    registry: Registry,
    nodes: Nodes,
    servers: Servers,
}

impl Spec {
    /// Runs one translation. After a violation, the specification's state is meaningless, so nothing more is checked.
    fn check(&mut self, translate: impl FnOnce(&mut Self) -> Result<(), String>) {
        if self.wrong.0.is_none() {
            self.wrong.0 = translate(self).err();
        }
    }

    /// The number of actions so far.
    pub(crate) fn actions(&self) -> u64 {
        self.model.actions + self.servers.actions
    }

    pub(crate) fn server_started(&mut self, record: &Record) {
        self.servers.started(record);
    }

    pub(crate) fn server_changed(&mut self, record: &Record) {
        self.check(|spec| spec.servers.stepped(record));
    }

    /// Called after each event of a server.
    pub(crate) fn server_stepped(&mut self, member: &RegistryMember) {
        self.server_changed(member.record());
        if let Some(core) = member.core() {
            self.registry.observe(member.record().step(), core.state());
        }
    }

    pub(crate) fn server_answered(&mut self, response: &RegistryResponse) {
        if let RegistryResponse::ProposeMembers(Ok(view)) = response {
            self.check(|spec| registry::answered(&mut spec.model, view));
        }
    }

    pub(crate) fn server_saved(&mut self, record: &Record) {
        self.check(|spec| spec.servers.saved(record));
    }

    /// Called when a majority of the servers has stored a step.
    pub(crate) fn decided(&mut self, step: Step, state: &State) {
        self.check(|spec| spec.registry.decided(&mut spec.model, step, state));
    }

    /// Starts with the cluster that `quorate init` has founded. No server has accepted a step yet.
    pub(super) fn founded(&mut self, state: &State) {
        self.model = Model::recovered(state);
    }

    /// Starts anew with the cluster that a recovery has founded.
    pub(super) fn recovered(&mut self, step: Step, state: &State) {
        let actions = self.actions();
        *self = Self {
            model: Model::recovered(state),
            servers: Servers::recovered(step, state),
            ..Self::default()
        };
        self.model.actions = actions;
    }

    pub(crate) fn node_started(&mut self, start: &Start) {
        self.check(|spec| spec.nodes.started(&mut spec.model, start));
    }

    pub(super) fn node_event(&mut self, node: NodeId, event: &Event) {
        self.check(|spec| spec.nodes.event(&mut spec.model, node, event));
    }

    pub(super) fn node_effect(&mut self, node: NodeId, effect: &Effect) {
        if let Effect::Persist { ticket, ops, frames } = effect {
            self.check(|spec| spec.nodes.submitted(&mut spec.model, node, *ticket, ops, frames));
        }
    }

    /// Called when an entry is applied for the first time.
    pub(super) fn applies(&mut self, entry: EntryId) {
        self.check(|spec| spec.model.step(Action::Apply { entry: spec.model.entry(entry)? }));
    }
}

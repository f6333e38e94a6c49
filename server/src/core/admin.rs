//! The operator's commands.

use quorate_protocol::access::Serial;
use quorate_protocol::events::TakeoverReason;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::appoint::Announcement;
use quorate_protocol::rpc::registry::{AdminCommand, RegistryError, Resignation};
use quorate_protocol::view::{Members, Registration, View, node_beside};

use super::Core;
use super::effect::Effect;
use super::register::check_address;
use super::state::State;

impl Core {
    pub(super) fn admin(&mut self, command: AdminCommand) -> Result<(), RegistryError> {
        match command {
            // For these three commands, the `member` module has checked that a majority of the new registry members is
            // reachable.
            AdminCommand::ReplaceServer { old, new } => self.replace_machine(&old, new),
            AdminCommand::AddServer { address } => {
                check_address(&address)?;
                self.change().servers.insert(address);
                Ok(())
            }
            AdminCommand::RemoveMachine { server, nodes } => {
                self.check_data_stays(&nodes)?;
                self.check_majority_stays(&nodes)?;
                self.remove_machine(server.as_ref(), &nodes);
                Ok(())
            }
            AdminCommand::Revoke { serial } => self.revoke(serial),
            AdminCommand::CopySettings(theirs) => self.change_settings(|it| it.copy_from(&theirs)),
            AdminCommand::DrainNode { node, to } => self.drain_node(node, to),
        }
    }

    /// Revokes a certificate. Refuses if at least half of the machines use the certificate, because the cluster would
    /// become unavailable and a revocation cannot be undone.
    fn revoke(&mut self, serial: Serial) -> Result<(), RegistryError> {
        let directory = &self.state.directory;
        let machines = directory.iter().filter(|(_, known)| known.counted && !known.removed);
        let (using, others): (Vec<_>, Vec<_>) =
            machines.partition(|(_, it)| it.certificate == Some(serial));
        if !using.is_empty() && using.len() >= others.len() {
            let using: Members = using.into_iter().map(|(node, _)| *node).collect();
            let why = format!(
                "at least half of the machines, {using}, use this certificate, so revoking it would \
                 make the cluster unavailable; first issue new certificates with \
                 `quorate certs issue`, and restart those machines one at a time"
            );
            return Err(RegistryError::BadCommand { why });
        }
        self.change().settings.revoke(serial).map_err(|why| RegistryError::BadCommand { why })
    }

    /// If `node` is the coordinator, makes another member take over. `node` stays a member. In the election, it votes
    /// for `to`.
    fn drain_node(&mut self, node: NodeId, to: Option<NodeId>) -> Result<(), RegistryError> {
        self.hand_over(node, to)?;
        if to.is_none() {
            let nodes = self.addresses(self.state.directory.keys().copied());
            let announcement = Announcement { drained: Some(node), ..self.announcement() };
            self.deferred.push(Effect::Announce(nodes, Box::new(announcement)));
        }
        Ok(())
    }

    fn hand_over(&mut self, node: NodeId, to: Option<NodeId>) -> Result<(), RegistryError> {
        let active = self.state.active.as_ref().filter(|view| view.coordinator == node);
        let Some(epoch) = active.map(|view| view.epoch) else { return Ok(()) };
        if self.state.members().len() == 1 {
            let why = format!("{node} is the only member, so no other node can take over");
            return Err(RegistryError::BadCommand { why });
        }
        self.resign(&Resignation { epoch, node, reason: TakeoverReason::Drained })?;
        if let Some((election, to)) = self.election.as_mut().zip(to) {
            election.votes.insert(node, to);
        }
        Ok(())
    }

    /// Replaces the machine at the address `old` with the machine at `new`. The new machine counts towards the cluster
    /// size instead of the old machine.
    fn replace_machine(&mut self, old: &String, new: String) -> Result<(), RegistryError> {
        check_address(&new)?;
        let directory = &self.state.directory;
        let nodes = directory.beside(old).filter(|node| !directory.is_removed(node));
        self.check_data_stays(&nodes)?;
        let state = self.change();
        let counted = nodes.iter().any(|node| state.directory[&node].counted);
        if counted && let Some(address) = node_beside(&new) {
            let there = state.directory.at(&address).iter().last();
            match there.and_then(|node| state.directory.get_mut(&node)).filter(|it| !it.removed) {
                Some(successor) => successor.counted = true,
                None => {
                    state.add_node(Registration { address, counted, ..Registration::default() });
                }
            }
        }
        state.servers.insert(new);
        self.remove_machine(Some(old), &nodes);
        Ok(())
    }

    /// Refuses to remove a node that may have data, unless a running node with the cluster's data stays. A silent node is
    /// no substitute, because it may have lost its disk. Only `quorate recover` gives up data, because it asks first.
    fn check_data_stays(&self, nodes: &Members) -> Result<(), RegistryError> {
        let State { directory, active, .. } = &self.state;
        let has_disk = |node: &NodeId| {
            let known = &directory[node];
            !known.removed && !known.is_expected() && !directory.is_replaced(*node)
        };
        let (leaving, mut staying): (Vec<_>, Vec<_>) =
            directory.keys().copied().filter(has_disk).partition(|node| nodes.contains(*node));
        staying.retain(|node| self.is_in_contact(*node) && !directory[node].lost_data);
        // Without a view, nothing was ever written.
        let is_needed = |view: &View| !staying.iter().any(|other| view.members.contains(*other));
        let Some(node) = leaving.first().filter(|_| active.as_ref().is_some_and(is_needed)) else {
            return Ok(());
        };
        let why = format!(
            "{node} may have the only copy of some writes; wait until `quorate status` shows that the \
             cluster is available, and that another machine has caught up"
        );
        Err(RegistryError::BadCommand { why })
    }

    /// Refuses to remove a running machine that the remaining machines need in order to stay available.
    fn check_majority_stays(&self, nodes: &Members) -> Result<(), RegistryError> {
        let directory = &self.state.directory;
        let nodes = nodes.filter(|node| directory.get(&node).is_some_and(|known| !known.removed));
        let stays = |(node, known): &(&NodeId, &Registration)| {
            known.counted && !known.removed && !nodes.contains(**node)
        };
        let staying: Members = directory.iter().filter(stays).map(|(node, _)| *node).collect();
        let away = staying.filter(|node| !self.is_in_contact(node) || directory[&node].lost_data);
        let has_majority = away.is_empty() || away.len() * 2 < staying.len();
        if has_majority || !nodes.iter().any(|node| self.is_in_contact(node)) {
            return Ok(());
        }
        let why = format!(
            "without {nodes}, too few machines would be running; start or remove {away} first"
        );
        Err(RegistryError::BadCommand { why })
    }

    /// Removes a server from the registry immediately. The nodes are removed as soon as no view contains them. The
    /// coordinator proposes such a view.
    fn remove_machine(&mut self, server: Option<&String>, nodes: &Members) {
        let state = self.change();
        if let Some(server) = server {
            state.servers.remove(server);
            state.registry_members.retain(|_, address| address != server);
        }
        for (_, known) in state.directory.iter_mut().filter(|(node, _)| nodes.contains(**node)) {
            known.removed = true;
        }
        self.remove_unneeded();
        self.announce();
    }
}

//! Empty servers, and how servers are added, removed and replaced.
//!
//! Only a *trial* founds a registry by itself. Any other empty server waits for `quorate init` or `quorate recover`, or
//! asks to join the registry that it finds or is called by.

use quorate_protocol::ids::ClusterId;
use quorate_protocol::ids::DiskId;
use quorate_protocol::rpc::recovery::Founding;
use quorate_protocol::rpc::registry::{AdminCommand, Authority, RegistryRequest, SERVERS_MAX};

use super::message::PeerStatus;
use super::record::Record;
use super::{RegistryMember, Role};
use crate::core::effect::StopReason;
use crate::core::event::Event as CoreEvent;
use crate::core::state::RegistryMembers;
use crate::core::state::State;

/// The result of the leader's check of a command that changes the registry members.
pub(super) enum MembershipChange {
    Possible,
    /// The command removes the current leader. Another server must become the leader first, because a leader counts
    /// itself in every majority.
    RemovesLeader,
}

/// Whether a command changes the registry members. Such a command must wait until no state is being written, because
/// registry members change one at a time.
pub(super) fn changes_registry_members(command: &AdminCommand) -> bool {
    matches!(
        command,
        AdminCommand::ReplaceServer { .. }
            | AdminCommand::AddServer { .. }
            | AdminCommand::RemoveMachine { server: Some(_), .. }
    )
}

impl RegistryMember {
    /// Founds a registry, if this is a trial, and an empty cluster would hide no data.
    pub(super) fn found_trial(&mut self) {
        let start = &mut self.start;
        let has_data = start.node_cluster.is_some() || start.has_retired_data;
        if !start.is_trial || has_data || self.obstacle.is_some() {
            return;
        }
        start.record =
            Record::alone(start.record.disk_id, start.address.clone(), start.new.clone());
        self.consider_campaign();
    }

    /// Returns whether a process of an existing cluster has called this server while it was empty.
    #[must_use]
    pub fn is_called(&self) -> bool {
        self.is_called
    }

    /// Records a call of a process that may belong to an existing cluster.
    pub fn note_caller(&mut self, has_cluster: bool) {
        self.is_called |= has_cluster && self.start.record.accepted.is_none();
    }

    /// Records whether a request comes from a node of an existing cluster. Until its registry has a leader, a node of
    /// `quorate init` only tries to register, with an empty log.
    pub(super) fn note_request(&mut self, request: &RegistryRequest) {
        self.note_caller(match request {
            RegistryRequest::Register { registering } => {
                registering.identity.as_ref().is_some_and(|it| it.position > Founding::FIRST_ENTRY)
            }
            request => request.required_authority() == Authority::Machine,
        });
    }

    /// Handles a `state` that was meant for the server that had this address before. Such a message proves that a
    /// registry exists. If this server has no state, it contacts the servers of that registry.
    pub(super) fn learn_servers(&mut self, state: &State) {
        let is_empty = self.start.record.accepted.is_none();
        self.note_caller(true);
        if is_empty && self.start.servers.len() <= 1 {
            self.found_servers = state.servers.iter().cloned().collect();
        }
    }

    /// Handles a peer's status while this server is empty. If the peer follows a leader, records the peer's cluster as
    /// the cluster of the local node, because that node will register there and store its data.
    pub(super) fn note_registry(&mut self, seen: &PeerStatus) {
        let is_empty = self.start.record.accepted.is_none();
        if is_empty && self.start.has_node && seen.leader.is_some() {
            self.start.node_cluster = self.start.node_cluster.or(seen.cluster);
        }
    }

    /// For a server without a state, returns the cluster of its node, and the address of that cluster's leader.
    #[must_use]
    pub fn leader_to_ask(&self) -> Option<(ClusterId, String)> {
        let cluster = self.start.node_cluster.filter(|_| self.start.record.accepted.is_none())?;
        let mut seen = self.peers.values().filter_map(|peer| peer.seen.as_ref());
        let is_only_one = seen.all(|(_, seen)| seen.cluster.is_none_or(|it| it == cluster));
        Some((cluster, self.leader_address().filter(|_| is_only_one)?))
    }

    /// Stops this server if it is a single-server registry, and another cluster expects one of its servers at this
    /// address. Most likely, this server lost its disk and founded a second cluster while the other servers could not
    /// reach it.
    pub(super) fn check_second_cluster(&mut self, theirs: ClusterId) {
        let is_only_server =
            self.start.record.state().is_some_and(|state| state.registry_members.len() == 1);
        let is_predecessor = self.settings().lineage.succeeds(theirs);
        if is_only_server && self.start.servers.len() <= 1 && !is_predecessor {
            self.immediate.push(super::Effect::Stop(StopReason::SecondCluster(theirs)));
        }
    }

    /// Handles a request to join the registry. The server's address must be one of `servers`. If a registry member with
    /// another disk has that address, that disk must be gone. An existing registry member also sends this request when
    /// its address has changed.
    pub(super) fn admit(&mut self, disk_id: DiskId, address: String) {
        let Role::Leader(lead) = &self.role else { return };
        let Some(state) = self.start.record.state() else { return };
        let me = self.disk_id();
        let mut registry_members = state.registry_members.clone();
        if registry_members.contains_key(&disk_id) {
            if disk_id != me && !self.confirmed_lately(disk_id) {
                self.moved.insert(disk_id, address);
            }
            return;
        }
        if !state.servers.contains(&address) {
            return self.note_applicant(address);
        }
        if !lead.is_idle() {
            return;
        }
        let old = registry_members.iter().find(|(_, at)| **at == address).map(|(old, _)| *old);
        if old.is_some_and(|old| old == me || self.confirmed_lately(old)) {
            return;
        }
        // Registry members change one at a time, so the old disk is removed first. The new server is added when it asks
        // again.
        if let Some(old) = old {
            registry_members.remove(&old);
        }
        let joins = old.is_none();
        if joins {
            registry_members.insert(disk_id, address);
        }
        if self.is_majority_there(&registry_members, joins.then_some(disk_id)) {
            let servers = state.servers.clone();
            self.core_step(CoreEvent::RegistryMembers(servers, registry_members));
        }
    }

    fn note_applicant(&mut self, address: String) {
        let recent = self.applicants();
        self.applicants.retain(|address, _| recent.contains(address));
        if self.applicants.len() < SERVERS_MAX || self.applicants.contains_key(&address) {
            self.applicants.insert(address, self.now);
        }
    }

    /// Returns the servers that are asking to join the registry, but have not been added.
    pub(super) fn applicants(&self) -> Vec<String> {
        let servers = self.start.record.state().map(|state| &state.servers);
        let recent = self.applicants.iter().filter(|(_, at)| self.is_recent(**at));
        let addresses = recent.map(|(address, _)| address.clone());
        addresses.filter(|address| servers.is_some_and(|it| !it.contains(address))).collect()
    }

    /// Checks a command that changes the registry members. The command may be a repetition after a lost reply.
    pub(super) fn check_change(&self, command: &AdminCommand) -> Result<MembershipChange, String> {
        let Some(state) = self.start.record.state() else { return Ok(MembershipChange::Possible) };
        let servers = &state.servers;
        match command {
            AdminCommand::AddServer { address } if !servers.contains(address) => {
                self.check_addition(address, servers.len())
            }
            AdminCommand::RemoveMachine { server: Some(server), .. } => {
                self.check_removal(server, &state.registry_members)
            }
            AdminCommand::ReplaceServer { old, new } if servers.contains(old) => {
                let mut registry_members =
                    state.registry_members.iter().filter(|(_, at)| *at == old);
                if servers.contains(new) {
                    Err(format!(
                        "{new} is already a registry member; remove {old} with `quorate machine \
                         remove`"
                    ))
                } else if registry_members
                    .any(|(it, _)| *it == self.disk_id() || self.confirmed_lately(*it))
                {
                    Err(format!("{old} is still running; stop it first"))
                } else {
                    self.check_removal(old, &state.registry_members)
                }
            }
            AdminCommand::ReplaceServer { old, new } if !servers.contains(new) => {
                let servers = servers.iter().cloned().collect::<Vec<_>>().join(", ");
                Err(format!("{old} is not a registry member; the registry members are {servers}"))
            }
            _ => Ok(MembershipChange::Possible),
        }
    }

    fn check_addition(&self, address: &String, servers: usize) -> Result<MembershipChange, String> {
        if self.start.is_trial {
            return Err(format!(
                "{own} has no --cluster list, so it would found a second cluster if it lost its disk; first restart \
                 it with --cluster {own},{address}",
                own = self.start.address
            ));
        }
        if servers >= SERVERS_MAX {
            return Err(format!("the registry has reached its limit of {SERVERS_MAX} members"));
        }
        let applicants = self.applicants();
        if applicants.contains(address) {
            return Ok(MembershipChange::Possible);
        }
        let others = match applicants.is_empty() {
            true => String::new(),
            false => format!("; these servers are waiting to join: {}", applicants.join(", ")),
        };
        Err(format!(
            "no server at {address} is waiting to join the registry; first start `quorate serve` \
             there, with an empty directory and a machine of this cluster in --cluster{others}"
        ))
    }

    fn check_removal(
        &self,
        server: &String,
        registry_members: &RegistryMembers,
    ) -> Result<MembershipChange, String> {
        let mut registry_members = registry_members.clone();
        registry_members.retain(|_, at| at != server);
        if registry_members.is_empty() {
            Err(format!("{server} is the last registry member; add another machine first"))
        } else if !self.is_majority_there(&registry_members, None) {
            Err(format!(
                "without {server}, too few registry members would be reachable; first start or \
                 remove the ones that are not responding"
            ))
        } else if registry_members.contains_key(&self.disk_id()) {
            Ok(MembershipChange::Possible)
        } else {
            Ok(MembershipChange::RemovesLeader)
        }
    }
}

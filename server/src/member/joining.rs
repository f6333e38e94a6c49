//! The first start, and how servers are added, removed and replaced later.
//!
//! A registry is founded only if every configured server is running and empty. Each server is asked twice: first for
//! its disk id, and then for a promise from exactly that disk. A server that finds an existing registry, or is called
//! by one, asks to join it.

use std::collections::BTreeSet;

use quorate_protocol::ids::ClusterId;
use quorate_protocol::ids::DiskId;
use quorate_protocol::rpc::registry::{AdminCommand, SERVERS_MAX};
use quorate_protocol::time::Millis;

use super::message::PeerStatus;
use super::record::{Accepted, Step};
use super::{Peer, PeerAddress, RegistryMember, Role};
use crate::core::effect::StopReason;
use crate::core::event::Event as CoreEvent;
use crate::core::state::RegistryMembers;
use crate::core::state::State;

/// The time that a server waits before it founds a registry, if it is the only server in its list. The server may
/// belong to a cluster that has since grown, and may have lost its disk. That cluster's leader then contacts it within
/// this time.
const LISTEN_FIRST: Millis = Millis(300);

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
    /// Founds a registry, if this is the first of the configured servers and all others are ready.
    pub(super) fn found_registry(&mut self) {
        let start = &self.start;
        let has_data = start.node_cluster.is_some() || self.may_have_data();
        if has_data || start.servers.iter().min() != Some(&start.address) {
            return;
        }
        let listens = start.servers.len() == 1 && self.now < self.started + LISTEN_FIRST;
        if listens || !self.found_servers.is_empty() {
            return;
        }
        let mut registry_members =
            RegistryMembers::from([(start.record.disk_id, start.address.clone())]);
        let mut with_nodes = BTreeSet::from_iter(start.has_node.then(|| start.address.clone()));
        for address in start.servers.iter().filter(|at| **at != start.address) {
            let place = PeerAddress { disk_id: DiskId::default(), address: address.clone() };
            let seen = self.peers.get(&place).and_then(|peer| peer.seen.as_ref());
            let Some((at, seen)) = seen else { return };
            let has_data = seen.cluster.is_some() || seen.may_have_data;
            if has_data || self.now >= *at + self.suspect_after() {
                return;
            }
            registry_members.insert(seen.disk_id, address.clone());
            with_nodes.extend(seen.has_node.then(|| address.clone()));
        }
        if registry_members.len() == start.servers.len() {
            let mut state = start.new.clone();
            state.found(registry_members, &with_nodes);
            self.start_campaign(Box::new(Accepted { step: Step::default(), state }));
        }
    }

    /// Returns whether an empty cluster might hide data that a recovery could keep.
    pub(super) fn may_have_data(&self) -> bool {
        self.start.has_retired_data || self.obstacle.is_some()
    }

    /// Handles a `state` that was meant for the server that had this address before. Such a message proves that a
    /// registry exists. If this server has no state, it contacts the listed servers instead of founding a new registry.
    pub(super) fn learn_servers(&mut self, state: &State) {
        let is_empty = self.start.record.accepted.is_none();
        if is_empty && self.start.servers.len() == 1 {
            self.found_servers = state.servers.iter().cloned().collect();
        }
    }

    /// Handles a peer's status while this server is empty. If the peer follows a leader, records the peer's cluster as
    /// the cluster of the local node, because that node will register there and store its data. This server then never
    /// helps to found another cluster, even if that registry is lost.
    pub(super) fn note_registry(&mut self, seen: &PeerStatus) {
        let is_empty = self.start.record.accepted.is_none();
        // Skip this if the peer already lists this server as a member. That happens while a registry is being founded,
        // before this server has received its first state.
        if is_empty && self.start.has_node && seen.leader.is_some() && !seen.is_registry_member {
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
        if is_only_server && self.start.servers.len() == 1 && !is_predecessor {
            self.immediate.push(super::Effect::Stop(StopReason::SecondCluster(theirs)));
        }
    }

    /// Returns whether this server has never had a registry. One with retired data waits for a recovery.
    pub(super) fn is_at_first_start(&self) -> bool {
        self.start.record.accepted.is_none() && !self.start.has_retired_data
    }

    /// Stops if another server was configured to found a registry with different servers.
    pub(super) fn check_servers(&mut self, theirs: &[String]) {
        let mine = &self.start.servers;
        let knows_one = |peer: &Peer| {
            peer.seen.as_ref().is_some_and(|(_, seen)| seen.cluster.is_some() || seen.may_have_data)
        };
        let is_new = self.is_at_first_start() && !self.peers.values().any(knows_one);
        if is_new && !mine.is_empty() && !theirs.is_empty() && mine != theirs {
            let reason = StopReason::OtherRegistryMembers(mine.join(","), theirs.join(","));
            self.immediate.push(super::Effect::Stop(reason));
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

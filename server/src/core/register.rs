//! Registration: checks the identity of a node, and whether it lost data that it had acknowledged.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::rpc::appoint::Announcement;
use quorate_protocol::rpc::registry::{Identity, RegisterRequest, Registered, RegistryError};
use quorate_protocol::view::{Members, NODES_MAX, Registration};

use super::election::{Cause, Election};
use super::state::{Ended, Kind};
use super::survey::Fitness;
use super::{ADDRESS_BYTES_MAX, Core};

impl Core {
    /// Registers a node. Each process registers once, but the call may arrive more than once.
    pub(super) fn register(
        &mut self,
        registering: RegisterRequest,
    ) -> Result<Registered, RegistryError> {
        check_address(&registering.address)?;
        self.check_reachable(&registering.address)?;
        if registering.disk_id == DiskId::default() {
            let why = "a node needs a disk id other than zero".to_owned();
            return Err(RegistryError::BadProposal { why });
        }
        let node = match &registering.identity {
            Some(identity) => self.check_identity(identity, &registering)?,
            None => match self.node_of_disk(&registering) {
                // The reply to the node's first registration was lost.
                Some(node) => node,
                None => return self.admit(registering),
            },
        };
        if self.state.processes.get(&node) == Some(&registering.process) {
            // This is a repeated call, which may be late. Its log position may be outdated, so it does not prove data
            // loss. A process also repeats the call when it has loaded another certificate.
            if self.state.directory[&node].certificate != registering.certificate {
                let known = self.change().directory.get_mut(&node).expect("recognised above");
                known.certificate = registering.certificate;
            }
            return Ok(self.registered(node));
        }
        self.challenge(node, &registering)?;
        self.update_addresses(node, &registering);
        let lost = self.lost_data(node, registering.identity.as_ref());
        if lost {
            self.mark(node);
        }
        self.last_contact.insert(node, self.now);
        // A process that never learned its node id has coordinated nothing.
        self.came_back(node, registering.identity.is_some() || lost);
        Ok(self.registered(node))
    }

    /// Requires a new process to send back a random number, to prove that it is still running. If this server was
    /// paused, a queued registration may come from a process that has died since. The log position in that registration
    /// is outdated, and would look like data loss.
    fn challenge(
        &mut self,
        node: NodeId,
        registering: &RegisterRequest,
    ) -> Result<(), RegistryError> {
        let RegisterRequest { process, proof, .. } = *registering;
        if self.challenges.get(&node) == Some(&(process, proof)) {
            self.challenges.remove(&node);
            return Ok(());
        }
        // If the process calls again without the number, it gets the same number.
        let asked = self.challenges.get(&node).filter(|(asked, _)| *asked == process);
        let proof = asked.map(|(_, proof)| *proof);
        let proof = proof.unwrap_or_else(|| self.rng.next_u64());
        self.challenges.insert(node, (process, proof));
        Err(RegistryError::Prove { proof })
    }

    /// Refuses a node's loopback address if the servers run on other machines, because they could not reach it.
    fn check_reachable(&self, address: &str) -> Result<(), RegistryError> {
        let is_local = |address: &str| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            host == "localhost" || host == "[::1]" || host.starts_with("127.")
        };
        let servers = &self.state.servers;
        let is_elsewhere = |server: &String| {
            let unspecified = server.starts_with("0.0.0.0:") || server.starts_with("[::]:");
            !is_local(server) && !unspecified
        };
        if !is_local(address) || servers.is_empty() || !servers.iter().all(is_elsewhere) {
            return Ok(());
        }
        Err(RegistryError::BadProposal {
            why: format!(
                "{address} is reachable only from its own machine, but the servers run on other \
                 machines: {}; set --advertise to an address that they can reach",
                servers.iter().cloned().collect::<Vec<_>>().join(", ")
            ),
        })
    }

    /// Checks the identity of a returning node.
    fn check_identity(
        &mut self,
        identity: &Identity,
        registering: &RegisterRequest,
    ) -> Result<NodeId, RegistryError> {
        let node = identity.node;
        if identity.cluster != self.state.cluster {
            let mine = self.state.cluster;
            let theirs = identity.cluster;
            return Err(RegistryError::OtherCluster { mine, theirs });
        }
        let epoch = identity.promised.epoch.max(identity.position.epoch);
        self.check_epoch(epoch)?;
        let next = self.state.next_node;
        if node >= next {
            self.stop(format!(
                "node {node}, but the next id that this server would issue is {next}"
            ));
            return Err(RegistryError::LostState { epoch });
        }
        let Some(known) = self.state.directory.get(&node) else {
            return Err(RegistryError::UnknownNode { node });
        };
        if known.disk_id != registering.disk_id {
            let bound = known.disk_id;
            let offered = registering.disk_id;
            return Err(RegistryError::OtherDisk { node, bound, offered });
        }
        Ok(node)
    }

    fn node_of_disk(&self, registering: &RegisterRequest) -> Option<NodeId> {
        let mut nodes = self.state.directory.iter();
        nodes.find(|(_, known)| known.disk_id == registering.disk_id).map(|(node, _)| *node)
    }

    /// Registers a new node, under the id that is reserved for its address, or else under a new id.
    fn admit(&mut self, registering: RegisterRequest) -> Result<Registered, RegistryError> {
        if self.state.directory.len() >= NODES_MAX && !self.remove_replaced() {
            return Err(RegistryError::BadProposal {
                why: format!(
                    "the limit of {NODES_MAX} registered nodes has been reached; start this node \
                     with the data directory of a node that is not running"
                ),
            });
        }
        let state = self.change();
        let before = state.directory.at(&registering.address);
        let before = before.filter(|node| !state.directory.is_removed(node));
        let expected = before.iter().find(|node| state.directory[node].is_expected());
        // A node that replaces another counts towards the cluster size in its place.
        let mut counted = false;
        for (_, known) in state.directory.iter_mut().filter(|(node, _)| before.contains(**node)) {
            counted |= std::mem::take(&mut known.counted);
        }
        let RegisterRequest { address, public_address, disk_id, certificate, .. } = registering;
        let registration = Registration {
            address,
            public_address,
            disk_id,
            counted,
            certificate,
            ..Registration::default()
        };
        let node = match expected {
            Some(node) => {
                state.directory.insert(node, registration);
                node
            }
            None => state.add_node(registration),
        };
        state.processes.insert(node, registering.process);
        self.last_contact.insert(node, self.now);
        self.came_back(node, false);
        Ok(self.registered(node))
    }

    /// Frees a slot in a full directory by removing one node. The candidates are non-members whose address now belongs
    /// to a newer node. Removes the candidate that has been silent longest, and returns whether there was one.
    fn remove_replaced(&mut self) -> bool {
        let needed = self.state.members_of_views();
        let directory = &self.state.directory;
        let nodes = directory.keys().copied();
        let unneeded = nodes.filter(|it| !needed.contains(*it) && !directory[it].counted);
        let replaced = unneeded.filter(|it| directory.is_replaced(*it));
        let Some(node) = replaced.min_by_key(|node| self.last_contact.get(node)) else {
            return false;
        };
        self.remove(node);
        true
    }

    /// Removes obsolete nodes from the directory once no view contains them. A node is obsolete if the operator removed
    /// it, or if its machine lost its disk and is now a member under a new node id.
    pub(super) fn remove_unneeded(&mut self) {
        let members = self.state.members();
        let directory = &self.state.directory;
        let needed = self.state.members_of_views();
        let of_members: BTreeMap<&String, NodeId> =
            members.iter().filter_map(|it| Some((&directory.get(&it)?.address, it))).collect();
        let is_unneeded = |(node, known): &(&NodeId, &Registration)| {
            let has_successor = of_members.get(&known.address).is_some_and(|it| it > *node);
            let replaced = has_successor && !known.counted;
            !needed.contains(**node) && (replaced || known.removed)
        };
        let nodes: Vec<_> = directory.iter().filter(is_unneeded).map(|(node, _)| *node).collect();
        for node in nodes {
            self.remove(node);
        }
    }

    fn remove(&mut self, node: NodeId) {
        self.last_contact.remove(&node);
        self.challenges.remove(&node);
        let state = self.change();
        state.processes.remove(&node);
        let removed = state.directory.remove(&node).filter(|known| known.removed);
        // Revoke the certificate only now, because the node's data may have been needed until now. Do not revoke it if
        // another machine has the same certificate.
        if let Some(serial) = removed.and_then(|known| known.certificate)
            && state.directory.values().all(|known| known.certificate != Some(serial))
        {
            // If the list is full, `quorate certs revoke` says what to do.
            let _ = state.settings.revoke(serial);
        }
    }

    /// Stores the current addresses and the new process of a returning node.
    fn update_addresses(&mut self, node: NodeId, registering: &RegisterRequest) {
        self.restarted = self.restarted.with(node);
        let state = self.change();
        let known = state.directory.get_mut(&node).expect("recognised above");
        known.address.clone_from(&registering.address);
        known.public_address.clone_from(&registering.public_address);
        known.certificate = registering.certificate;
        state.processes.insert(node, registering.process);
    }

    /// Whether a returning node lost data that it had acknowledged: either the node reports the loss, or its position
    /// is below its floor.
    fn lost_data(&self, node: NodeId, identity: Option<&Identity>) -> bool {
        let floor = self.state.directory[&node].floor;
        identity.map_or(floor > EntryId::ZERO, |it| it.lost_data || it.position < floor)
    }

    /// Handles a known node that has registered again. `must_step_down` means that the node restarted or lost data, so
    /// it cannot continue any epoch that it coordinated.
    fn came_back(&mut self, node: NodeId, must_step_down: bool) {
        let proposed = self.state.proposed.as_ref();
        let was_proposed = proposed.is_some_and(|it| it.view.coordinator == node) && must_step_down;
        let active = self.state.active.as_ref();
        let was_active = active.is_some_and(|view| view.coordinator == node) && must_step_down;
        if was_proposed {
            self.withdraw();
        }
        if was_active {
            self.change().ended = Some(Ended::Restarted);
        }
        let may_start = |it: &Option<Fitness>| matches!(it, None | Some(Fitness::Fit));
        let is_choosing =
            self.election.as_ref().is_some_and(|it| it.answers.values().any(may_start));
        let has_machines = self.first_nodes > 1
            || self.state.directory.values().any(Registration::delays_first_view);
        if self.state.active.is_some() {
            // If another node's proposal is pending, no election is needed, because that node's takeover ends the old
            // epoch.
            if (was_proposed || was_active) && self.state.proposed.is_none() {
                self.elect(Election::new(Cause::Vacant, self.now));
            } else {
                self.retry_survey();
            }
        } else if self.state.proposed.is_none() && (has_machines || is_choosing) {
            // The first view needs enough of the machines.
            self.find_first_coordinator(None);
        } else if self.state.proposed.is_none() {
            // Without any view, the first node to register starts one.
            self.election = None;
            self.propose([node].into_iter().collect::<Members>(), node, Kind::First);
            self.appoint();
        }
    }

    /// Tells a node whether it still belongs to the cluster, and repeats the announcement that it may have missed.
    pub(super) fn check_in(&self, node: NodeId) -> Result<Announcement, RegistryError> {
        let was_removed = node < self.state.next_node && !self.state.directory.contains_key(&node);
        if was_removed { Err(RegistryError::UnknownNode { node }) } else { Ok(self.announcement()) }
    }

    fn registered(&self, node: NodeId) -> Registered {
        Registered {
            cluster: self.state.cluster,
            node,
            settings: self.state.settings.clone(),
            nodes: self.state.directory.clone(),
            active: self.state.active.clone(),
            newest: self.state.newest,
            lost_data: self.state.has_lost_data(node),
        }
    }
}

pub(super) fn check_address(address: &str) -> Result<(), RegistryError> {
    let port = address.rsplit_once(':').and_then(|(host, port)| {
        (!host.is_empty() && address.len() <= ADDRESS_BYTES_MAX)
            .then(|| port.parse::<u16>().ok())?
    });
    match port {
        Some(port) if port > 0 => Ok(()),
        _ => {
            let shown: String = address.chars().take(80).collect();
            Err(RegistryError::BadProposal {
                why: format!(
                    "'{}' is not an address that other machines can connect to; advertise one of \
                     the form HOST:PORT",
                    shown.escape_debug()
                ),
            })
        }
    }
}

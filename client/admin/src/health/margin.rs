//! Computes how many failures a cluster tolerates.
//!
//! The figures are conservative, because scripts wait for them before they take the next machine down. A server counts
//! only once it votes. A node counts only once it is a member, responds and has its data.

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{RegistryMemberStatus, ServerStatus};
use quorate_protocol::units::counted;
use quorate_protocol::view::{Members, View};

use super::Health;

impl Health {
    /// Returns how many arbitrary machines can fail right now without an outage or data loss.
    pub fn may_lose(&self) -> usize {
        self.serving_view().map_or(0, |view| self.spare_servers().min(self.spare_nodes(view)))
    }

    /// Describes [`may_lose`](Self::may_lose) and the number of machines in words. During an outage, gives only the
    /// number of machines.
    pub fn tolerance(&self) -> String {
        let Some(server) = self.server() else {
            return "unknown: no server answers".to_owned();
        };
        // In a new or recovering cluster, the registry does not know yet which machines store data.
        if server.active.is_none() {
            return "unknown until the cluster has a coordinator".to_owned();
        }
        let with_node = servers_with_node(server);
        // A machine that a recovery has not reached is listed, but nothing is known about it.
        let is_unknown = |it: &&RegistryMemberStatus| {
            !it.heard && !it.votes && server.nodes.beside(&it.address).is_empty()
        };
        let without_node =
            server.servers.len() - with_node - server.servers.iter().filter(is_unknown).count();
        let has_separate_servers = with_node == 0 && without_node > 0;
        let size = match without_node {
            0 => counted(server.size, "machine"),
            _ if has_separate_servers => {
                format!("{} and {}", counted(server.size, "node"), counted(without_node, "server"))
            }
            _ => format!(
                "{} with data and {}",
                counted(server.size, "machine"),
                counted(without_node, "witness")
            ),
        };
        let Some(view) = self.serving_view() else { return size };
        let is_unknown = self.reach_finding().is_some() && self.degraded().is_none();
        let tolerated = match self.may_lose() {
            0 if is_unknown => "this client cannot determine the fault tolerance".to_owned(),
            // Without a registry, no election can replace a coordinator that fails.
            _ if server.is_leaderless() => "tolerates no failures".to_owned(),
            _ if has_separate_servers => self.tolerance_by_role(view),
            0 => self.tolerance_outside_registry(server, view),
            count => format!("tolerates {}", counted(count, "failure")),
        };
        format!("{size}; {tolerated}")
    }

    /// Describes the fault tolerance of a cluster whose servers and nodes are separate processes.
    fn tolerance_by_role(&self, view: &View) -> String {
        let nodes = match self.spare_nodes(view) {
            0 => "no node failures".to_owned(),
            count => counted(count, "node failure"),
        };
        match self.spare_servers() {
            0 => {
                let server =
                    if self.registry_members().len() == 1 { "the server" } else { "a server" };
                format!(
                    "tolerates {nodes}; if {server} fails, reads and writes continue, but no new \
                     coordinator can be elected"
                )
            }
            count => format!("tolerates {nodes} and {}", counted(count, "server failure")),
        }
    }

    /// Describes the fault tolerance of a cluster in which some machines must not fail. The cluster may still tolerate
    /// the failure of machines that do not vote in the registry.
    fn tolerance_outside_registry(&self, server: &ServerStatus, view: &View) -> String {
        let votes = |node| {
            let mut voters = server.servers.iter().filter(|member| member.votes);
            voters.any(|member| server.nodes.beside(&member.address).contains(node))
        };
        let outside = self.present(view).iter().filter(|node| !votes(*node)).count();
        match self.spare_nodes(view).min(outside) {
            0 => "tolerates no failures".to_owned(),
            count => format!(
                "tolerates {}, but no failure of a registry member",
                counted(count, "failure")
            ),
        }
    }

    /// Returns whether the cluster stays available without the machine that runs this server and this node.
    pub fn can_do_without(&self, server: Option<&str>, node: Option<NodeId>) -> bool {
        let Some(view) = self.serving_view() else { return false };
        let votes = self
            .registry_members()
            .iter()
            .any(|it| it.votes && Some(it.address.as_str()) == server);
        let is_present = node
            .is_some_and(|node| self.present(view).contains(node) || self.is_out_of_reach(node));
        let needs_server = votes && self.spare_servers() == 0;
        let needs_node = is_present && self.spare_nodes(view) == 0;
        !needs_server && !needs_node
    }

    /// Describes what is missing if the cluster is available but cannot tolerate another failure. Returns `None` if
    /// nothing is missing, even if the cluster is too small to tolerate any failure.
    pub(super) fn degraded(&self) -> Option<String> {
        let view = self.serving_view()?;
        if self.server().is_some_and(ServerStatus::is_leaderless) {
            return Some(
                "the registry has no leader: until that is fixed, the cluster tolerates no further failure"
                    .to_owned(),
            );
        }
        // A fault in this client's own network does not make the cluster degraded.
        let is_cut_off = |member: &RegistryMemberStatus| {
            let beside = self.server().map(|server| server.nodes.beside(&member.address));
            member.heard
                && beside.is_some_and(|it| it.iter().any(|node| self.is_out_of_reach(node)))
        };
        let absent_servers =
            self.registry_members().iter().filter(|member| !member.votes && !is_cut_off(member));
        let absent_servers: Vec<_> = absent_servers.collect();
        let present = self.present(view);
        let nodes = self.found.nodes.iter().filter_map(|report| report.node);
        let is_absent = |node: &NodeId| !present.contains(*node) && !self.is_out_of_reach(*node);
        let absent_nodes: Vec<_> = nodes.filter(is_absent).collect();
        let spare_nodes =
            self.spare_of(view, present.len() + self.members_out_of_reach(view).len());
        let lacks_servers = !absent_servers.is_empty() && self.spare_servers() == 0;
        let lacks_nodes = !absent_nodes.is_empty() && spare_nodes == 0;
        if !lacks_servers && !lacks_nodes {
            if let Some(node) =
                self.cannot_reach_servers().iter().next().filter(|_| self.spare_nodes(view) == 0)
            {
                return Some(format!(
                    "{node} cannot reach the servers: until that is fixed, the cluster tolerates no further failure"
                ));
            }
            if spare_nodes > 0 {
                return None;
            }
            let (one, other) = self.broken_links(view).pop()?;
            return Some(format!(
                "{one} and {other} cannot reach each other: until that is fixed, the cluster tolerates \
                 no further failure"
            ));
        }
        // List a machine only once if both its server and its node are absent.
        let is_named = |member: &RegistryMemberStatus| {
            let beside = self.server().map(|server| server.nodes.beside(&member.address));
            beside.is_some_and(|nodes| nodes.iter().any(|node| absent_nodes.contains(&node)))
        };
        let missing: Vec<_> = absent_servers
            .into_iter()
            .filter(|member| !is_named(member))
            .map(|member| format!("the server at {}", member.address))
            .chain(absent_nodes.iter().map(ToString::to_string))
            .collect();
        let verb = if missing.len() == 1 { "is" } else { "are" };
        let of_what = if spare_nodes > 0 { " of a registry member" } else { "" };
        Some(format!(
            "{} {verb} down or catching up: until that is fixed, the cluster tolerates no further \
             failure{of_what}",
            missing.join(" and ")
        ))
    }

    /// Returns a data loss warning if the cluster has several machines but may acknowledge writes that are on only one.
    pub fn one_copy_risk(&self) -> Option<String> {
        let server = self.server().filter(|server| server.size > 1 && server.copies == 1)?;
        self.serving_view()?;
        // Two machines without a witness stop accepting writes if one fails, because the registry needs both.
        let is_pair = (server.size, server.servers.len(), servers_with_node(server)) == (2, 2, 2);
        let when = match self.has_one_copy() {
            true => "writes are currently stored on only one disk",
            false if is_pair => return None,
            false => {
                "while only one machine with data is running, writes are stored on only one disk"
            }
        };
        let why = if server.size > 2 { " (one_copy is on)" } else { "" };
        Some(format!("{when}, and are lost if that disk fails{why}"))
    }

    /// Whether the view has a single member.
    pub fn has_one_copy(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.members.len() == 1)
    }

    pub(super) fn serving_view(&self) -> Option<&View> {
        self.view.as_ref().filter(|_| !self.is_of_observers() && self.outage().is_none())
    }

    pub(super) fn registry_members(&self) -> &[RegistryMemberStatus] {
        self.server().map_or(&[], |server| &server.servers)
    }

    /// Returns the number of voting servers in excess of a majority.
    fn spare_servers(&self) -> usize {
        let votes = self.registry_members().iter().filter(|member| member.votes).count();
        votes.saturating_sub(self.registry_members().len() / 2 + 1)
    }

    /// Returns how many present members can fail while enough remain for a takeover and for the required number of
    /// copies.
    fn spare_nodes(&self, view: &View) -> usize {
        let can_vote = |node| !self.cannot_reach_servers().contains(node);
        self.spare_of(view, self.present(view).filter(can_vote).len())
    }

    /// Returns the nodes that cannot reach a server, although this client can.
    pub(super) fn cannot_reach_servers(&self) -> Members {
        let lost = self
            .current_nodes()
            .filter(|it| it.status.as_ref().is_ok_and(|it| it.has_lost_servers));
        lost.filter(|_| self.server().is_some()).filter_map(|it| it.node).collect()
    }

    fn spare_of(&self, view: &View, present: usize) -> usize {
        let copies = self.server().map_or(0, |server| server.copies as usize);
        let needed = view.members.takeover_quorum().max(copies);
        // Two members that cannot reach each other cannot form a quorum together, so each such pair counts as one
        // member.
        present.saturating_sub(needed + self.broken_links(view).len())
    }

    /// Returns the pairs of present members in which at least one member suspects that the other has failed.
    fn broken_links(&self, view: &View) -> Vec<(NodeId, NodeId)> {
        let present = self.present(view);
        let suspects =
            |one, other| self.status_of(one).is_some_and(|it| it.suspects.contains(&other));
        let pairs = present.iter().flat_map(|one| present.iter().map(move |other| (one, other)));
        let pairs = pairs.filter(|(one, other)| one < other);
        pairs.filter(|&(one, other)| suspects(one, other) || suspects(other, one)).collect()
    }

    /// Returns the members that respond, count towards write quorums and do not need a snapshot transfer.
    fn present(&self, view: &View) -> Members {
        let has_state = |node| self.status_of(node).is_some_and(|status| !status.needs_snapshot);
        view.members.filter(|node| has_state(node) && self.counts(view, node))
    }
}

/// Returns the number of registry members that have a node on the same machine.
fn servers_with_node(server: &ServerStatus) -> usize {
    server.servers.iter().filter(|member| !server.nodes.beside(&member.address).is_empty()).count()
}

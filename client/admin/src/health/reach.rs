//! Distinguishes a node that is down from a node that this client cannot reach.
//!
//! If this client connects to the cluster's advertised addresses, it treats an unresponsive node as down immediately.
//! It does not wait for the cluster, which takes a moment to detect a crash. If this client may have no route to the
//! node, it checks whether the responding processes still hear from the node. In both cases, only responding nodes
//! count for [`Health::may_lose`].

use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::ServerStatus;
use quorate_protocol::view::{Members, View};

use super::Health;

/// With the default settings, the registry leader hears of every live node three times in this interval.
pub(super) const HEARD_MS_MAX: u64 = 1_500;

/// The remedy if this client cannot reach a machine that may be running.
pub const CHECK_NETWORK: &str = kinds::MACHINE_UNREACHABLE.remedy;

/// Whether a node runs, as far as this client can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    Answers,
    /// The node does not respond to this client, but the cluster hears from it.
    Unreachable,
    Down,
    /// The node's state is unknown. It does not respond, but this client may have no route to it. No responding process
    /// knows whether it is running.
    Unknown,
}

impl Reach {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Answers => "answers",
            Self::Unreachable => "unreachable",
            Self::Down => "down",
            Self::Unknown => "unknown",
        }
    }
}

impl Health {
    pub fn reach(&self, node: NodeId) -> Reach {
        match self.is_heard(node) {
            _ if self.status_of(node).is_some() => Reach::Answers,
            _ if !self.may_lack_route => Reach::Down,
            Some(true) => Reach::Unreachable,
            Some(false) => Reach::Down,
            None => Reach::Unknown,
        }
    }

    /// Returns whether this client's network may be at fault, so that a missing response proves nothing.
    pub fn may_lack_route(&self) -> bool {
        self.may_lack_route
    }

    /// Returns whether the cluster itself hears from a node, or `None` if no responding process knows.
    pub fn is_heard(&self, node: NodeId) -> Option<bool> {
        if self.registered_nodes().next().is_some() {
            return Some(self.registered_nodes().any(|it| !it.suspects.contains(&node)));
        }
        let server = self.server()?;
        if self.leader_hears(node) {
            return Some(true);
        }
        // The registry leader learns about the other nodes from the coordinator. So a lack of reports shows that a node
        // is down only while the leader hears from the coordinator.
        if self.view.as_ref().is_some_and(|view| self.leader_hears(view.coordinator)) {
            return Some(false);
        }
        // Assume that the node is running if the server on the same machine is running.
        let beside = server.server_beside(&server.nodes.get(&node)?.address)?;
        server.servers.iter().find(|member| member.address == beside).map(|member| member.heard)
    }

    /// Returns true if this client cannot determine whether the cluster is available. [`outage`](Self::outage) then
    /// gives the reason.
    pub fn is_unknown(&self) -> bool {
        let Some(view) = &self.view else { return !self.reached() };
        if !self.may_lack_route || self.is_of_observers() {
            return false;
        }
        let has_no_word = self.is_out_of_reach(view.coordinator) && !self.serves_unseen(view);
        has_no_word && self.lost_majority().is_none()
    }

    /// Reports nodes that may be running even though they do not respond to this client.
    pub(super) fn reach_finding(&self) -> Option<Finding> {
        let unexplained = self.current_nodes().filter(|it| self.obstacle_at(&it.address).is_none());
        let nodes = unexplained.filter_map(|report| report.node);
        let names = nodes.filter(|node| self.is_out_of_reach(*node)).map(|node| node.to_string());
        let names = names.collect::<Vec<_>>().join(" and ");
        if names.is_empty() {
            let what = "this client reaches the cluster through a single machine, which may itself be \
                partitioned from the others";
            let finding = kinds::MACHINE_UNREACHABLE.found(what);
            let remedy = "check the status through another machine too";
            return self.may_see_a_minority().then(|| finding.remedy(remedy));
        }
        Some(kinds::MACHINE_UNREACHABLE.found(format!("this client cannot reach {names}")))
    }

    /// Returns whether this client may be seeing only a minority of the cluster: it connects through a tunnel, and the
    /// server that it reaches knows no registry leader.
    fn may_see_a_minority(&self) -> bool {
        self.found.is_outside && self.server().is_some_and(ServerStatus::is_leaderless)
    }

    /// Returns a message if the cluster is available, but this client cannot reach the coordinator or cannot confirm
    /// that another machine can be stopped. A health check must fail in that case.
    pub(super) fn unconfirmed(&self) -> Option<String> {
        let coordinator = self.serving_view()?.coordinator;
        if self.is_out_of_reach(coordinator) {
            return Some(format!(
                "the cluster is available, but this client cannot reach its coordinator, {coordinator}"
            ));
        }
        let what = self.reach_finding().filter(|_| self.may_lose() == 0)?.what;
        Some(format!("the cluster is available, but {what}, so do not stop another machine"))
    }

    /// Whether a node does not answer this client, and is not known to be down.
    pub(super) fn is_out_of_reach(&self, node: NodeId) -> bool {
        matches!(self.reach(node), Reach::Unreachable | Reach::Unknown)
    }

    /// The members that do not answer this client, and are not known to be down.
    pub(super) fn members_out_of_reach(&self, view: &View) -> Members {
        view.members.filter(|node| self.is_out_of_reach(node) && self.counts(view, node))
    }

    /// Whether the cluster hears a node that does not answer this client.
    pub(super) fn hears_a_silent_node(&self) -> bool {
        let silent = self.found.nodes.iter().filter(|report| report.status.is_err());
        let silent = silent.filter(|report| self.obstacle_at(&report.address).is_none());
        silent.filter_map(|report| report.node).any(|node| self.is_heard(node) == Some(true))
    }

    /// Returns whether the responding processes show that the coordinator is active even though this client cannot
    /// reach it.
    pub(super) fn serves_unseen(&self, view: &View) -> bool {
        let is_following = |it: &NodeStatus| {
            it.view.as_ref() == Some(view)
                && !it.is_behind
                && !it.suspects.contains(&view.coordinator)
        };
        let is_settled =
            self.server().is_some_and(|it| it.waiting_for.is_none() && it.proposed.is_none());
        let leader_confirms = is_settled && self.leader_hears(view.coordinator);
        let is_confirmed = leader_confirms || self.registered_nodes().any(is_following);
        let runs = |node| matches!(self.reach(node), Reach::Answers | Reach::Unreachable);
        let present = view.members.filter(|node| runs(node) && self.counts(view, node));
        let has_quorum = present.len() >= view.members.write_quorum();
        self.reach(view.coordinator) == Reach::Unreachable && is_confirmed && has_quorum
    }

    /// The answering nodes that exchange heartbeats with the others.
    fn registered_nodes(&self) -> impl Iterator<Item = &NodeStatus> {
        let all = self.found.nodes.iter().filter_map(|report| report.status.as_ref().ok());
        all.filter(|it| it.view.is_some() && !matches!(it.role, Role::Joining | Role::Observer))
    }

    fn leader_hears(&self, node: NodeId) -> bool {
        let leader = self.server().filter(|server| server.leads);
        let mut heard = leader.into_iter().flat_map(|server| &server.heard_ms_ago);
        heard.any(|(it, ms)| *it == node && *ms < HEARD_MS_MAX)
    }
}

//! The list of a cluster's findings: those that its processes report, and those that need the whole cluster.

use std::cmp::Reverse;

use quorate_client::ConnectError;
use quorate_protocol::finding::{Finding, Scope, kinds};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::{RegistryMemberStatus, ServerStatus};

use super::{Health, Obstacle, Reach, ShardsHealth};
use crate::events::listed;
use crate::{NoServer, NodeReport};

impl Health {
    /// Returns all problems of the cluster and of its other shards, the most severe first.
    #[must_use]
    pub fn findings(&self, shards: Option<&ShardsHealth>) -> Vec<Finding> {
        let mut all = Vec::from_iter(self.outage_finding());
        all.extend(self.registry_finding());
        all.extend(self.current_nodes().filter_map(|report| self.silence(report)));
        all.extend(self.cut_off());
        all.extend(self.absent_servers());
        all.extend(self.degraded().map(|what| kinds::NO_SPARE.found(what)));
        all.extend(self.unconfirmed().map(|what| kinds::MACHINE_UNCONFIRMED.found(what)));
        all.extend(self.reach_finding());
        let one_copy = self.one_copy_risk().filter(|_| self.has_one_copy());
        all.extend(one_copy.map(|what| kinds::ONE_COPY.found(what)));
        all.extend(self.reported());
        all.extend(self.configuration_findings());
        all.extend(self.backlog_findings());
        all.extend(self.observer_findings());
        all.extend(shards.into_iter().flat_map(ShardsHealth::findings));
        all.sort_by_key(|finding| Reverse(finding.severity));
        all
    }

    /// Returns the findings that the processes report about themselves.
    fn reported(&self) -> Vec<Finding> {
        let mut all: Vec<Finding> = Vec::new();
        let newest = self.newest_state();
        for report in &self.found.nodes {
            let Ok(status) = &report.status else { continue };
            // A stale state says nothing about the cluster, unless there is no better one.
            let is_recent = !status.is_behind || newest == Some(status);
            for finding in status.findings.iter().cloned() {
                match finding.scope {
                    Scope::Machine => all.push(finding.at(report.name())),
                    Scope::Cluster if is_recent && all.iter().all(|it| it.code != finding.code) => {
                        all.push(finding);
                    }
                    Scope::Cluster => {}
                }
            }
        }
        for (address, finding) in self.server().into_iter().flat_map(|server| &server.findings) {
            let mut of_node =
                self.nodes_beside(address).flat_map(|it| &it.status).flat_map(|it| &it.findings);
            if of_node.all(|it| it.code != finding.code) {
                all.push(finding.clone().at(format_args!("the server at {address}")));
            }
        }
        all
    }

    fn nodes_beside(&self, server: &str) -> impl Iterator<Item = &NodeReport> {
        let beside = self.server().map(|it| it.nodes.beside(server)).unwrap_or_default();
        self.current_nodes().filter(move |it| it.node.is_some_and(|node| beside.contains(node)))
    }

    /// Returns the coordinator's finding that the states differ.
    pub(super) fn disagreement(&self) -> Option<&Finding> {
        let coordinator = self.status_of(self.view.as_ref()?.coordinator)?;
        coordinator.findings.iter().find(|it| it.is(&kinds::STATES_DIFFER))
    }

    fn outage_finding(&self) -> Option<Finding> {
        let why = self.outage()?;
        if self.is_of_observers() {
            let what = format!("the observer is not following its cluster: {why}");
            return Some(kinds::OBSERVER_NOT_FOLLOWING.found(what));
        }
        if !self.reached() {
            let remedy = self.majority_remedy().unwrap_or(
                "list all machines in --server, and check the network to them; if they are down, see \
                 docs/runbooks/quorum-lost.md",
            );
            return Some(kinds::CLUSTER_UNKNOWN.found(why).remedy(remedy));
        }
        if self.is_unknown() {
            return Some(kinds::CLUSTER_UNKNOWN.found(why));
        }
        let finding =
            kinds::CLUSTER_UNAVAILABLE.found(format!("the cluster is unavailable: {why}"));
        if let Some(disagreement) = self.disagreement() {
            return Some(finding.remedy(disagreement.remedy.as_str()));
        }
        let has_stalled =
            |it: &NodeStatus| it.findings.iter().any(|it| it.is(&kinds::DISK_STALLED));
        let stalled = self.current_nodes().filter(|it| it.status.as_ref().is_ok_and(has_stalled));
        let stalled = listed(stalled.map(NodeReport::name));
        if !stalled.is_empty() && self.lost_majority().is_none() {
            let remedy =
                format!("check the stalled disk of {stalled}; see docs/runbooks/disk-problems.md");
            return Some(finding.remedy(remedy));
        }
        let leader = self.server().filter(|server| !server.is_leaderless() || self.is_unformed());
        let waits = leader.and_then(|server| server.waiting_for.as_deref());
        let waits = waits.map(|what| format!("the cluster is waiting for {what}"));
        let remedy = self.majority_remedy().map(str::to_owned).or(waits);
        Some(match remedy.or_else(|| self.start_silent_machines()) {
            Some(remedy) => finding.remedy(remedy),
            None => finding,
        })
    }

    /// Returns the usual remedy for an outage with the names of the machines, if any is known not to answer.
    fn start_silent_machines(&self) -> Option<String> {
        let nodes = self.current_nodes().filter(|it| it.status.is_err() && it.node.is_some());
        let nodes = nodes.map(|it| match self.machine_address(it) {
            address if address.is_empty() => it.name(),
            address => format!("{} at {address}", it.name()),
        });
        let servers = self.registry_members().iter().filter(|it| !it.heard);
        let servers = servers.filter(|it| self.nodes_beside(&it.address).next().is_none());
        let silent = listed(nodes.chain(servers.map(|it| format!("the server at {}", it.address))));
        (!silent.is_empty()).then(|| {
            format!(
                "start the machines that do not answer, or check the network to them: {silent}. Do not \
                 delete their data; see docs/runbooks/quorum-lost.md"
            )
        })
    }

    fn registry_finding(&self) -> Option<Finding> {
        let finding = match &self.found.server {
            Err(NoServer::OnlyObservers) => return None,
            // The outage says what a new cluster is waiting for.
            Ok(_) if self.is_unformed() => return None,
            Err(why @ NoServer::OnlyNodes) => {
                let remedy = "specify the addresses of the servers with --server";
                return Some(kinds::NO_SERVER.found(why.to_string()).remedy(remedy));
            }
            Err(NoServer::Unreachable(ConnectError::Unavailable { why })) => {
                kinds::NO_SERVER.found(format!("no server answers: {why}"))
            }
            Err(why) => kinds::NO_SERVER.found(format!("no server answers: {why}")),
            Ok((_, server)) if server.is_leaderless() => leaderless(server),
            Ok(_) => return None,
        };
        Some(match self.majority_remedy() {
            Some(remedy) => finding.remedy(remedy),
            None => finding,
        })
    }

    /// Reports the running machine that takes part in the most broken links between nodes.
    fn cut_off(&self) -> Option<Finding> {
        let lost = listed(self.cannot_reach_servers().iter().map(|node| node.to_string()));
        if !lost.is_empty() {
            let what =
                format!("{lost} cannot call the servers, and so cannot take part in an election");
            return Some(kinds::MACHINE_CUT_OFF.found(what));
        }
        let running =
            self.found.nodes.iter().filter_map(|it| Some((it.node?, it.status.as_ref().ok()?)));
        let running = Vec::from_iter(running.filter(|(_, status)| status.role != Role::Joining));
        let lost_by = |(node, status): &(NodeId, &NodeStatus)| {
            let others = running.iter().filter(|(other, theirs)| {
                status.suspects.contains(other) || theirs.suspects.contains(node)
            });
            (*node, Vec::from_iter(others.map(|(other, _)| other.to_string())))
        };
        let (node, others) = running.iter().map(lost_by).max_by_key(|(_, others)| others.len())?;
        // One broken link does not show which end is at fault. The nodes' own findings compare all their links.
        let mut reported = running.iter().flat_map(|(_, status)| &status.findings);
        if others.len() == 1 && reported.any(|it| it.is(&kinds::MACHINE_CUT_OFF)) {
            return None;
        }
        let what =
            format!("{node} is running, but calls between it and {} fail", others.join(" and "));
        (!others.is_empty()).then(|| kinds::MACHINE_CUT_OFF.found(what))
    }

    /// Reports the registry members that do not vote, except on machines whose node is reported.
    fn absent_servers(&self) -> Option<Finding> {
        let server = self.server().filter(|server| !server.is_leaderless())?;
        let is_absent = |member: &&RegistryMemberStatus| {
            !member.votes && self.nodes_beside(&member.address).all(|node| node.status.is_ok())
        };
        let absent: Vec<_> =
            server.servers.iter().filter(is_absent).map(|it| &*it.address).collect();
        (!absent.is_empty()).then(|| {
            kinds::SERVER_DOWN.found(format!(
                "these servers do not answer, or do not vote in the registry yet: {}",
                absent.join(", ")
            ))
        })
    }

    /// Reports a node that does not answer. Suggests removing it only if the cluster is available without it, and
    /// considers it down.
    fn silence(&self, report: &NodeReport) -> Option<Finding> {
        let why = report.status.as_ref().err()?.without_advice();
        let name = report.name();
        let what = format!("{name} does not answer: {why}");
        match self.obstacle_at(&report.address) {
            Some(Obstacle::EmptyDisk) => {
                let what = format!("{name} is running, but has lost its registry files");
                return Some(kinds::MACHINE_DISK_EMPTY.found(what));
            }
            Some(Obstacle::Rejected) => {
                let what = format!(
                    "a process answers at the address of {name}, but the connection was rejected: {why}"
                );
                return Some(kinds::MACHINE_REJECTED.found(what));
            }
            None => {}
        }
        // The servers know all machines, and can change the membership, only while they have a leader.
        let has_leader = self.server().is_some_and(|server| !server.is_leaderless());
        let Some(node) = report.node else {
            let kind = if has_leader { kinds::UNKNOWN_ADDRESS } else { kinds::MACHINE_DOWN };
            return Some(kind.found(what));
        };
        let finding = (self.reach(node) == Reach::Down).then(|| kinds::MACHINE_DOWN.found(what))?;
        let may_go = has_leader && self.outage().is_none() && self.is_heard(node) == Some(false);
        Some(match may_go {
            true => finding.remedy(
                "start the machine; if it is permanently lost or its certificate is revoked, use \
                 `quorate machine replace` or `quorate machine remove`; see docs/runbooks/machine-down.md",
            ),
            false => finding,
        })
    }
}

fn leaderless(server: &ServerStatus) -> Finding {
    let waiting = server.waiting_for.as_deref().unwrap_or_default();
    let what = format!("the registry has no leader, and is waiting for {waiting}");
    let finding = kinds::REGISTRY_LEADERLESS.found(what);
    match server.servers.iter().all(|member| member.heard) {
        true => finding.remedy("wait; if this persists, see docs/runbooks/recover.md"),
        false => finding,
    }
}

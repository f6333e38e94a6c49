//! The calls that any server answers, including the status of the other registry members.

use quorate_protocol::rpc::registry::{
    RegistryMemberStatus, RegistryRequest, RegistryResponse, SERVERS_MAX,
};
use quorate_protocol::seeded::SeededRng;

use super::record::Step;
use super::{PeerAddress, RegistryMember, Role};
use crate::core::Core;

impl RegistryMember {
    /// Answers a call that any server may answer, from the local state, which may be outdated.
    pub(super) fn answer_as_known(&mut self, request: RegistryRequest) -> RegistryResponse {
        let leading = match &mut self.role {
            Role::Leader(lead) => lead.core.as_mut(),
            _ => None,
        };
        let leads = leading.is_some();
        let mut answer = match leading {
            Some(core) => core.answer(request),
            None => {
                let state = self.start.record.state().unwrap_or(&self.start.new).clone();
                Core::new(state, SeededRng::new(0), self.now).answer(request)
            }
        };
        if let RegistryResponse::Status(status) = &mut answer {
            status.cluster = self.start.record.state().map(|it| it.cluster).unwrap_or_default();
            status.leads = leads;
            status.address.clone_from(&self.start.address);
            status.servers = self.servers();
            status.listed.clone_from(&self.start.servers);
            status.is_trial = self.start.is_trial;
            status.applicants = self.applicants();
            if !leads {
                status.waiting_for = self.leader().is_none().then(|| self.why_no_leader());
            }
        }
        answer
    }

    /// Returns the status of each server that should be a registry member.
    fn servers(&self) -> Vec<RegistryMemberStatus> {
        let is_heard = |address: &String| {
            let mut there = self.peers.iter().filter(|(place, _)| place.address == *address);
            *address == self.start.address
                || there.any(|(_, peer)| peer.last_answer.is_some_and(|at| self.is_recent(at)))
        };
        let known = self.start.record.state().map(|state| &state.servers);
        let configured = self.start.servers.iter().cloned().collect();
        let status = |address: &String| {
            let heard = is_heard(address);
            RegistryMemberStatus {
                address: address.clone(),
                heard,
                votes: heard && self.votes(address),
            }
        };
        known.unwrap_or(&configured).iter().take(SERVERS_MAX).map(status).collect()
    }

    /// Whether the server that responds at this address has the disk that the registry lists for the address.
    fn votes(&self, address: &String) -> bool {
        let registry_members = self.start.record.registry_members().into_iter().flatten();
        let mut there = registry_members
            .filter(|(disk_id, at)| self.moved.get(disk_id).unwrap_or(at) == address);
        let Some((&disk_id, _)) = there.next() else { return false };
        let peer = self.peers.get(&PeerAddress { disk_id, address: address.clone() });
        match (&self.role, peer) {
            _ if disk_id == self.disk_id() => true,
            (_, None) => false,
            (Role::Leader(_), Some(peer)) => {
                peer.step != Step::default() && self.confirmed_lately(disk_id)
            }
            (_, Some(peer)) => peer.seen.as_ref().is_some_and(|(_, seen)| seen.disk_id == disk_id),
        }
    }

    /// Explains why there is no leader.
    pub fn why_no_leader(&self) -> String {
        let servers = self.servers();
        let silent = servers.iter().filter(|it| !it.heard).map(|it| it.address.as_str());
        let silent: Vec<_> = silent.collect();
        match &self.start.record.accepted {
            None if self.start.has_retired_data => {
                "a recovery, because this machine has retired data; if none is running, run \
                 `quorate recover`"
                    .to_owned()
            }
            None if let Some(leader) = self.leader_address() => format!(
                "its admission to the running cluster at {leader}; if this is a new machine, run `quorate machine add {}` there",
                self.start.address
            ),
            None if self.start.node_cluster.is_some() => {
                "the servers of this cluster; if their disks are lost, run `quorate recover`"
                    .to_owned()
            }
            None if let Some(what) = &self.obstacle => what.clone(),
            None if self.is_called => {
                "the cluster that has called this machine; if most of its disks are lost, run `quorate recover`"
                    .to_owned()
            }
            None => "`quorate init` if this is a new cluster, or `quorate recover` if it has lost its disks"
                .to_owned(),
            Some(_) if self.start.record.is_empty() && servers.iter().any(|it| !it.votes) => {
                "all servers, because `quorate init` has not finished; start them, and run it again"
                    .to_owned()
            }
            Some(_) if silent.is_empty() => "the servers to elect a leader".to_owned(),
            Some(_) => format!(
                "a majority of the {} servers; no response from {}",
                servers.len(),
                silent.join(", ")
            ),
        }
    }
}

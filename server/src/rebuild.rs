//! Rebuilds the registry from the nodes' data, after the disks of its servers were lost.
//!
//! The rebuild queries every node twice. The first round checks that each node has restarted since the registry was
//! lost. A restarted node cannot be the coordinator, because there is no registry to appoint it. So after the first
//! round, the logs no longer change. The second round reads where each log ends. The first round cannot do that,
//! because a coordinator may still have been appending entries while it ran.

use std::collections::BTreeSet;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Incarnation};
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::settings::REVOKED_MAX;
use quorate_protocol::view::Registration;

/// Whether a node has restarted since its registry was lost, and has not registered with another registry.
#[must_use]
pub fn has_restarted(status: &NodeStatus) -> bool {
    status.role == Role::Joining
}

/// Returns the last entry of a node's log that a new registry may rely on.
#[must_use]
pub fn holds(status: &NodeStatus) -> EntryId {
    if status.lost_data || status.needs_snapshot { EntryId::ZERO } else { status.position }
}

/// Whether a node that lost data has applied an entry that no reliable log contains. The rebuild must then start a new
/// incarnation, like `abandon-data`. Otherwise, that node would keep a state that the new history contradicts.
#[must_use]
pub fn abandons_data(cluster: ClusterId, second_round: &[(String, NodeStatus)]) -> bool {
    let statuses = second_round.iter().map(|(_, it)| it).filter(|it| it.cluster == Some(cluster));
    let incarnation = statuses.clone().map(|it| it.incarnation).max();
    let newest = statuses.filter(|it| Some(it.incarnation) == incarnation);
    newest.clone().map(|it| it.applied).max() > newest.map(holds).max()
}

/// Builds the command that rebuilds the registry from the responses of the second round, each given with the node's
/// address. Nodes that belong to no cluster hold no data, and are left out.
#[must_use]
pub fn command(cluster: ClusterId, second_round: &[(String, NodeStatus)]) -> AdminCommand {
    let answers = || second_round.iter().filter(|(_, status)| status.cluster == Some(cluster));
    let incarnation = answers().map(|(_, it)| it.incarnation).max().unwrap_or_default();
    let epoch = answers().map(|(_, it)| it.promised.epoch).max().unwrap_or_default();
    let abandons = abandons_data(cluster, second_round);
    let register = |(address, status): &(String, NodeStatus)| {
        let floor = match status.incarnation == incarnation {
            _ if abandons => Registration::SOME_DATA,
            true => holds(status),
            false => EntryId::ZERO,
        };
        let address = address.clone();
        let disk_id = status.disk_id;
        let lost_data = status.lost_data && !abandons;
        // The node gives its public address when it registers.
        Some((
            status.node?,
            Registration {
                address,
                disk_id,
                floor,
                lost_data,
                certificate: status.certificate,
                ..Registration::default()
            },
        ))
    };
    let nodes = answers().filter_map(register).collect();
    let revoked: BTreeSet<_> = answers().flat_map(|(_, it)| it.revoked.iter().copied()).collect();
    let revoked = revoked.into_iter().take(REVOKED_MAX).collect();
    let incarnation = Incarnation(incarnation.0.saturating_add(abandons.into()));
    AdminCommand::Rebuild { cluster, incarnation, epoch, nodes, revoked }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::access::Serial;
    use quorate_protocol::entry_id::Promise;
    use quorate_protocol::ids::{DiskId, Epoch, Index, NodeId};

    use super::*;

    /// Rebuilds from a healthy node with five entries, and a damaged node that has applied `applied` entries.
    fn rebuild(applied: u64) -> (Incarnation, Vec<EntryId>) {
        let cluster = ClusterId::default();
        let status = |node, index, lost_data| {
            let position = EntryId { epoch: Epoch(1), index: Index(index) };
            let status = NodeStatus {
                cluster: Some(cluster),
                node: Some(NodeId(node)),
                position,
                applied: position,
                lost_data,
                ..NodeStatus::default()
            };
            (format!("node{node}"), status)
        };
        let statuses = [status(1, 5, false), status(2, applied, true)];
        let AdminCommand::Rebuild { incarnation, nodes, .. } = command(cluster, &statuses) else {
            panic!("it is not a rebuild");
        };
        (incarnation, nodes.iter().map(|(_, known)| known.floor).collect())
    }

    #[test]
    fn a_rebuild_starts_a_new_incarnation_if_a_damaged_node_has_applied_more() {
        let best = EntryId { epoch: Epoch(1), index: Index(5) };
        assert_eq!(rebuild(5), (Incarnation(0), vec![best, EntryId::ZERO]));
        assert_eq!(rebuild(6), (Incarnation(1), vec![Registration::SOME_DATA; 2]));
    }

    #[test]
    fn only_a_node_that_has_not_registered_counts_as_restarted() {
        let has_restarted = |role| has_restarted(&NodeStatus { role, ..NodeStatus::default() });
        assert!(has_restarted(Role::Joining));
        assert!(!has_restarted(Role::Coordinator));
    }

    /// Returns the address and status of a healthy node of the second incarnation, which has applied its whole log.
    fn healthy(node: u8, index: u64) -> (String, NodeStatus) {
        let position = EntryId { epoch: Epoch(1), index: Index(index) };
        let status = NodeStatus {
            cluster: Some(ClusterId(7)),
            incarnation: Incarnation(1),
            node: Some(NodeId(node.into())),
            disk_id: DiskId(node.into()),
            certificate: Some(Serial([node; 16])),
            position,
            applied: position,
            ..NodeStatus::default()
        };
        (format!("node{node}"), status)
    }

    #[test]
    fn a_rebuild_relies_only_on_intact_logs_of_the_newest_incarnation() {
        let mut statuses = [(1, 5), (2, 4), (3, 4), (4, 9), (5, 9)].map(|(n, i)| healthy(n, i));
        statuses[0].1.revoked = vec![Serial([9; 16])];
        statuses[1].1.lost_data = true;
        statuses[1].1.promised = Promise { epoch: Epoch(3), coordinator: NodeId(2) };
        statuses[2].1.needs_snapshot = true;
        statuses[3].1.incarnation = Incarnation(0);
        statuses[4].1.cluster = Some(ClusterId(8));
        let registered = |node: u8, floor, lost_data| {
            let known = Registration {
                address: format!("node{node}"),
                disk_id: DiskId(node.into()),
                certificate: Some(Serial([node; 16])),
                floor,
                lost_data,
                ..Registration::default()
            };
            (NodeId(node.into()), known)
        };
        let expected = AdminCommand::Rebuild {
            cluster: ClusterId(7),
            incarnation: Incarnation(1),
            epoch: Epoch(3),
            nodes: vec![
                registered(1, statuses[0].1.position, false),
                registered(2, EntryId::ZERO, true),
                registered(3, EntryId::ZERO, false),
                registered(4, EntryId::ZERO, false),
            ],
            revoked: vec![Serial([9; 16])],
        };
        assert_eq!(command(ClusterId(7), &statuses), expected);
    }
}

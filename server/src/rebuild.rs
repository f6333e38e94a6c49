//! Rebuilds the registry from the nodes' data, after the disks of its servers were lost.
//!
//! The rebuild queries every node twice. The first round checks that each node has restarted since the registry was
//! lost. A restarted node cannot be the coordinator, because there is no registry to appoint it. So after the first
//! round, the logs no longer change. The second round reads where each log ends. The first round cannot do that,
//! because a coordinator may still have been appending entries while it ran.

use std::collections::BTreeSet;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::ClusterId;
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
    if status.lost_data || status.needs_copy { EntryId::ZERO } else { status.position }
}

/// Builds the command that rebuilds the registry from the responses of the second round, each given with the node's
/// address. Nodes that belong to no cluster hold no data, and are left out.
#[must_use]
pub fn command(cluster: ClusterId, second_round: &[(String, NodeStatus)]) -> AdminCommand {
    let answers = || second_round.iter().filter(|(_, status)| status.cluster == Some(cluster));
    let incarnation = answers().map(|(_, it)| it.incarnation).max().unwrap_or_default();
    let epoch = answers().map(|(_, it)| it.promised.epoch).max().unwrap_or_default();
    let register = |(address, status): &(String, NodeStatus)| {
        let counts = status.incarnation == incarnation;
        let floor = if counts { holds(status) } else { EntryId::ZERO };
        let address = address.clone();
        let disk_id = status.disk_id;
        let lost_data = status.lost_data;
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
    AdminCommand::Rebuild { cluster, incarnation, epoch, nodes, revoked }
}

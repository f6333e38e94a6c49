//! The table of `quorate status`: one line for each machine.
//!
//! The cluster tracks servers and nodes, not machines. A machine is a server together with the node on the next port,
//! or only one of the two. The table shows a machine under its server's address, which is the one in `--cluster`.

use quorate_admin::NodeReport;
use quorate_admin::health::{Health, Obstacle, Reach};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::RegistryMemberStatus;

use quorate_cli_io::output::table;

/// The state shown for a machine that does not respond. It is not used if this client's network may be at fault.
const DOWN: &str = "down";

/// The state shown if a process answers, but for example belongs to another cluster. A finding says why.
const REJECTS: &str = "rejects connections";

/// One machine.
pub(super) struct Row {
    node: Option<NodeId>,
    address: String,
    state: &'static str,
    role: Option<&'static str>,
    version: Option<String>,
    notes: Vec<String>,
}

impl Row {
    /// Returns whether the machine belongs to the cluster and is down.
    pub(super) fn is_down(&self) -> bool {
        self.state == DOWN
    }

    /// A machine without a known node.
    fn bare(address: &str, state: &'static str, role: Option<&'static str>) -> Self {
        let address = address.to_owned();
        Self { node: None, address, state, role, version: None, notes: Vec::new() }
    }
}

/// Returns a row for each machine: first those with a node, then registry members without a node, then given addresses
/// that the cluster does not know.
pub(super) fn rows(health: &Health) -> Vec<Row> {
    let (unknown, known): (Vec<_>, Vec<_>) =
        health.current_nodes().partition(|report| report.node.is_none() && report.status.is_err());
    let mut rows: Vec<_> = known.into_iter().map(|report| node_row(health, report)).collect();

    let has_row = |rows: &[Row], address: &str| rows.iter().any(|row| row.address == address);
    // If no registry member has a node on the next port, the servers run separately from the nodes.
    let is_combined = registry_members(health).iter().any(|member| has_row(&rows, &member.address));
    let role = if is_combined { "witness" } else { "server" };
    // In a new or recovering cluster, a machine may have a node that has not registered yet.
    let role = health.server().and_then(|server| server.active.as_ref()).map(|_| role);
    for member in registry_members(health) {
        if !has_row(&rows, &member.address) {
            let state = match (member.heard, member.votes) {
                (false, _) if health.obstacle_at(&member.address) == Some(Obstacle::Rejected) => {
                    REJECTS
                }
                (false, _) => DOWN,
                (true, false) => "joining",
                (true, true) => "up",
            };
            // A machine that a recovery has not reached is listed, but nothing is known about it.
            let role = role.filter(|_| member.heard || member.votes);
            rows.push(Row::bare(&member.address, state, role));
        }
    }
    for report in unknown {
        if !has_row(&rows, &report.address) {
            let notes = vec!["listed in --server, but does not answer".to_owned()];
            rows.push(Row { notes, ..Row::bare(&report.address, "unknown", None) });
        }
    }
    rows
}

pub(super) fn text(rows: &[Row]) -> String {
    let has_notes = rows.iter().any(|row| !row.notes.is_empty());
    let notes = if has_notes { "notes" } else { "" };
    let mut lines =
        vec![["machine", "address", "state", "role", "version", notes].map(String::from)];
    let or_dash = |cell: Option<&str>| cell.filter(|it| !it.is_empty()).unwrap_or("-").to_owned();
    lines.extend(rows.iter().map(|row| {
        [
            or_dash(row.node.map(|node| node.to_string()).as_deref()),
            or_dash(Some(&row.address)),
            row.state.to_owned(),
            or_dash(row.role),
            or_dash(row.version.as_deref()),
            row.notes.join("; "),
        ]
    }));
    table(&lines)
}

fn registry_members(health: &Health) -> &[RegistryMemberStatus] {
    health.server().map_or(&[], |server| &server.servers)
}

fn node_row(health: &Health, report: &NodeReport) -> Row {
    let row = Row { node: report.node, ..Row::bare(&health.machine_address(report), DOWN, None) };
    let mut notes = registry_notes(health, report);
    let Ok(status) = &report.status else {
        if health.obstacle_at(&row.address) == Some(Obstacle::EmptyDisk) {
            notes.push("running, but has lost its registry files".to_owned());
            return Row { state: "joining", notes, ..row };
        }
        let state = match report.node.map(|node| health.reach(node)) {
            _ if health.obstacle_at(&report.address) == Some(Obstacle::Rejected) => REJECTS,
            Some(Reach::Unreachable) => "unreachable from here",
            Some(Reach::Unknown) => "unknown",
            _ => DOWN,
        };
        return Row { state, notes, ..row };
    };
    if registry_members(health).iter().any(|member| member.address == row.address && !member.votes)
    {
        notes.push("does not vote in the registry yet".to_owned());
    }
    notes.extend(node_notes(health, status));
    let (state, role) = state_and_role(health, report.node, status);
    Row { state, role, version: Some(status.version.clone()), notes, ..row }
}

/// The state and the role of a node that answers.
fn state_and_role(
    health: &Health,
    node: Option<NodeId>,
    status: &NodeStatus,
) -> (&'static str, Option<&'static str>) {
    let Some(node) = node.filter(|_| status.role != Role::Joining) else {
        return ("joining", None);
    };
    if status.lost_data || status.needs_snapshot {
        return ("catching up", None);
    }
    let Some(view) = &health.view else { return ("up", None) };
    let coordinator = health.found.nodes.iter().find(|it| it.node == Some(view.coordinator));
    let coordinator = coordinator.and_then(|report| report.status.as_ref().ok());
    if node == view.coordinator {
        ("up", Some("coordinator"))
    } else if coordinator.is_some_and(|it| it.suspects.contains(&node)) {
        ("cut off", None)
    } else if view.members.contains(node) {
        ("up", Some("member"))
    } else {
        ("catching up", None)
    }
}

fn registry_notes(health: &Health, report: &NodeReport) -> Vec<String> {
    let Some((server, node)) = health.server().zip(report.node) else { return Vec::new() };
    let Some(known) = server.nodes.get(&node) else { return Vec::new() };
    let earlier = server.nodes.at(&known.address).without(node);
    let mut notes: Vec<_> = earlier.iter().map(|old| format!("replaces {old}")).collect();
    if known.removed {
        notes.push("being removed".to_owned());
    }
    notes
}

fn node_notes(health: &Health, status: &NodeStatus) -> Vec<String> {
    let mut notes = Vec::new();
    if status.lost_data {
        notes.push("lost acknowledged data".to_owned());
    }
    if status.needs_snapshot && status.node.is_some() {
        notes.push("receiving a snapshot".to_owned());
    }
    // List only suspected nodes that are running, which indicates a broken link. A machine that is down is reported in
    // its own row.
    let running = health.found.nodes.iter().filter(|it| it.status.is_ok()).filter_map(|it| it.node);
    let silent = running.filter(|node| status.suspects.contains(node));
    let silent: Vec<_> = silent.map(|node| node.to_string()).collect();
    if !silent.is_empty() {
        notes.push(format!("no heartbeat from {}", silent.join(", ")));
    }
    notes
}

#[cfg(test)]
mod tests {
    use quorate_admin::ClusterStatus;
    use quorate_protocol::rpc::registry::ServerStatus;
    use quorate_protocol::view::{Registration, View};

    use super::*;

    /// Creates the report of a node on `host`. A node without a role is unresponsive.
    fn node(id: u32, host: &str, role: Option<Role>) -> NodeReport {
        let version = "1.2.3".to_owned();
        let status = role.map(|role| NodeStatus { role, version, ..NodeStatus::default() });
        let status = status.ok_or(quorate_admin::NoStatus::NoAddress);
        NodeReport { node: Some(NodeId(id)), address: format!("{host}:4748"), status }
    }

    /// The table's lines, with single spaces. Node 1 coordinates, and node 2 is the other member.
    fn lines(registry_members: &[&str], nodes: Vec<NodeReport>, silent: &[&str]) -> Vec<String> {
        let members = [NodeId(1), NodeId(2)].into_iter().collect();
        let member = |host| RegistryMemberStatus {
            address: format!("{host}:4747"),
            heard: true,
            votes: true,
        };
        let register = |it: &NodeReport| {
            (it.node.unwrap(), Registration { address: it.address.clone(), ..Default::default() })
        };
        let server = ServerStatus {
            active: Some(View { coordinator: NodeId(1), members, ..View::default() }),
            servers: registry_members.iter().map(member).collect(),
            nodes: nodes.iter().map(register).collect(),
            ..ServerStatus::default()
        };
        let health = Health::of(ClusterStatus {
            cluster: None,
            server: Ok(("a:4747".to_owned(), server)),
            nodes,
            silent: silent
                .iter()
                .map(|at| ((*at).to_owned(), quorate_admin::NoStatus::NoAddress))
                .collect(),
            ..ClusterStatus::default()
        });
        let squeeze = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        text(&rows(&health)).lines().skip(1).map(squeeze).collect()
    }

    #[test]
    fn each_machine_has_one_line_and_one_address() {
        let nodes = vec![
            node(1, "a", Some(Role::Coordinator)),
            node(2, "b", Some(Role::Member)),
            // This node is not a registry member, and its server's address was given.
            node(3, "c", None),
            // This machine restarted with an empty disk.
            node(4, "d", None),
            node(5, "d", Some(Role::Learner)),
        ];
        let wanted = [
            "n1 a:4747 up coordinator 1.2.3",
            "n2 b:4747 up member 1.2.3",
            "n3 c:4747 down - -",
            "n5 d:4747 catching up - 1.2.3 replaces n4",
            "- w:4747 up witness -",
            "- old:4747 unknown - - listed in --server, but does not answer",
        ];
        assert_eq!(lines(&["a", "b", "d", "w"], nodes, &["c:4747", "old:4747"]), wanted);
    }

    #[test]
    fn a_dead_coordinator_is_down_and_separate_processes_have_their_own_lines() {
        let nodes = vec![node(1, "a", None), node(2, "b", Some(Role::Member))];
        let wanted = ["n1 a:4748 down - -", "n2 b:4748 up member 1.2.3", "- s:4747 up server -"];
        assert_eq!(lines(&["s"], nodes, &[]), wanted);
    }
}

//! Assesses the health of a cluster from the status reports of its processes.
//!
//! The epoch and the coordinator come from the newest *active* view that the server or any node reports. The node list
//! includes the nodes that any responding process reports, the nodes at the given addresses, and the members of the
//! view.
//!
//! [`Health::findings`] is the verdict. It is a pure function of the reports.
//!
//! * `findings`: the list of problems, and those of single machines.
//! * `problems`: groups the findings by their cause.
//! * `configuration`: lists, zones, clocks, security and versions.
//! * `reach`: decides whether an unresponsive node is down or only unreachable from this client.
//! * `obstacle`: machines that are running but cannot take part, so that starting them is no remedy.
//! * `margin`: how many failures the cluster tolerates.
//! * `backlog`: cursors that lag behind, and the counts of devices.
//! * `observers`: the progress of each observer.
//! * `shards`: the other shards, if the cluster is a shard.
//! * `address`: the address that identifies a machine.
//! * `json`: the JSON form of the report.

mod findings;
mod problems;
mod configuration;
mod reach;
mod obstacle;
mod margin;
mod backlog;
mod observers;
mod shards;
mod address;
mod json;

use std::time::{Duration, Instant};

use quorate_protocol::command::CursorInfo;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::registry::ServerStatus;
use quorate_protocol::units::counted;
use quorate_protocol::view::View;
use quorate_transport::boxed;

use quorate_client::router::{Cursors, Router};

use crate::Operator;
use crate::{ClusterStatus, NoStatus, NodeReport};

pub use observers::{Observer, ObserverState};
pub use obstacle::Obstacle;
pub use problems::Problem;
pub use reach::{CHECK_NETWORK, Reach};
pub use shards::{ShardHealth, ShardsHealth};

/// The delay before polling a coordinator again while it changes its view.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The state of the cluster at one moment.
#[derive(Clone, Debug)]
pub struct Health {
    pub found: ClusterStatus,
    /// The newest active view that any process reported.
    pub view: Option<View>,
    /// The observers that responded, or recently reported to a node that responded.
    pub observers: Vec<Observer>,
    /// The cursors that the caller is allowed to see. They are fetched only if a cursor needs attention.
    cursors: Vec<CursorInfo>,
    /// True if this client is outside the cluster's network, or has failed to reach a running node.
    may_lack_route: bool,
}

impl Health {
    /// Requests the status of every process, waiting at most `timeout` for each.
    ///
    /// A coordinator pauses for a few milliseconds while it adds or removes a member. That is not an outage, so this
    /// method retries.
    #[boxed]
    pub async fn take(client: &Router, timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        loop {
            let mut health = Self::of(Operator::new(client).status(timeout).await);
            if !health.takes_over() || Instant::now() >= deadline {
                if health.has_late_cursors() {
                    // If the caller lacks permission to list cursors, the finding omits their names.
                    health.cursors = Cursors::new(client).list(timeout).await.unwrap_or_default();
                }
                return health;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`take`](Self::take), but checks twice if a node appears to be down while the cluster still hears from it.
    /// The delay between the checks is long enough for the cluster to detect a crash. If the cluster still hears from
    /// the node afterwards, the fault is in the network between this client and the node.
    #[boxed]
    pub async fn diagnose(client: &Router, timeout: Duration) -> Self {
        // The extra time covers a node that has just crashed: its last message may still be in flight.
        let noticed_at = Instant::now() + Duration::from_millis(reach::HEARD_MS_MAX + 300);
        let first = Self::take(client, timeout).await;
        if first.may_lack_route || !first.hears_a_silent_node() {
            return first;
        }
        tokio::time::sleep_until(noticed_at.into()).await;
        let second = Self::take(client, timeout).await;
        Self { may_lack_route: second.hears_a_silent_node(), ..second }
    }

    /// Returns the status of the node with the most recent state, if any node has a state.
    pub fn newest_state(&self) -> Option<&NodeStatus> {
        let all = self.found.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        all.filter(|status| !status.needs_snapshot).max_by_key(|status| status.applied)
    }

    pub fn of(mut found: ClusterStatus) -> Self {
        let observers = observers::separate(&mut found);
        let view = newest_view(&found);
        let mut failures = found
            .silent
            .values()
            .chain(found.nodes.iter().filter_map(|it| it.status.as_ref().err()));
        let may_lack_route = found.is_outside
            || failures.any(|it| matches!(it, NoStatus::Call(error) if error.is_busy()));
        if observers::has_only_observers(&found) {
            return Self { found, view, observers, cursors: Vec::new(), may_lack_route };
        }
        if let Ok((_, server)) = &found.server {
            // The registry lists all servers, so any other unresponsive address is shown with the nodes.
            found.silent.retain(|at, _| !server.servers.iter().any(|member| member.address == *at));
            // A node may still list another node that has been removed.
            let is_removed = |node| !server.nodes.contains_key(&node) && server.leads;
            found.nodes.retain(|report| !report.node.is_some_and(is_removed));
            let silent = std::mem::take(&mut found.silent).into_iter();
            found.nodes.extend(silent.map(|(address, why)| NodeReport {
                node: None,
                address,
                status: Err(why),
            }));
        }
        for node in view.iter().flat_map(|view| view.members.iter()) {
            if !found.nodes.iter().any(|report| report.node == Some(node)) {
                let status = Err(NoStatus::NoAddress);
                let node = Some(node);
                let address = String::new();
                found.nodes.push(NodeReport { node, address, status });
            }
        }
        found.nodes.sort_by_key(|report| (report.node.is_none(), report.node));
        Self { found, view, observers, cursors: Vec::new(), may_lack_route }
    }

    /// Returns the reports of all nodes, except those whose machine now runs a node with another disk.
    /// A node that answers is kept, because the registry's view of its machine may be out of date.
    pub fn current_nodes(&self) -> impl Iterator<Item = &NodeReport> + Clone {
        let is_replaced = |node| self.server().is_some_and(|server| server.nodes.is_replaced(node));
        self.found
            .nodes
            .iter()
            .filter(move |it| it.status.is_ok() || !it.node.is_some_and(is_replaced))
    }

    /// Whether any process answered.
    pub fn reached(&self) -> bool {
        self.found.server.is_ok() || self.found.nodes.iter().any(|node| node.status.is_ok())
    }

    /// Returns whether the coordinator of the active view responds and is in a takeover.
    fn takes_over(&self) -> bool {
        self.view.as_ref().is_some_and(|view| self.role_of(view.coordinator) == Role::TakingOver)
    }

    /// Returns why the cluster is unavailable, or why its availability [is unknown](Self::is_unknown). Returns `None`
    /// if it is available. If only observers responded, returns why they are not following the cluster.
    pub fn outage(&self) -> Option<String> {
        if self.is_of_observers() {
            return self.observers_outage();
        }
        if self.is_unknown() {
            let why = if self.reached() {
                "this client cannot reach the coordinator, and no reachable process knows whether the \
                 coordinator is active"
            } else {
                "no machine has sent its status, so this client cannot tell whether the cluster is \
                 available"
            };
            return Some(why.to_owned());
        }
        let Some(view) = &self.view else {
            if self.is_unformed() {
                return Some("no cluster has formed on the machines that answer".to_owned());
            }
            return Some(
                self.lost_majority().unwrap_or_else(|| "there is no coordinator".to_owned()),
            );
        };
        let View { coordinator, members, .. } = view;
        if self.serves_unseen(view) {
            return None;
        }
        if self.role_of(*coordinator) != Role::Coordinator {
            let answers = self.status_of(*coordinator).is_some();
            let what = if answers { "is not ready" } else { "does not answer" };
            let blame = || format!("the coordinator, {coordinator}, {what}");
            return Some(self.lost_majority().unwrap_or_else(blame));
        }
        if self.disagreement().is_some() {
            return Some("no majority of the nodes has the same data".to_owned());
        }
        let present = members.iter().filter(|node| self.counts(view, *node)).count();
        let needed = members.write_quorum();
        (present < needed).then(|| {
            format!(
                "a quorum requires {needed}, but the coordinator can use only {present}",
                needed = counted(needed, "node")
            )
        })
    }

    /// Returns whether no process that answers has ever been in a view.
    fn is_unformed(&self) -> bool {
        self.view.is_none() && self.server().is_some_and(|server| server.nodes.is_empty())
    }

    /// Returns a message if too few nodes or servers respond to replace a coordinator.
    fn lost_majority(&self) -> Option<String> {
        let gone = |present: usize, all: usize, what: &str| {
            let verb = if present == 1 { "answers" } else { "answer" };
            format!("quorum is lost: only {present} of {all} {what} {verb}")
        };
        let nodes = self.current_nodes().filter_map(|report| report.node);
        let all = nodes.clone().count();
        let present = nodes.filter(|node| self.reach(*node) != Reach::Down).count();
        // Half of the nodes can be enough, as with two machines and a witness.
        if all > 1 && present * 2 < all {
            return Some(gone(present, all, "nodes"));
        }
        let server = self.server().filter(|server| server.is_leaderless())?;
        let registry_members = &server.servers;
        let heard =
            registry_members.iter().filter(|it| it.heard || it.address == server.address).count();
        (registry_members.len() > 1 && heard * 2 <= registry_members.len())
            .then(|| gone(heard, registry_members.len(), "servers"))
    }

    /// Returns whether this member counts towards write quorums. A member counts if it is registered, has not lost
    /// data, and is not suspected by the coordinator. If the member does not respond to this client, only the last
    /// condition is checked.
    fn counts(&self, view: &View, node: NodeId) -> bool {
        let coordinator = self.status_of(view.coordinator);
        !coordinator.is_some_and(|it| it.suspects.contains(&node))
            && self.status_of(node).is_none_or(|it| it.role != Role::Joining && !it.lost_data)
    }

    /// Returns the role that the node reports, or `Joining` if it does not respond.
    fn role_of(&self, node: NodeId) -> Role {
        self.status_of(node).map_or(Role::Joining, |status| status.role)
    }

    fn status_of(&self, node: NodeId) -> Option<&NodeStatus> {
        let mut reports = self.found.nodes.iter().filter(|report| report.node == Some(node));
        reports.find_map(|report| report.status.as_ref().ok())
    }

    /// The status of the server, if one answers.
    pub fn server(&self) -> Option<&ServerStatus> {
        self.found.server.as_ref().ok().map(|(_, server)| server)
    }
}

/// Returns the newest active view that any process reports.
fn newest_view(found: &ClusterStatus) -> Option<View> {
    let server = found.server.as_ref().ok().map(|(_, server)| server);
    let by_server = server.and_then(|server| server.active.clone());
    let by_nodes = found.nodes.iter().filter_map(|node| node.status.as_ref().ok()?.view.clone());
    by_server.into_iter().chain(by_nodes).max_by_key(|view| view.epoch)
}

#[cfg(test)]
mod tests;

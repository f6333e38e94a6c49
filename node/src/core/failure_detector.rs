//! Failure detection: decides which nodes are silent, which of them to report, and whom to vote for as coordinator.
//!
//! Alive means reachable. A node that keeps calling but answers no call is suspected too, although later than a silent one.

use std::collections::BTreeMap;

use quorate_coordinator::order::BATCH_ENTRIES_MAX;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::{RegistryRequest, Report};
use quorate_protocol::rpc::replica::NodeReport;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Directory, Members, View};

use super::effect::Effect;
use super::event::Arrival;

/// The shortest time between two reports of the same node.
pub const REPORT_INTERVAL_MIN: Millis = Millis(100);

/// The detector's knowledge of one other node.
#[derive(Clone, Debug)]
struct WatchedNode {
    /// When the node's last heartbeat arrived. Initially, when this node learned of it.
    heard_at: Moment,
    /// The node's address has refused a connection since `heard_at`.
    refused: bool,
    /// The time for which the node has called since it last answered.
    unanswered_for: Millis,
    /// The node's last heartbeat, or an empty one before the first arrives.
    beat: Beat,
    reported_at: Option<Moment>,
}

/// How ready a node is to take over.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    pub(super) position: EntryId,
    pub(super) is_catching_up: bool,
}

/// The failure detector. Stores the last heartbeat of each other node, and its arrival time.
#[derive(Clone, Debug, Default)]
pub struct FailureDetector {
    peers: BTreeMap<NodeId, WatchedNode>,
}

impl FailureDetector {
    /// Updates the watched nodes from the directory. A new node has the full timeout to send its first heartbeat.
    pub(super) fn learn_nodes(&mut self, now: Moment, me: Option<NodeId>, nodes: &Directory) {
        self.peers.retain(|node, _| nodes.contains_key(node));
        for node in nodes.keys().filter(|node| Some(**node) != me) {
            self.peers.entry(*node).or_insert_with(|| {
                let beat = Beat { state_bytes_max: u64::MAX, ..Beat::default() };
                WatchedNode {
                    heard_at: now,
                    refused: false,
                    unanswered_for: Millis(0),
                    beat,
                    reported_at: None,
                }
            });
        }
    }

    /// Records a heartbeat. Returns whether the node's `leaving` flag has changed.
    pub(super) fn heard(
        &mut self,
        now: Moment,
        beat: &Beat,
        arrival: Arrival,
        settings: &Settings,
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&beat.node) else { return false };
        // Silence does not count, so that a node that returns has time to answer.
        let passed = now.since(peer.heard_at).min(settings.suspect_after_ms);
        peer.unanswered_for = match arrival {
            Arrival::Call => Millis(peer.unanswered_for.0 + passed.0),
            Arrival::Answer => Millis(0),
        };
        peer.heard_at = now;
        peer.refused = false;
        std::mem::replace(&mut peer.beat, beat.clone()).leaving != beat.leaving
    }

    /// Records that a node's connection closed and its address refuses new connections.
    pub(super) fn refused(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.refused = true;
        }
    }

    /// Handles a new view. Members that are still silent will be reported again. A new member gets the full timeout,
    /// because the coordinator has just brought it up to date, and it must not be evicted for earlier silence.
    pub(super) fn view_changed(&mut self, now: Moment, before: &Members, members: &Members) {
        for (node, peer) in &mut self.peers {
            peer.reported_at = None;
            if members.contains(*node) && !before.contains(*node) {
                peer.heard_at = now;
                peer.refused = false;
                peer.unanswered_for = Millis(0);
            }
        }
    }

    /// Whether a node is suspected.
    pub(crate) fn suspects(&self, now: Moment, node: NodeId, settings: &Settings) -> bool {
        self.peers.get(&node).is_some_and(|peer| {
            let is_silent = now > peer.heard_at + settings.suspect_after_ms;
            peer.refused || is_silent || peer.unanswered_for > settings.unreachable_after()
        })
    }

    /// Whether a node has answered none of this node's heartbeats for longer than `time`.
    pub(crate) fn is_unreachable_for(&self, node: NodeId, time: Millis) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.unanswered_for > time)
    }

    /// Whether a node is alive and has not announced a stop.
    pub(super) fn is_available(&self, now: Moment, node: NodeId, settings: &Settings) -> bool {
        self.peers.get(&node).is_some_and(|peer| !peer.beat.leaving)
            && !self.suspects(now, node, settings)
    }

    /// The lowest `state_bytes_max` among these members.
    pub(super) fn least_state_bytes_max(&self, members: &Members) -> u64 {
        let peers = members.iter().filter_map(|node| self.peers.get(&node));
        peers.map(|peer| peer.beat.state_bytes_max).min().unwrap_or(u64::MAX)
    }

    /// Returns all suspected nodes.
    pub(crate) fn suspected(&self, now: Moment, settings: &Settings) -> Vec<NodeId> {
        self.peers.keys().copied().filter(|node| self.suspects(now, *node, settings)).collect()
    }

    /// Returns the time since a node's last heartbeat.
    fn heard_ago(&self, now: Moment, node: NodeId) -> Option<Millis> {
        self.peers.get(&node).map(|peer| now.since(peer.heard_at))
    }

    /// Returns the time since this node heard from a majority of these members, counting itself. Calls without answers do not count.
    pub(super) fn since_majority(
        &self,
        now: Moment,
        me: NodeId,
        members: &Members,
    ) -> Option<Millis> {
        let others = members.iter().filter(|node| *node != me);
        let answered_ago = |node| {
            Some(Millis(self.heard_ago(now, node)?.0 + self.peers.get(&node)?.unanswered_for.0))
        };
        let mut ago: Vec<_> = others.filter_map(answered_ago).collect();
        ago.sort_unstable();
        match members.write_quorum() - usize::from(members.contains(me)) {
            0 => Some(Millis(0)),
            needed => ago.get(needed - 1).copied(),
        }
    }

    /// Returns the node that this node votes for as coordinator. The candidates are the nodes that appear to be alive
    /// and whose log is within one batch of the highest known position. The candidate with the lowest id wins, but one
    /// that is still catching up comes last, because all writes would wait for it.
    fn vote(
        &self,
        now: Moment,
        me: NodeId,
        own: Standing,
        view: &View,
        settings: &Settings,
    ) -> NodeId {
        let alive: BTreeMap<NodeId, Standing> = view
            .members
            .iter()
            .filter(|node| *node != view.coordinator)
            .filter_map(|node| {
                if node == me {
                    return Some((me, own));
                }
                let Beat { position, is_catching_up, .. } = self.peers.get(&node)?.beat;
                let is_fit = self.is_available(now, node, settings);
                is_fit.then_some((node, Standing { position, is_catching_up }))
            })
            .collect();
        let best = alive.values().map(|it| it.position.index.0).max().unwrap_or_default();
        let near = |it: &Standing| it.position.index.0.saturating_add(BATCH_ENTRIES_MAX as u64);
        let candidates = alive.iter().filter(|(_, it)| near(it) >= best);
        candidates
            .min_by_key(|(node, it)| (it.is_catching_up, **node))
            .map_or(me, |(node, _)| *node)
    }

    /// Reports the silent members of the active view for as long as they stay silent.
    pub(super) fn report(
        &mut self,
        now: Moment,
        me: NodeId,
        own: Standing,
        view: &View,
        settings: &Settings,
        effects: &mut Vec<Effect>,
    ) {
        if !view.members.contains(me) {
            return;
        }
        let coordinator = view.coordinator;
        let lost_server = self.peers.get(&coordinator).is_some_and(|peer| peer.beat.lost_server);
        let has_failed = || self.suspects(now, coordinator, settings) || lost_server;
        if coordinator != me && has_failed() {
            if self.begin_report(now, coordinator) {
                let vote = self.vote(now, me, own, view, settings);
                let report = Report { epoch: view.epoch, reporter: me, vote };
                effects.push(Effect::AskServer(RegistryRequest::ReportCoordinator { report }));
            }
            // Report other silent members only once there is a coordinator to evict them.
            return;
        }
        for silent in view.members.iter().filter(|node| *node != me && *node != coordinator) {
            if self.suspects(now, silent, settings) && self.begin_report(now, silent) {
                let report = NodeReport { epoch: view.epoch, reporter: me, silent };
                effects.push(Effect::ReportNode(coordinator, report));
            }
        }
    }

    /// Whether a report of this node is due. If so, records that the report is sent now.
    fn begin_report(&mut self, now: Moment, node: NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let due = peer.reported_at.is_none_or(|at| now >= at + REPORT_INTERVAL_MIN);
        if due {
            peer.reported_at = Some(now);
        }
        due
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::DiskId;
    use quorate_protocol::view::Registration;

    use super::*;

    fn directory(nodes: &[u32]) -> Directory {
        let registration = |node: &u32| Registration {
            address: format!("127.0.0.1:{node}"),
            disk_id: DiskId(u128::from(*node)),
            ..Registration::default()
        };
        nodes.iter().map(|node| (NodeId(*node), registration(node))).collect()
    }

    #[test]
    fn staleness_is_measured_against_a_majority() {
        let me = NodeId(1);
        let mut detector = FailureDetector::default();
        // Each node was heard 100 ms after the previous one.
        for node in 2..=5 {
            let at = Moment(0) + Millis(100).times(node.into());
            detector.learn_nodes(at, Some(me), &directory(&(2..=node).collect::<Vec<_>>()));
        }
        let now = Moment(0) + Millis(1_000);
        let ago = |of: &[u32]| {
            let members = of.iter().copied().map(NodeId).collect();
            detector.since_majority(now, me, &members).map(|ago| ago.0)
        };
        assert_eq!(ago(&[2, 3]), Some(800), "a learner does not count itself");
        assert_eq!(ago(&[1]), Some(0), "alone it is the majority");
        assert_eq!(ago(&[1, 2]), Some(800));
        assert_eq!(ago(&[1, 2, 3]), Some(700), "the nearer of two is enough");
        assert_eq!(ago(&[1, 2, 3, 4]), Some(700), "of three, two are needed");
        assert_eq!(ago(&[1, 2, 3, 4, 5]), Some(600));
        assert_eq!(ago(&[1, 2, 8, 9, 10]), None, "never heard of enough");
        assert_eq!(ago(&[1, 8]), None);
    }
}

//! Membership: evicting silent members, admitting nodes that caught up.
//!
//! This module only chooses which members to propose. The server makes the decision.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::copies::Copies;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::events::TakeoverReason;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::registry::{Proposal, RegistryError, RegistryRequest};
use quorate_protocol::rpc::replica::NodeReport;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::{Directory, MEMBERS_MAX, Members, View};

use super::effect::Effect;
use super::order::BATCH_ENTRIES_MAX;
use super::takeover::RETRY_INTERVAL;
use super::{Core, StepContext};

/// A member can be evicted if it acknowledges no append for this multiple of `suspect_after`. This applies even if its
/// heartbeats arrive and no node reports it as silent.
pub const EVICT_AFTER_SUSPECTS: u64 = 4;
/// The time that a node must wait after its first eviction before it can become a member again. The delay doubles with
/// each further eviction.
pub const READMIT_AFTER: Millis = Millis(250);
/// The maximum delay before an evicted node can become a member again.
pub const READMIT_AFTER_MAX: Millis = Millis(30_000);
/// A node's eviction count is reset after it has been a member for this long.
pub const EVICTIONS_FORGOTTEN_AFTER: Millis = Millis(30_000);
/// The time that the coordinator waits for the response to a proposal before it proposes again.
pub const PROPOSAL_RETRY_INTERVAL: Millis = Millis(1_000);

#[derive(Clone, Debug, Default)]
struct MemberHistory {
    evictions: u32,
    /// The earliest time at which the node may become a member.
    not_before: Moment,
    /// When the node last became a member.
    member_since: Moment,
    /// When the node was last evicted. Acknowledgements from before this time do not show that it is back.
    evicted_at: Option<Moment>,
    /// The end of the grace period that starts when the node announces a stop. During this period, the node is not
    /// evicted for being silent, unless another node has replaced it.
    leaving_until: Option<Moment>,
}

/// Reports of one node's silence, within one voting window.
#[derive(Clone, Debug)]
struct SilenceReports {
    opened: Moment,
    reporters: BTreeSet<NodeId>,
}

/// The coordinator's knowledge of every registered node.
#[derive(Clone, Debug, Default)]
pub(super) struct Membership {
    pub(super) nodes: Directory,
    history: BTreeMap<NodeId, MemberHistory>,
    reports: BTreeMap<NodeId, SilenceReports>,
    /// The last proposal, and when it was sent.
    proposed: Option<(Proposal, Moment)>,
}

impl Membership {
    /// Records that a view became active.
    pub(super) fn activated(&mut self, now: Moment, before: &Members, view: &View) {
        let proposed = self.proposed.take();
        let evicted = proposed.map(|(proposal, _)| proposal.evicted).unwrap_or_default();
        self.reports.clear();
        let joined = view.members.filter(|node| !before.contains(node));
        self.nodes.activate(&view.members, &joined);
        for node in joined.iter() {
            let history = self.history.entry(node).or_default();
            history.member_since = now;
            history.leaving_until = None;
        }
        for node in evicted.iter().filter(|node| !view.members.contains(*node)) {
            let history = self.history.entry(node).or_default();
            if now >= history.member_since + EVICTIONS_FORGOTTEN_AFTER {
                history.evictions = 0;
            }
            let wait = READMIT_AFTER.times(1 << history.evictions.min(10));
            history.evictions += 1;
            history.evicted_at = Some(now);
            history.not_before = now + wait.min(READMIT_AFTER_MAX);
            history.leaving_until = None;
        }
    }

    /// Clears the reports and the proposal at the end of an epoch.
    pub(super) fn reset(&mut self) {
        self.reports.clear();
        self.proposed = None;
    }
}

impl Core {
    /// Counts a report of a silent member. The report must come from a member that knows this view, and arrive within
    /// the voting window of the first report.
    pub(super) fn reported(&mut self, step: &mut StepContext<'_>, report: NodeReport) {
        let NodeReport { epoch, reporter, silent } = report;
        if !self.is_serving() {
            return;
        }
        let members = &self.view.members;
        let counts = epoch == self.view.epoch && silent != self.me;
        if counts && members.contains(reporter) && members.contains(silent) {
            let fresh = || SilenceReports { opened: step.now, reporters: BTreeSet::new() };
            let reports = self.membership.reports.entry(silent).or_insert_with(fresh);
            if step.now > reports.opened + self.settings.voting_window_ms {
                *reports = fresh();
            }
            reports.reporters.insert(reporter);
        }
        self.consider_members(step);
    }

    /// Records whether a node is about to stop.
    pub(super) fn leaving(&mut self, now: Moment, node: NodeId, leaving: bool) {
        let history = self.membership.history.entry(node).or_default();
        history.leaving_until = leaving.then(|| now + self.settings.stop_grace_ms);
        // The node has just sent a heartbeat, so earlier reports of its silence are obsolete.
        self.membership.reports.remove(&node);
    }

    /// Proposes a membership change, if one is needed.
    pub(super) fn consider_members(&mut self, step: &mut StepContext<'_>) {
        let just_proposed = |(_, at): &(Proposal, Moment)| step.now < *at + PROPOSAL_RETRY_INTERVAL;
        // A new view confirms no keepalive until the local state has applied all entries.
        if !self.is_serving()
            || self.stopping
            || self.applies_long_entry(step.replica)
            || self.membership.proposed.as_ref().is_some_and(just_proposed)
        {
            return;
        }
        if self.membership.nodes.is_removed(self.me) && self.has_successor(step.now) {
            return self.resign_once(step, TakeoverReason::Removed);
        }
        let View { epoch, members, .. } = &self.view;
        let silent = members.without(self.me).filter(|node| self.is_evictable(node, step.now));
        let next = self.next_members(&silent, step.now);
        if next == *members {
            return;
        }
        let evicted = silent.filter(|node| !next.contains(node));
        let epoch = *epoch;
        let coordinator = self.me;
        let proposal =
            Proposal { epoch, coordinator, members: next, evicted, stalled: Members::default() };
        self.membership.proposed = Some((proposal.clone(), step.now));
        step.effects.push(Effect::AskServer(RegistryRequest::ProposeMembers { proposal }));
    }

    /// Returns the members of the next view. Drops the `silent`, marked and removed nodes from the current members, and
    /// adds the nodes that are ready. However, a node is not dropped if the view would become too small (INV-12).
    fn next_members(&self, silent: &Members, now: Moment) -> Members {
        let members = &self.view.members;
        let nodes = &self.membership.nodes;
        let copies = Copies::new(nodes, &self.settings);
        let sound = members.filter(|node| !silent.contains(node) && !self.has_lost_data(node));
        let staying = sound.filter(|node| node == self.me || !nodes.is_removed(node));
        // The delay after an eviction protects the cluster from a flapping node. Skip the delay if the live members cannot
        // commit without that node.
        let live = staying.filter(|node| self.is_alive(node, now));
        let can_commit = live.len() >= members.write_quorum();
        let has_waited =
            |node| self.membership.history.get(&node).is_none_or(|it| now >= it.not_before);
        let others = nodes.keys().copied().filter(|node| !members.contains(*node));
        let may_join = |node| has_waited(node) || !can_commit;
        let ready: Members =
            others.filter(|node| self.is_ready(*node, now) && may_join(*node)).collect();
        let view_of = |kept: &Members| {
            copies.fill(&with_room_for(kept, &ready), members, |node| self.has_lost_data(node))
        };
        // The healthy members must form a takeover quorum. Otherwise the change cannot succeed, and attempting it would
        // only interrupt them.
        let can_take_over = sound.len() >= members.takeover_quorum();
        let smaller = if can_take_over { view_of(&staying) } else { None };
        smaller.or_else(|| view_of(members)).unwrap_or_else(|| members.clone())
    }

    /// Returns whether another member is ready to take over. Used when this coordinator's own node has been removed
    /// from the cluster.
    fn has_successor(&self, now: Moment) -> bool {
        let others = self.view.members.without(self.me);
        others.iter().any(|node| self.is_ready(node, now))
    }

    /// Whether a node has lost data, according to the node itself or the server.
    fn has_lost_data(&self, node: NodeId) -> bool {
        let refused = self.streams.peers.get(&node).and_then(|stream| stream.refused);
        let known = self.membership.nodes.get(&node);
        let is_on_record = node != self.me && known.is_some_and(|known| known.lost_data);
        refused == Some(ReplicaRefused::LostData) || is_on_record
    }

    /// Whether a node has acknowledged an append recently, and after its last eviction.
    fn is_alive(&self, node: NodeId, now: Moment) -> bool {
        let evicted_at = self.membership.history.get(&node).and_then(|it| it.evicted_at);
        let last_ack = self.streams.peers.get(&node).and_then(|stream| stream.last_ack);
        last_ack.is_some_and(|at| {
            now <= at + self.settings.suspect_after_ms.times(2)
                && evicted_at.is_none_or(|evicted| at > evicted)
        })
    }

    /// Whether `r(n)` members reported the node within the voting window, or the node has acknowledged nothing for too
    /// long.
    fn is_evictable(&self, node: NodeId, now: Moment) -> bool {
        let Membership { nodes, history, reports, .. } = &self.membership;
        let leaving = history.get(&node).and_then(|history| history.leaving_until);
        if leaving.is_some_and(|until| now < until) && !nodes.is_replaced(node) {
            return false;
        }
        let reported = reports.get(&node).is_some_and(|reports| {
            now <= reports.opened + self.settings.voting_window_ms
                && reports.reporters.len() >= self.view.members.takeover_quorum()
        });
        let evict_after = self.settings.suspect_after_ms.times(EVICT_AFTER_SUSPECTS);
        let waiting_since = self.streams.peers.get(&node).and_then(|it| it.waiting_since);
        reported || waiting_since.is_some_and(|since| now >= since + evict_after)
    }

    /// Whether a node is alive, is not leaving or removed, and is within one batch of the end of the log.
    fn is_ready(&self, node: NodeId, now: Moment) -> bool {
        let leaving_until = self.membership.history.get(&node).and_then(|it| it.leaving_until);
        let Some(stream) = self.streams.peers.get(&node) else { return false };
        self.is_alive(node, now)
            && leaving_until.is_none_or(|until| now >= until)
            && !self.membership.nodes.is_removed(node)
            && stream.refused.is_none()
            && stream.flows()
            && stream.acked > EntryId::ZERO
            && stream.acked.index.0.saturating_add(BATCH_ENTRIES_MAX as u64)
                >= self.streams.tail.index.0
    }

    /// Handles the server's response to a proposal.
    pub(super) fn proposed(
        &mut self,
        step: &mut StepContext<'_>,
        answer: Result<View, RegistryError>,
    ) {
        if !self.is_serving() {
            return;
        }
        if let Ok(view) = answer {
            self.begin_takeover(step, view, self.active.clone());
        } else if let Some((proposal, _)) = &mut self.membership.proposed {
            // The server refused the proposal, so its evictions did not happen. Keep the proposal itself, so that the
            // next proposal is delayed. After a lost response, in contrast, the evictions are kept, because the server
            // may have accepted them.
            proposal.evicted = Members::default();
        }
    }

    /// Repeats the last proposal, after the server issued the view but its response was lost. The server recognises the
    /// duplicate.
    pub(super) fn propose_again(&mut self, step: &mut StepContext<'_>) {
        if self.is_serving()
            && let Some((proposal, at)) = &mut self.membership.proposed
            && step.now >= *at + RETRY_INTERVAL
        {
            *at = step.now;
            let proposal = proposal.clone();
            step.effects.push(Effect::AskServer(RegistryRequest::ProposeMembers { proposal }));
        }
    }
}

/// Returns the `kept` members, plus as many of the `ready` nodes as fit into a view.
fn with_room_for(kept: &Members, ready: &Members) -> Members {
    kept.iter().chain(ready.iter()).take(MEMBERS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_members_are_proposed_than_the_server_allows() {
        let members: Members = (2..).map(NodeId).take(MEMBERS_MAX).collect();
        let ready = [NodeId(1), NodeId(99)].into_iter().collect();
        assert_eq!(with_room_for(&members, &ready), members);
        let next = with_room_for(&members.without(NodeId(7)), &ready);
        assert_eq!(next, members.without(NodeId(7)).with(NodeId(1)));
    }
}

//! Membership: evicting silent members, admitting nodes that caught up.
//!
//! This module only finds the members to propose. The server decides.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::copies::Copies;
use quorate_protocol::entry_id::EntryId;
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

/// A member that acknowledges no append for this many times `suspect_after` may be evicted without
/// any reports, however well it heartbeats.
pub const EVICT_AFTER_SUSPECTS: u64 = 4;
/// How long a node must wait after its first eviction before it may be a member again. Doubled with each further one.
pub const READMIT_AFTER: Millis = Millis(250);
/// The longest such wait.
pub const READMIT_AFTER_MAX: Millis = Millis(30_000);
/// A node that has been a member for this long has its evictions forgotten.
pub const EVICTIONS_FORGOTTEN_AFTER: Millis = Millis(600_000);
/// How long the coordinator waits for the answer to a proposal before it proposes again.
pub const PROPOSAL_RETRY_INTERVAL: Millis = Millis(1_000);

#[derive(Clone, Debug, Default)]
struct MemberHistory {
    evictions: u32,
    /// It may not become a member before this.
    not_before: Moment,
    /// When it last became a member.
    member_since: Moment,
    /// When it was last evicted. What it acknowledged before does not show that it is back.
    evicted_at: Option<Moment>,
    /// Set when it announced a stop. Until then it is not evicted for silence, if it can come back.
    leaving_until: Option<Moment>,
}

/// Reports of one node's silence, within one voting window.
#[derive(Clone, Debug)]
struct SilenceReports {
    opened: Moment,
    reporters: BTreeSet<NodeId>,
}

/// What is known of every registered node.
#[derive(Clone, Debug, Default)]
pub(super) struct Membership {
    pub(super) nodes: Directory,
    history: BTreeMap<NodeId, MemberHistory>,
    reports: BTreeMap<NodeId, SilenceReports>,
    /// What was proposed last, and when.
    proposed: Option<(Proposal, Moment)>,
}

impl Membership {
    /// A view became active.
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

    /// The epoch is over.
    pub(super) fn reset(&mut self) {
        self.reports.clear();
        self.proposed = None;
    }
}

impl Core {
    /// Counts a report, if it comes from a member that knows this view, and within the voting window of the first one.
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

    /// A node is about to stop, or no longer is.
    pub(super) fn leaving(&mut self, now: Moment, node: NodeId, leaving: bool) {
        let history = self.membership.history.entry(node).or_default();
        history.leaving_until = leaving.then(|| now + self.settings.stop_grace_ms);
        // Either way it was in contact just now.
        self.membership.reports.remove(&node);
    }

    /// Proposes other members, if they should change.
    pub(super) fn consider_members(&mut self, step: &mut StepContext<'_>) {
        let just_proposed = |(_, at): &(Proposal, Moment)| step.now < *at + PROPOSAL_RETRY_INTERVAL;
        if !self.is_serving()
            || self.stopping
            || self.membership.proposed.as_ref().is_some_and(just_proposed)
        {
            return;
        }
        if self.membership.nodes.is_removed(self.me) && self.has_successor(step.now) {
            return self.resign_once(step, true);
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
        let proposal = Proposal { epoch, coordinator, members: next, evicted };
        self.membership.proposed = Some((proposal.clone(), step.now));
        step.effects.push(Effect::AskServer(RegistryRequest::ProposeMembers { proposal }));
    }

    /// The members without the `silent`, marked and removed ones, and with the nodes that are ready. As many of the
    /// former stay as the view needs to be large enough (INV-12).
    fn next_members(&self, silent: &Members, now: Moment) -> Members {
        let members = &self.view.members;
        let nodes = &self.membership.nodes;
        let copies = Copies::new(nodes, &self.settings);
        let sound = members.filter(|node| !silent.contains(node) && !self.has_lost_data(node));
        let staying = sound.filter(|node| node == self.me || !nodes.is_removed(node));
        // The wait after an eviction spares the cluster a node that comes and goes. That is not worth running without a
        // spare machine.
        let live = staying.filter(|node| self.is_alive(node, now));
        let has_spare = live.len() > copies.size(members) / 2 + 1;
        let has_waited =
            |node| self.membership.history.get(&node).is_none_or(|it| now >= it.not_before);
        let others = nodes.keys().copied().filter(|node| !members.contains(*node));
        let may_join = |node| has_waited(node) || !has_spare;
        let ready: Members =
            others.filter(|node| self.is_ready(*node, now) && may_join(*node)).collect();
        let view_of = |kept: &Members| {
            copies.fill(&with_room_for(kept, &ready), members, |node| self.has_lost_data(node))
        };
        // The sound members must be able to take over. Otherwise the change cannot succeed, and trying it would only
        // interrupt them.
        let can_take_over = sound.len() >= members.takeover_quorum();
        let smaller = if can_take_over { view_of(&staying) } else { None };
        smaller.or_else(|| view_of(members)).unwrap_or_else(|| members.clone())
    }

    /// Whether another member could coordinate in place of this one, which was removed.
    fn has_successor(&self, now: Moment) -> bool {
        let others = self.view.members.without(self.me);
        others.iter().any(|node| self.is_ready(node, now))
    }

    /// Whether a node lost data, by its own word or the server's.
    fn has_lost_data(&self, node: NodeId) -> bool {
        let refused = self.streams.peers.get(&node).and_then(|stream| stream.refused);
        let known = self.membership.nodes.get(&node);
        let is_on_record = node != self.me && known.is_some_and(|known| known.lost_data);
        refused == Some(ReplicaRefused::LostData) || is_on_record
    }

    /// Whether a node has acknowledged an append lately, and since it was last evicted.
    fn is_alive(&self, node: NodeId, now: Moment) -> bool {
        let evicted_at = self.membership.history.get(&node).and_then(|it| it.evicted_at);
        let last_ack = self.streams.peers.get(&node).and_then(|stream| stream.last_ack);
        last_ack.is_some_and(|at| {
            now <= at + self.settings.suspect_after_ms.times(2)
                && evicted_at.is_none_or(|evicted| at > evicted)
        })
    }

    /// Whether `r(n)` members reported it within the window, or it has acknowledged nothing for too long.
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

    /// Whether a node is alive, is going to stay, and is within one batch of the end.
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

    /// The server answered a proposal.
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
            // Keep the proposal, so that the next one waits for a while. But its evictions do not count.
            // After a lost answer they may: the server may have accepted them.
            proposal.evicted = Members::default();
        }
    }

    /// Proposes the same again: the server has issued it, but the answer was lost. The server recognises it.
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

/// The `kept` members, and as many of the `ready` nodes as there is room for.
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

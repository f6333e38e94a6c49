//! The order in which nodes are asked for reads that any of them can answer.

use std::collections::BTreeMap;

use quorate_protocol::ids::NodeId;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::message::Address;

/// How long an unresponsive node is avoided. During this time, it is tried only if no other node responds.
const SILENT_FOR: Millis = Millis(3_000);

#[derive(Debug, Default)]
pub(super) struct Preferences(BTreeMap<NodeId, Preference>);

#[derive(Debug)]
struct Preference {
    /// The last time that a request failed at this node. Nodes that never failed are tried first, then those that
    /// failed longest ago.
    failed_at: Option<Moment>,
    /// Whether the last failure was a complete lack of response.
    was_silent: bool,
    /// A random rank that orders the nodes that never failed, so that clients spread their load.
    rank: u64,
}

/// A node to ask.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) node: NodeId,
    pub(super) address: Address,
    pub(super) is_silent: bool,
    pub(super) has_just_failed: bool,
}

impl Preferences {
    pub(super) fn note_failure(&mut self, now: Moment, node: NodeId, was_silent: bool) {
        if let Some(known) = self.0.get_mut(&node) {
            known.failed_at = Some(now);
            known.was_silent = was_silent;
        }
    }

    /// Returns the nodes sorted by preference, with the best one last.
    pub(super) fn order(
        &mut self,
        now: Moment,
        nodes: &BTreeMap<NodeId, Address>,
        rng: &mut SeededRng,
    ) -> Vec<Candidate> {
        self.0.retain(|node, _| nodes.contains_key(node));
        let mut ordered = Vec::with_capacity(nodes.len());
        for (node, address) in nodes {
            let new = || Preference { failed_at: None, was_silent: false, rank: rng.next_u64() };
            let known = self.0.entry(*node).or_insert_with(new);
            let is_recent = known.failed_at.is_some_and(|at| now < at + SILENT_FOR);
            let is_silent = known.was_silent && is_recent;
            let address = address.clone();
            ordered.push(Candidate { node: *node, address, is_silent, has_just_failed: is_recent });
        }
        ordered.sort_by_key(|candidate| {
            let known = &self.0[&candidate.node];
            std::cmp::Reverse((candidate.is_silent, known.failed_at, known.rank))
        });
        ordered
    }
}

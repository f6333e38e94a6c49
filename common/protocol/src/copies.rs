//! The minimum number of copies of each write, and the resulting minimum size of a view.
//!
//! A write needs a majority of the *members*. If any number of failed nodes could be removed from the view, that
//! majority could shrink to a single node. A view therefore has a minimum number of members, derived from the *size* of
//! the cluster. The server enforces this minimum. The coordinator computes it too, so that it only proposes views that
//! the server accepts.

use crate::ids::NodeId;
use crate::settings::Settings;
use crate::view::{Directory, MEMBERS_MAX, Members, Registration};

/// The registered nodes, with the settings that decide how many of them a write needs.
#[derive(Clone, Copy, Debug)]
pub struct Copies<'a> {
    nodes: &'a Directory,
    one_copy: bool,
}

impl<'a> Copies<'a> {
    #[must_use]
    pub fn new(nodes: &'a Directory, settings: &Settings) -> Self {
        Self { nodes, one_copy: settings.one_copy }
    }

    /// Returns the cluster size that applies once a view with these members is active. The size is the number of
    /// machines with data.
    #[must_use]
    pub fn size(self, members: &Members) -> usize {
        let counts = |(node, known): &(&NodeId, &Registration)| match members.contains(**node) {
            true => known.counted || !self.nodes.is_replaced(**node),
            false => known.counted && !known.removed,
        };
        self.nodes.iter().filter(counts).count()
    }

    /// Returns the number of machines that must store each write in a view with these members: half the cluster size,
    /// rounded up.
    #[must_use]
    pub fn needed(self, members: &Members) -> usize {
        if self.one_copy {
            return 1;
        }
        self.size(members).div_ceil(2).clamp(1, MEMBERS_MAX / 2)
    }

    /// Returns whether a majority of these members provides enough copies (INV-12).
    #[must_use]
    pub fn allows(self, members: &Members) -> bool {
        members.write_quorum() >= self.needed(members)
    }

    /// Returns the members of a view in which the `live` nodes can commit. If the live nodes alone are too few for a
    /// view, other machines are added: `old` members first, and nodes that have lost data last. Returns `None` if the
    /// live nodes cannot provide enough copies.
    #[must_use]
    pub fn fill(
        self,
        live: &Members,
        old: &Members,
        has_lost_data: impl Fn(NodeId) -> bool,
    ) -> Option<Members> {
        if live.len() < self.needed(live) {
            return None;
        }
        let is_spare = |(node, known): &(&NodeId, &Registration)| {
            known.counted && !known.removed && !live.contains(**node)
        };
        let mut spare: Vec<_> = self.nodes.iter().filter(is_spare).map(|(node, _)| *node).collect();
        spare.sort_by_key(|node| (has_lost_data(*node), !old.contains(*node)));
        let mut members = live.clone();
        for node in spare {
            if self.allows(&members) {
                break;
            }
            members = members.with(node);
        }
        assert!(self.allows(&members), "all machines together are enough members");
        assert!(members.write_quorum() <= live.len(), "the live nodes are a write quorum");
        Some(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machines(size: u32) -> Directory {
        let known = |node: u32| Registration {
            address: format!("host{node}:1"),
            counted: true,
            ..Registration::default()
        };
        (1..=size).map(|node| (NodeId(node), known(node))).collect()
    }

    fn first(count: u32) -> Members {
        (1..=count).map(NodeId).collect()
    }

    #[test]
    fn the_smallest_view_commits_on_half_of_the_machines() {
        for (size, needed, members) in
            [(1, 1, 1), (2, 1, 1), (3, 2, 2), (4, 2, 2), (5, 3, 4), (7, 4, 6)]
        {
            let nodes = machines(size);
            let copies = Copies::new(&nodes, &Settings::default());
            let fill = |live| copies.fill(&first(live), &first(size), |_| false);
            assert_eq!(fill(needed), Some(first(members)), "{size} machines");
            assert_eq!(fill(needed - 1), None, "{size} machines");
        }
    }

    #[test]
    fn any_majority_of_the_machines_can_take_over_from_any_view() {
        for size in 1..=20 {
            let nodes = machines(size);
            let copies = Copies::new(&nodes, &Settings::default());
            let lost = (size as usize - 1) / 2;
            for view in (1..=size).map(first).filter(|view| copies.allows(view)) {
                assert!(view.len() - lost >= view.takeover_quorum(), "{view} of {size}");
                assert!(size as usize - lost >= copies.needed(&view), "{view} of {size}");
            }
        }
    }

    #[test]
    fn a_view_is_filled_with_marked_nodes_last() {
        let nodes = machines(5);
        let copies = Copies::new(&nodes, &Settings::default());
        let filled = copies.fill(&first(3), &first(4), |node| node == NodeId(4));
        assert_eq!(filled, Some(first(3).with(NodeId(5))));
    }
}

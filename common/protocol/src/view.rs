//! Views: which nodes are members, and which one coordinates.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Bound, Deref, DerefMut};

use serde::{Deserialize, Deserializer, Serialize};

use crate::access::Serial;
use crate::entry_id::{EntryId, Promise};
use crate::ids::{DiskId, Epoch, NodeId};
use crate::list;
use crate::quorum;

/// The maximum number of registered nodes, and of nodes in a list from a peer. Real clusters have far fewer.
pub const NODES_MAX: usize = 256;

/// The maximum number of members in a view. Further nodes keep a copy of the data, but do not vote.
pub const MEMBERS_MAX: usize = 64;

/// A sorted list of distinct nodes. Decoding accepts at most [`NODES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(transparent)]
pub struct Members(Vec<NodeId>);

impl Members {
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.binary_search(&node).is_ok()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The members, lowest id first.
    pub fn iter(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.iter().copied()
    }

    /// The write quorum, `w(n)`.
    #[must_use]
    pub fn write_quorum(&self) -> usize {
        quorum::write_quorum(self.len())
    }

    /// The takeover quorum, `r(n)`.
    #[must_use]
    pub fn takeover_quorum(&self) -> usize {
        quorum::takeover_quorum(self.len())
    }

    /// The members and this node.
    #[must_use]
    pub fn with(&self, node: NodeId) -> Self {
        self.iter().chain([node]).collect()
    }

    /// The members except this node.
    #[must_use]
    pub fn without(&self, node: NodeId) -> Self {
        self.iter().filter(|member| *member != node).collect()
    }

    /// The members for which `keep` holds.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(NodeId) -> bool) -> Self {
        self.iter().filter(|node| keep(*node)).collect()
    }

    /// Returns the union of the two sets of members.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }
}

impl FromIterator<NodeId> for Members {
    fn from_iter<I: IntoIterator<Item = NodeId>>(nodes: I) -> Self {
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        Self(nodes)
    }
}

impl<'de> Deserialize<'de> for Members {
    /// Sorts the list: a peer may send any order.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let nodes = list::at_most::<_, NodeId, NODES_MAX>(from)?;
        Ok(nodes.into_iter().collect())
    }
}

impl fmt::Display for Members {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.iter().map(|member| member.to_string()).collect();
        write!(f, "{{{}}}", names.join(" "))
    }
}

/// A configuration of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct View {
    /// The number of the proposal that created this view.
    pub epoch: Epoch,
    pub coordinator: NodeId,
    /// The nodes that count in quorums. The coordinator is one of them.
    pub members: Members,
}

impl View {
    /// The promise that a node makes to take part in this view.
    #[must_use]
    pub fn promise(&self) -> Promise {
        Promise { epoch: self.epoch, coordinator: self.coordinator }
    }
}

impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{} {}", self.epoch, self.coordinator, self.members)
    }
}

/// The server's record of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The address on which the node listens, as `host:port`.
    pub address: String,
    /// The address for clients outside the cluster's network, if it differs from `address`.
    pub public_address: Option<String>,
    /// The disk the node id is bound to; zero while the node [is expected](Self::is_expected).
    pub disk_id: DiskId,
    /// The lowest log position that the node may report after a restart. If its log ends earlier, the node has lost
    /// acknowledged data.
    pub floor: EntryId,
    /// The node lost data that it had acknowledged. It counts in no quorum.
    pub lost_data: bool,
    /// Whether the node counts towards the [size](crate::copies) of the cluster. A node counts if it has been a member,
    /// if its machine founded the cluster, or if it replaced a node that counted.
    pub counted: bool,
    /// The operator removed the node. The registration is deleted as soon as no view contains the node.
    pub removed: bool,
    /// The certificate with which the node last registered.
    pub certificate: Option<Serial>,
}

/// Returns the address of the node on the same machine as this server: the same host, with the next port.
#[must_use]
pub fn node_beside(server: &str) -> Option<String> {
    let (host, port) = server.rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(1)?))
}

/// The registered nodes. Decoding accepts at most [`NODES_MAX`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Directory(BTreeMap<NodeId, Registration>);

impl Registration {
    /// Returns whether the node has not registered yet. The first node that registers from its address gets its id.
    #[must_use]
    pub fn is_expected(&self) -> bool {
        self.disk_id == DiskId::default()
    }

    /// Returns whether a registry without a view must consider this node before it appoints the first coordinator.
    #[must_use]
    pub fn delays_first_view(&self) -> bool {
        self.counted || self.lost_data
    }

    /// The address for clients outside the cluster's network.
    #[must_use]
    pub fn for_clients(&self) -> &str {
        self.public_address.as_ref().unwrap_or(&self.address)
    }
}

impl Directory {
    /// Replaces a node's address with its public address, if it has one. Clients outside the cluster's network need the
    /// public address.
    pub fn use_public_addresses(&self, node: NodeId, address: &mut String) {
        if let Some(Registration { public_address: Some(public), .. }) = self.get(&node) {
            address.clone_from(public);
        }
    }

    /// The nodes at this address, oldest first. All but the last were replaced.
    #[must_use]
    pub fn at(&self, address: &str) -> Members {
        self.iter().filter(|(_, known)| known.address == address).map(|(node, _)| *node).collect()
    }

    /// The nodes on the machine of this server.
    #[must_use]
    pub fn beside(&self, server: &str) -> Members {
        node_beside(server).map(|address| self.at(&address)).unwrap_or_default()
    }

    /// Whether the operator removed this node.
    #[must_use]
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.get(&node).is_some_and(|known| known.removed)
    }

    /// Records that a view with these members is active: from now on they count towards the size of the cluster. Also
    /// clears `lost_data` for the members in `cleared`.
    pub fn activate(&mut self, members: &Members, cleared: &Members) {
        for node in members.iter() {
            let is_replaced = self.is_replaced(node);
            if let Some(known) = self.get_mut(&node) {
                known.counted |= !is_replaced;
                known.lost_data &= !cleared.contains(node);
            }
        }
    }

    /// Returns whether a node that registered later has the same address. If so, this node's process no longer exists.
    #[must_use]
    pub fn is_replaced(&self, node: NodeId) -> bool {
        let later = (Bound::Excluded(node), Bound::Unbounded);
        self.get(&node)
            .is_some_and(|known| self.range(later).any(|(_, other)| other.address == known.address))
    }
}

impl Deref for Directory {
    type Target = BTreeMap<NodeId, Registration>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Directory {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FromIterator<(NodeId, Registration)> for Directory {
    fn from_iter<I: IntoIterator<Item = (NodeId, Registration)>>(nodes: I) -> Self {
        Self(nodes.into_iter().collect())
    }
}

impl<'de> Deserialize<'de> for Directory {
    /// Decodes the map as a bounded list of pairs, which has the same encoding.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let nodes = list::at_most::<_, (NodeId, Registration), NODES_MAX>(from)?;
        Ok(nodes.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_members_are_sorted_and_distinct() {
        let members: Members = [3, 1, 3, 2].map(NodeId).into_iter().collect();
        assert_eq!(members.to_string(), "{n1 n2 n3}");
        let sent = postcard::to_vec(&vec![3u32, 1, 3, 2]).unwrap();
        assert_eq!(postcard::from_bytes::<Members>(&sent).unwrap(), members);
        assert_eq!(members.without(NodeId(2)).with(NodeId(9)).to_string(), "{n1 n3 n9}");
    }

    #[test]
    fn a_later_node_at_the_same_address_replaces_it() {
        let at =
            |address: &str| Registration { address: address.to_owned(), ..Registration::default() };
        let nodes = [(1, "a"), (2, "b"), (3, "a")];
        let directory: Directory =
            nodes.into_iter().map(|(node, address)| (NodeId(node), at(address))).collect();
        let replaced: Vec<_> = (0..5).filter(|n| directory.is_replaced(NodeId(*n))).collect();
        assert_eq!(replaced, [1], "not the later one, nor one that is not known");
    }
}

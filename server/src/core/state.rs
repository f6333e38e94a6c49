//! The durable state of the registry.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::copies::Copies;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::DiskId;
use quorate_protocol::ids::{ClusterId, NodeId, ProcessId};
use quorate_protocol::invariant;
use quorate_protocol::rpc::recovery::Founding;
use quorate_protocol::settings::Settings;
use quorate_protocol::view::{Directory, Members, Registration, View};
use serde::{Deserialize, Serialize};

use super::journal::Journal;

/// The members of a registry: the disk id and the address of each.
pub type RegistryMembers = BTreeMap<DiskId, String>;

/// The durable state. Every response of the server depends on it.
///
/// Invariants:
/// * `newest.epoch` never decreases, and is at or above every epoch in `active` and `proposed`.
/// * `next_node` never decreases, and is above every id in `directory`.
/// * every member of `active` and `proposed` is in `directory`.
/// * a view is proposed only if a majority of its members provides enough copies of a write (INV-12).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The cluster.
    pub cluster: ClusterId,
    /// The addresses of all servers that should be registry members.
    pub servers: BTreeSet<String>,
    /// The current registry members: the disk id and the address of each.
    pub registry_members: RegistryMembers,
    /// The current settings.
    pub settings: Settings,
    /// The next node id to be handed out.
    pub next_node: NodeId,
    /// The newest epoch issued, and its coordinator.
    pub newest: Promise,
    /// The registered nodes.
    pub directory: Directory,
    /// The process that last registered as each node.
    pub processes: BTreeMap<NodeId, ProcessId>,
    /// The active view.
    pub active: Option<View>,
    /// Set if the active view's coordinator may not continue, with the reason.
    pub ended: Option<Ended>,
    /// The view that waits for activation.
    pub proposed: Option<Proposed>,
    /// The record of events.
    pub journal: Journal,
}

/// The reason why a coordinator may not continue. The reason is durable, so that the election happens even if the
/// server restarts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ended {
    /// The coordinator's process restarted or lost data, so it never continues its epoch.
    Restarted,
    /// The coordinator resigned.
    Resigned,
    /// The coordinator resigned because it is about to stop.
    Leaving,
}

/// A view that was issued and not yet activated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposed {
    /// The view.
    pub view: View,
    /// The reason for the proposal, which determines what happens if it fails.
    pub kind: Kind,
    /// The nodes with a lost-data mark that join with this view. Activating the view clears their marks. The active
    /// view does not contain them, so nothing depends on the data that they lost.
    pub clears: Members,
}

/// The reason why a view was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// There was no view at all. If this proposal fails, it is erased.
    First,
    /// An election chose the coordinator. If this proposal fails, another election follows.
    Elected,
    /// The active coordinator requested a membership change. If this proposal fails, the server makes one attempt to
    /// restore the old members under the incumbent.
    Change,
    /// The incumbent with its old members, after a failed membership change. If this proposal fails, an election
    /// follows.
    Restored,
}

impl State {
    /// A state without servers and nodes.
    #[must_use]
    pub fn new(cluster: ClusterId, settings: Settings) -> Self {
        Self {
            cluster,
            servers: BTreeSet::new(),
            registry_members: RegistryMembers::new(),
            settings,
            next_node: NodeId(1),
            newest: Promise::default(),
            directory: Directory::default(),
            processes: BTreeMap::new(),
            active: None,
            ended: None,
            proposed: None,
            journal: Journal::default(),
        }
    }

    /// The first state after `quorate init` or `recover`. The founders' nodes form a view whose only entry is committed, and whose
    /// coordinator has restarted. An ordinary election follows.
    #[must_use]
    pub fn founded(founding: &Founding) -> Self {
        let Founding { cluster, first, settings, founders, servers } = founding;
        let register = |(address, disk_id, node): (String, DiskId, NodeId)| {
            (
                node,
                Registration {
                    address,
                    disk_id,
                    floor: *first,
                    counted: true,
                    ..Registration::default()
                },
            )
        };
        let directory: Directory =
            founders.iter().filter_map(|it| it.node.clone()).map(register).collect();
        let members: Members = directory.keys().copied().collect();
        let coordinator = members.iter().next().unwrap_or_default();
        let view = View { epoch: first.epoch, coordinator, members };
        let registry_members = founders.iter().filter_map(|it| it.server.clone());
        Self {
            servers: servers.iter().cloned().collect(),
            registry_members: registry_members
                .map(|(address, disk_id)| (disk_id, address))
                .collect(),
            next_node: directory.keys().last().map_or(NodeId(1), |node| node.next()),
            newest: view.promise(),
            directory,
            active: Some(view),
            ended: Some(Ended::Restarted),
            ..Self::new(*cluster, settings.clone())
        }
    }

    /// Sets the members of a new registry.
    pub(crate) fn found(&mut self, registry_members: RegistryMembers) {
        self.servers = registry_members.values().cloned().collect();
        self.registry_members = registry_members;
    }

    /// Adds a node under the next id.
    pub(super) fn add_node(&mut self, registration: Registration) -> NodeId {
        let node = self.next_node;
        self.next_node = node.next();
        let known = self.directory.insert(node, registration);
        assert!(known.is_none(), "{node} is issued once");
        node
    }

    /// Returns the number of machines that must hold each write.
    #[must_use]
    pub fn copies(&self) -> Copies<'_> {
        Copies::new(&self.directory, &self.settings)
    }

    /// Returns the members of a view in which the `live` nodes can commit, or `None` if there are too few live nodes.
    pub(super) fn fill(&self, live: &Members) -> Option<Members> {
        self.copies().fill(live, &self.members(), |node| self.directory[&node].lost_data)
    }

    /// Returns the members of the active view, or an empty set if there is no active view.
    #[must_use]
    pub fn members(&self) -> Members {
        self.active.as_ref().map(|view| view.members.clone()).unwrap_or_default()
    }

    /// The members of the active and of the proposed view.
    pub(super) fn members_of_views(&self) -> Members {
        let proposed = self.proposed.as_ref().map(|it| it.view.members.clone());
        self.members().union(&proposed.unwrap_or_default())
    }

    /// Whether this node coordinates the active view of this epoch and may continue.
    #[must_use]
    pub fn is_incumbent(&self, claim: Promise) -> bool {
        self.ended.is_none() && self.active.as_ref().is_some_and(|view| view.promise() == claim)
    }

    /// Whether this node is to coordinate the proposed view of this epoch.
    #[must_use]
    pub fn is_proposed(&self, claim: Promise) -> bool {
        self.proposed.as_ref().is_some_and(|proposed| proposed.view.promise() == claim)
    }

    /// Returns whether to tell a node that it is marked as having lost data. Returns `false` if the proposed view will
    /// clear the mark. In that case the node has already left the view since the loss, so its acknowledgements count
    /// again.
    #[must_use]
    pub fn has_lost_data(&self, node: NodeId) -> bool {
        let pending = self.proposed.as_ref().is_some_and(|it| it.clears.contains(node));
        !pending && self.directory.get(&node).is_some_and(|known| known.lost_data)
    }

    /// Proposes a view under a new epoch. It replaces any other proposal.
    pub(super) fn propose(&mut self, coordinator: NodeId, members: Members, kind: Kind) -> View {
        assert!(members.contains(coordinator), "a coordinator is a member of its view");
        invariant!(self.copies().allows(&members), "INV-12: {members} are too few");
        let old = self.members();
        let clears = members.filter(|node| self.directory[&node].lost_data && !old.contains(node));
        let epoch = self.newest.epoch.next();
        let view = View { epoch, coordinator, members };
        invariant!(epoch > self.newest.epoch, "INV-1: {epoch} is issued once");
        self.newest = view.promise();
        self.proposed = Some(Proposed { view: view.clone(), kind, clears });
        view
    }

    /// Activates the proposed view.
    pub(super) fn activate(&mut self) {
        let proposed = self.proposed.take().expect("the caller saw the proposal");
        invariant!(
            proposed.view.promise() == self.newest,
            "INV-8: only the newest view is activated"
        );
        self.directory.activate(&proposed.view.members, &proposed.clears);
        self.active = Some(proposed.view);
        self.ended = None;
    }

    /// Marks a node that lost data that it had acknowledged. Also resets its floor, so that the node is not marked
    /// again for the same loss while it catches up. If the proposed view was going to clear the node's mark, it no
    /// longer does, because this may be a new loss.
    pub(super) fn mark(&mut self, node: NodeId) {
        if let Some(registration) = self.directory.get_mut(&node) {
            registration.lost_data = true;
            registration.floor = EntryId::ZERO;
        }
        if let Some(proposed) = &mut self.proposed {
            proposed.clears = proposed.clears.without(node);
        }
    }
}

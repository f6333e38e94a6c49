//! The variables of the specification.
//!
//! Each view's coordinator starts from an existing log, its *base*, and only appends to it. All logs that ever exist
//! therefore form a tree, and the last entry of a log identifies the whole log.

use std::collections::BTreeMap;

use crate::Set;

/// An index into [`Cluster::views`]. Epoch 0 is the time before the first view.
pub type Epoch = usize;

/// The id of an entry. It also stands for the log that ends with this entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Entry {
    pub epoch: Epoch,
    pub index: u64,
}

impl Entry {
    /// The empty log.
    pub const ZERO: Self = Self { epoch: 0, index: 0 };
}

/// The whole state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Cluster {
    pub registry: Registry,
    /// One view for each epoch that was issued.
    pub views: Vec<View>,
    pub nodes: Vec<Node>,
    /// The responses that each node has sent to each epoch's coordinator. Until the coordinator has written its barrier,
    /// a response is the log with which the node promised. Afterwards, it is the last entry that the node acknowledged.
    /// A response stays valid even if the node loses its data, because it may still be on its way.
    pub responses: BTreeMap<(Epoch, usize), Entry>,
    /// The number of times that a node has lost data.
    pub losses: u32,
    /// Whether a node has ever replaced a committed entry.
    pub has_overwritten: bool,
    /// Whether an epoch with entries was ever given to a second coordinator.
    pub has_shared_epoch: bool,
    /// The rule that is switched off, to show that it is needed.
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Registry {
    pub active: Option<Epoch>,
    pub proposed: Option<Epoch>,
    /// The nodes that are known to have lost data.
    pub marked: Set,
    /// The marks that the activation of the proposed view will clear.
    pub clears: Set,
}

/// A view, and the progress of its coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct View {
    /// The node that may still create the barrier. `None` if the epoch was skipped.
    pub coordinator: Option<usize>,
    pub members: Set,
    /// The members of the view that was active when this one was proposed. Empty for a first view.
    pub before: Set,
    /// The number of machines that must store each write: half of the cluster.
    pub copies: usize,
    /// The entry that precedes the barrier.
    pub base: Entry,
    /// The last entry that the coordinator has created. `None` until it has created the barrier.
    pub tail: Option<Entry>,
    /// The last committed entry of this epoch.
    pub committed: Option<Entry>,
    pub was_activated: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Node {
    pub process: Process,
    pub disk: Disk,
    /// The registry's record of a committed entry that the node has acknowledged.
    pub floor: Entry,
    /// The node's last snapshot, if only an epoch above the node's promise has committed it. Otherwise zero.
    pub ahead: Entry,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Process {
    /// The process has not registered since it started.
    #[default]
    Starting,
    /// The registry has responded, but the node has not persisted the response.
    Registering {
        epoch: Epoch,
        is_marked: bool,
    },
    Running,
    /// The node's disk no longer exists.
    Gone,
}

/// The durable state of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Disk {
    pub promised: Epoch,
    pub log: Entry,
    pub is_marked: bool,
}

/// A rule of the protocol. Without any one of them, the model checker finds a state that violates an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Rule {
    /// † The next candidate is appointed under a new epoch.
    NewEpochForNextCandidate,
    /// † Every view, including the first, has enough members for the required copies.
    MinimumViewSize,
    /// A node refuses epochs below its promise (INV-3).
    RefuseLowerEpochs,
    /// † A node refuses entries that conflict with its snapshot, even from the coordinator that it follows.
    KeepSnapshot,
    /// † Only members of the active view count in a takeover, and learners do not.
    LearnersNeverCount,
    /// A view is activated only after a write quorum holds its barrier (INV-5).
    BarrierBeforeActivation,
    /// A view is activated only while it is the proposed one (INV-8).
    ActivateOnlyProposed,
    /// † Nothing is committed in a view until it is activated.
    CommitOnlyAfterActivation,
    /// † A process with another disk is never taken for the node (INV-9).
    DiskIdentity,
    /// A node whose log ends below its floor is marked.
    Floors,
    /// † A registering node promises the newest epoch before it answers anything.
    PromiseAtRegistration,
    /// A marked node refuses every prepare and append (INV-4).
    MarkedNodesRefuse,
    /// † A node clears its mark only if an active view excludes it.
    UnmarkOnlyOutsideView,
    /// † A node keeps its mark while it knows of a newer epoch than that view's.
    UnmarkOnlyWithoutNewerEpoch,
    /// † A node that clears its mark promises that view's epoch.
    UnmarkWithPromise,
}

impl Cluster {
    /// A new cluster without nodes.
    pub fn new(without: Option<Rule>) -> Self {
        Self {
            registry: Registry::default(),
            views: vec![View::default()],
            nodes: Vec::new(),
            responses: BTreeMap::new(),
            losses: 0,
            has_overwritten: false,
            has_shared_epoch: false,
            without,
        }
    }

    /// A cluster that a recovery has founded. Its nodes have a committed state that ends at `index`, and have not started.
    pub fn recovered(nodes: usize, index: u64) -> Self {
        let first = Entry { epoch: 1, index };
        let view = View {
            members: (0..nodes).collect(),
            copies: nodes.div_ceil(2),
            tail: Some(first),
            committed: Some(first),
            was_activated: true,
            ..View::default()
        };
        let node =
            Node { disk: Disk { log: first, ..Disk::default() }, floor: first, ..Node::default() };
        Self {
            registry: Registry { active: Some(1), ..Registry::default() },
            views: vec![View::default(), view],
            nodes: vec![node; nodes],
            ..Self::new(None)
        }
    }

    pub(super) fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    pub fn newest_epoch(&self) -> Epoch {
        self.views.len() - 1
    }

    /// The members of the active view.
    pub fn members(&self) -> Set {
        self.registry.active.map_or(Set::EMPTY, |epoch| self.views[epoch].members)
    }

    /// Whether some coordinator has created this entry.
    pub(super) fn exists(&self, entry: Entry) -> bool {
        let view = self.views.get(entry.epoch);
        let is_of = |view: &View| entry.index > view.base.index && Some(entry) <= view.tail;
        entry == Entry::ZERO || view.is_some_and(is_of)
    }

    /// The longest common prefix of two logs.
    pub(super) fn common(&self, mut one: Entry, mut other: Entry) -> Entry {
        while one.epoch != other.epoch {
            let newer = if one.epoch > other.epoch { &mut one } else { &mut other };
            *newer = self.views[newer.epoch].base;
        }
        one.min(other)
    }

    pub fn contains(&self, log: Entry, entry: Entry) -> bool {
        self.common(log, entry) == entry
    }

    /// Whether this entry, or one that follows it, was committed in its epoch (INV-5).
    pub fn is_committed(&self, entry: Entry) -> bool {
        self.is_committed_by(self.newest_epoch(), entry)
    }

    /// Whether this epoch or an earlier one has committed the entry.
    pub(super) fn is_committed_by(&self, epoch: Epoch, entry: Entry) -> bool {
        let mut commits = self.views[..=epoch].iter().rev().filter_map(|view| view.committed);
        entry == Entry::ZERO || commits.any(|committed| self.contains(committed, entry))
    }

    /// Whether a node responds to the coordinator that it has promised to follow.
    pub(super) fn is_answering(&self, node: usize) -> bool {
        let Node { process, disk, .. } = &self.nodes[node];
        let is_marked = disk.is_marked && self.has(Rule::MarkedNodesRefuse);
        *process == Process::Running && !is_marked
    }
}

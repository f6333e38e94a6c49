//! The state of the specification, which numbers nodes and epochs without gaps.

use std::collections::BTreeMap;

use quorate_node::log::Meta;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, Epoch, NodeId, ProcessId};
use quorate_protocol::view::Members;
use quorate_server::core::state::State;
use quorate_spec::Set;
use quorate_spec::cluster::{Action, Cluster, Disk, Entry};

#[derive(Debug)]
pub(super) struct Model {
    pub(super) cluster: Cluster,
    pub(super) actions: u64,
    pub(super) nodes: BTreeMap<NodeId, usize>,
    pub(super) epochs: BTreeMap<Epoch, usize>,
    /// The disk of each node, according to the registry.
    pub(super) disks: BTreeMap<NodeId, DiskId>,
    /// The newest process on each disk.
    pub(super) processes: BTreeMap<DiskId, ProcessId>,
    /// For each epoch whose proposal was never seen, the specification before it, and the registry after it.
    pub(super) skipped: BTreeMap<Epoch, (Cluster, State)>,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            cluster: Cluster::new(None),
            actions: 0,
            nodes: BTreeMap::new(),
            epochs: BTreeMap::from([(Epoch(0), 0)]),
            disks: BTreeMap::new(),
            processes: BTreeMap::new(),
            skipped: BTreeMap::new(),
        }
    }
}

impl Model {
    pub(super) fn recovered(state: &State) -> Self {
        let first = state.directory.values().next().expect("a node is among the founders").floor;
        Self {
            cluster: Cluster::recovered(state.directory.len(), first.index.0),
            nodes: state.directory.keys().copied().zip(0..).collect(),
            epochs: BTreeMap::from([(Epoch(0), 0), (first.epoch, 1)]),
            disks: state.directory.iter().map(|(node, known)| (*node, known.disk_id)).collect(),
            ..Self::default()
        }
    }

    pub(super) fn step(&mut self, action: Action) -> Result<(), String> {
        self.actions += 1;
        let stepped = self.cluster.step(action);
        stepped.map_err(|reason| self.explain(&format!("{action:?} is not allowed: {reason}")))
    }

    pub(super) fn explain(&self, what: &str) -> String {
        format!(
            "{what}\n  nodes {:?}\n  epochs {:?}\n  {:?}",
            self.nodes, self.epochs, self.cluster
        )
    }

    pub(super) fn node(&self, node: NodeId) -> Result<usize, String> {
        self.nodes.get(&node).copied().ok_or_else(|| format!("{node} was never issued"))
    }

    pub(super) fn set(&self, members: &Members) -> Result<Set, String> {
        members.iter().map(|node| self.node(node)).collect()
    }

    pub(super) fn epoch(&self, epoch: Epoch) -> Result<usize, String> {
        self.epochs.get(&epoch).copied().ok_or_else(|| format!("{epoch} was never issued"))
    }

    pub(super) fn entry(&self, entry: EntryId) -> Result<Entry, String> {
        Ok(Entry { epoch: self.epoch(entry.epoch)?, index: entry.index.0 })
    }

    pub(super) fn disk(&self, meta: &Meta, last: EntryId) -> Result<Disk, String> {
        Ok(Disk {
            promised: self.epoch(meta.promised.epoch)?,
            log: self.entry(last)?,
            is_marked: meta.lost_data,
        })
    }
}

//! Checks that an entry id always identifies the same contents, and that every acknowledged change is on the disks of a
//! write quorum.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::log::LogOp;
use quorate_protocol::entry::{Entry, decode_batch};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, NodeId};
use quorate_protocol::view::View;

use super::FirstViolation;

/// Tracks the entries and checkpoints that each node has on disk.
#[derive(Debug, Default)]
pub(crate) struct Durable {
    pub(super) wrong: FirstViolation,
    entries: BTreeMap<EntryId, Entry>,
    written: BTreeMap<EntryId, BTreeSet<NodeId>>,
    /// The index of each node's newest checkpoint.
    saved: BTreeMap<NodeId, Index>,
    acknowledged: BTreeSet<EntryId>,
}

impl Durable {
    /// Records that a node wrote these operations to its log.
    pub(crate) fn written(&mut self, node: NodeId, ops: &[LogOp]) {
        for op in ops {
            let LogOp::Append { prev, batch, .. } = op else { continue };
            let frames = decode_batch(*prev, batch).expect("a node writes what it has checked");
            for entry in frames.into_iter().map(|frame| frame.entry) {
                self.found(node, &[entry.id]);
                let first = self.entries.entry(entry.id).or_insert_with(|| entry.clone());
                self.wrong.unless(*first == entry, || {
                    format!("one log has {first:?}, and another {entry:?}")
                });
            }
        }
    }

    /// Records that these entries are in a node's log.
    pub(crate) fn found(&mut self, node: NodeId, entry_ids: &[EntryId]) {
        for entry_id in entry_ids {
            self.written.entry(*entry_id).or_default().insert(node);
        }
    }

    /// Records that a node has a checkpoint as of entry `at`.
    pub(crate) fn saved(&mut self, node: NodeId, at: EntryId) {
        let saved = self.saved.entry(node).or_default();
        *saved = at.index.max(*saved);
    }

    /// Whether a node ever had this entry on disk.
    pub(crate) fn held(&self, node: NodeId, entry_id: EntryId) -> bool {
        self.written.get(&entry_id).is_some_and(|nodes| nodes.contains(&node))
            || self.saved.get(&node).is_some_and(|index| *index >= entry_id.index)
    }

    /// The newest change that was acknowledged.
    pub(crate) fn newest_acknowledged(&self) -> EntryId {
        self.acknowledged.last().copied().unwrap_or_default()
    }

    /// The newest entry that any node has written.
    pub(crate) fn newest_written(&self) -> EntryId {
        self.written.keys().next_back().copied().unwrap_or_default()
    }

    /// Checks a change that a coordinator acknowledges. The change must be committed in one of `views`. This is
    /// normally the coordinator's own view. It can be a later view if the coordinator was replaced and learned of the
    /// commit from its successor.
    pub(crate) fn acknowledged<'a>(
        &mut self,
        views: impl Iterator<Item = &'a View>,
        entry_id: EntryId,
    ) {
        if !self.acknowledged.insert(entry_id) {
            return;
        }
        let is_held = |view: &View| {
            let holders = view.members.iter().filter(|node| self.held(*node, entry_id)).count();
            holders >= view.members.write_quorum()
        };
        let views: Vec<_> = views.collect();
        let is_committed = views.iter().any(|view| is_held(view));
        self.wrong.unless(is_committed, || {
            format!("{entry_id} was acknowledged, but no majority of {views:?} has it on disk")
        });
    }
}

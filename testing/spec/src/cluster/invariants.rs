//! The properties of every reachable state. The numbers are those of `ARCHITECTURE.md`.

use super::state::{Cluster, Entry, Node, Process, View};
use crate::{Reason, require};

impl Cluster {
    /// Returns the first invariant that this state violates.
    pub fn check(&self) -> Result<(), Reason> {
        require(!self.has_shared_epoch, "INV-1: two coordinators share an epoch")?;
        require(!self.has_overwritten, "INV-6: a node replaces an entry that it may have applied")?;
        require(self.keeps_commits(), "INV-5: a later coordinator lacks a committed entry")?;
        require(self.fences_old_views(), "INV-8: a replaced view still has a write quorum")?;
        require(self.has_copies(), "INV-12: a committed entry is on too few machines")?;
        require(self.can_take_over(), "one loss of data leaves no takeover quorum")
    }

    /// Each view with the later views .
    fn pairs(&self) -> impl Iterator<Item = (&View, &View)> {
        let views = &self.views;
        (0..views.len()).flat_map(move |at| views[at + 1..].iter().map(move |it| (&views[at], it)))
    }

    /// Every coordinator starts from a log with all entries that earlier epochs have committed, or ever will. So the
    /// committed entries form a single sequence, and no acknowledged write is lost.
    fn keeps_commits(&self) -> bool {
        self.pairs().all(|(old, new)| {
            let committed = old.committed.unwrap_or(Entry::ZERO);
            new.tail.is_none() || self.contains(new.base, committed)
        })
    }

    /// Once a view is activated, no earlier view can confirm a read or commit a write.
    fn fences_old_views(&self) -> bool {
        let Some(active) = self.registry.active else { return true };
        (0..active).all(|epoch| {
            let view = &self.views[epoch];
            let follows = |node| self.is_answering(node) && self.nodes[node].disk.promised <= epoch;
            !view.was_activated || view.members.count(follows) < view.members.majority()
        })
    }

    /// The newest committed entry is on half of the machines, rounded up, except for those that have lost data since.
    fn has_copies(&self) -> bool {
        let newest = self.views.iter().rev().find_map(|it| Some((it.committed?, it.copies)));
        newest.is_none_or(|(entry, copies)| {
            let holders = self.nodes.iter().filter(|node| self.contains(node.disk.log, entry));
            holders.count() + self.losses as usize >= copies
        })
    }

    /// If the active view stores at least two copies and at most one node has lost data, an election is still possible.
    fn can_take_over(&self) -> bool {
        let Some(view) = self.registry.active.map(|epoch| &self.views[epoch]) else { return true };
        let is_able = |node: usize| {
            let Node { process, disk, .. } = &self.nodes[node];
            *process == Process::Running && !disk.is_marked
        };
        let able = view.members.count(is_able);
        view.copies < 2 || self.losses > 1 || able >= view.members.takeover_quorum()
    }
}

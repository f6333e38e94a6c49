//! The effect of each action, and the responses and commits that follow it.

use super::action::Action;
use super::state::{Cluster, Disk, Entry, Epoch, Node, Process, Registry, Rule, View};
use crate::{Reason, Set};

impl Cluster {
    /// Performs an action, or returns the condition that prevents it.
    pub fn step(&mut self, action: Action) -> Result<(), Reason> {
        self.allows(action)?;
        match action {
            Action::Join => self.nodes.push(Node::default()),
            Action::Register { node } => self.register(node),
            Action::Mark { node } => self.mark(node),
            Action::ReportFloor { node, floor } => self.nodes[node].floor = floor,
            Action::Propose { coordinator, members, size } => {
                self.propose(coordinator, members, size);
            }
            Action::SkipEpoch => self.views.push(View::default()),
            Action::Withdraw => self.withdraw(),
            Action::Activate { epoch } => self.activate(epoch),
            Action::Open { epoch, base } => {
                let view = &mut self.views[epoch];
                view.base = base;
                view.tail = Some(Entry { epoch, index: base.index + 1 });
                self.responses.retain(|(to, _), _| *to != epoch);
            }
            Action::Order { last } => self.views[last.epoch].tail = Some(last),
            Action::Restart { node } => self.nodes[node].process = Process::Starting,
            Action::Resume { node } => self.resume(node),
            Action::Promise { node, epoch } => self.nodes[node].disk.promised = epoch,
            Action::Append { node, last } => self.append(node, last),
            Action::Copy { node, snapshot } => {
                if !self.contains(self.nodes[node].disk.log, snapshot) {
                    self.nodes[node].disk.log = snapshot;
                }
                self.nodes[node].ahead = snapshot;
            }
            Action::MarkSelf { node } => self.nodes[node].disk.is_marked = true,
            Action::Unmark { node, epoch } => {
                let promised = if self.has(Rule::UnmarkWithPromise) { epoch } else { 0 };
                let disk = &mut self.nodes[node].disk;
                disk.promised = disk.promised.max(promised);
                disk.is_marked = false;
            }
            Action::Apply { .. } => return Ok(()),
            Action::LoseData { node, found } => {
                self.nodes[node].disk = found;
                self.nodes[node].ahead = Entry::ZERO;
                self.losses += 1;
            }
            Action::Wipe { node } => {
                let is_noticed = self.has(Rule::DiskIdentity);
                self.nodes[node].process =
                    if is_noticed { Process::Gone } else { Process::Starting };
                self.nodes[node].disk = Disk::default();
                self.nodes[node].ahead = Entry::ZERO;
                self.losses += 1;
            }
        }
        for node in 0..self.nodes.len() {
            let Node { disk, ahead, .. } = self.nodes[node];
            if self.is_committed_by(disk.promised, ahead) {
                self.nodes[node].ahead = Entry::ZERO;
            }
            self.respond(node);
        }
        self.commit();
        self.forget();
        Ok(())
    }

    fn register(&mut self, node: usize) {
        let is_below_floor = self.is_below_floor(node, self.nodes[node].disk);
        let is_first_call = self.nodes[node].process == Process::Starting;
        if is_first_call && is_below_floor && self.has(Rule::Floors) {
            self.mark(node);
        }
        let is_marked = self.registry.marked.minus(self.registry.clears).contains(node);
        self.nodes[node].process = match self.nodes[node].process {
            // Any of the responses may reach the node, so keep the weakest.
            Process::Registering { epoch, is_marked: was_marked } => {
                Process::Registering { epoch, is_marked: is_marked && was_marked }
            }
            _ => Process::Registering { epoch: self.newest_epoch(), is_marked },
        };
    }

    fn resume(&mut self, node: usize) {
        let Process::Registering { epoch, is_marked } = self.nodes[node].process else { return };
        self.nodes[node].process = Process::Running;
        self.nodes[node].disk.is_marked |= is_marked;
        if self.has(Rule::PromiseAtRegistration) {
            self.nodes[node].disk.promised = epoch.max(self.nodes[node].disk.promised);
        }
    }

    fn mark(&mut self, node: usize) {
        self.registry.marked = self.registry.marked.with(node);
        self.registry.clears = self.registry.clears.without(node);
        self.nodes[node].floor = Entry::ZERO;
    }

    fn propose(&mut self, coordinator: usize, members: Set, size: usize) {
        let coordinator = Some(coordinator);
        let before = self.members();
        let marked = self.registry.marked;
        self.registry.clears = members.minus(before).filter(|node| marked.contains(node));
        if let Some(epoch) = self.registry.proposed
            && !self.has(Rule::NewEpochForNextCandidate)
        {
            let view = &mut self.views[epoch];
            self.has_shared_epoch |= view.tail.is_some() && view.coordinator != coordinator;
            view.coordinator = coordinator;
            return;
        }
        self.registry.proposed = Some(self.views.len());
        self.views.push(View {
            coordinator,
            members,
            before,
            copies: size.div_ceil(2),
            ..View::default()
        });
    }

    fn withdraw(&mut self) {
        self.registry.proposed = None;
        self.registry.clears = Set::EMPTY;
    }

    fn activate(&mut self, epoch: Epoch) {
        let Registry { marked, clears, .. } = self.registry;
        self.registry.marked = marked.minus(clears);
        self.registry.clears = Set::EMPTY;
        self.registry.proposed = self.registry.proposed.filter(|proposed| *proposed != epoch);
        self.registry.active = Some(epoch);
        self.views[epoch].was_activated = true;
    }

    /// Replaces a node's log, and notes whether that drops an entry that the node might have applied.
    fn append(&mut self, node: usize, log: Entry) {
        let Node { disk, ahead, .. } = self.nodes[node];
        let commits = self.views[..=disk.promised].iter().filter_map(|view| view.committed);
        let mut applied = commits.map(|committed| self.common(committed, disk.log)).chain([ahead]);
        self.has_overwritten |=
            !self.contains(log, disk.log) && applied.any(|it| !self.contains(log, it));
        self.nodes[node].disk.log = log;
    }

    /// Records a node's response to the coordinator that it has promised to follow.
    fn respond(&mut self, node: usize) {
        let disk = self.nodes[node].disk;
        let epoch = disk.promised;
        let view = &self.views[epoch];
        if !self.is_answering(node) {
            return;
        }
        let Some(tail) = view.tail else {
            self.responses.entry((epoch, node)).or_insert(disk.log);
            return;
        };
        // A node cannot compare the entries that its snapshot has replaced, so it acknowledges them unseen.
        let unseen = self.nodes[node].ahead.index.saturating_sub(1).min(tail.index);
        let held = if disk.log.epoch == epoch { disk.log.index } else { 0 };
        let index = held.max(unseen);
        if index > view.base.index {
            let acknowledged = self.responses.entry((epoch, node)).or_default();
            *acknowledged = Entry { epoch, index }.max(*acknowledged);
        }
    }

    /// Commits the entries that a write quorum has acknowledged.
    fn commit(&mut self) {
        let needs_activation = self.has(Rule::CommitOnlyAfterActivation);
        for (&(epoch, _), &entry) in &self.responses {
            let view = &mut self.views[epoch];
            let holds = |node| self.responses.get(&(epoch, node)).is_some_and(|it| *it >= entry);
            let may_commit = view.tail.is_some() && (view.was_activated || !needs_activation);
            if may_commit && view.members.count(holds) >= view.members.majority() {
                view.committed = view.committed.max(Some(entry));
            }
        }
    }

    /// Forgets the facts that can no longer matter, so that the model checker sees fewer distinct states.
    fn forget(&mut self) {
        let may_activate_any = !self.has(Rule::ActivateOnlyProposed);
        for (epoch, view) in self.views.iter_mut().enumerate() {
            let is_current = self.registry.proposed == Some(epoch);
            if !view.was_activated && !is_current && !may_activate_any {
                view.members = Set::EMPTY;
            }
            if view.tail.is_some() && !is_current {
                view.before = Set::EMPTY;
                view.coordinator = None;
            }
        }
        let counts_learners = !self.has(Rule::LearnersNeverCount);
        self.responses.retain(|&(epoch, node), entry| {
            let view = &self.views[epoch];
            match view.tail {
                Some(_) if view.was_activated && Some(*entry) <= view.committed => false,
                Some(_) => view.members.contains(node),
                None => {
                    view.before.contains(node) || view.coordinator == Some(node) || counts_learners
                }
            }
        });
    }
}

//! The conditions under which each action is allowed.

use super::action::Action;
use super::state::{Cluster, Disk, Entry, Epoch, Process, Rule};
use crate::{Reason, Set, require};

impl Cluster {
    /// Returns the first condition that prevents an action in this state.
    pub fn allows(&self, action: Action) -> Result<(), Reason> {
        let process = |node: usize| self.nodes[node].process;
        match action {
            Action::Join
            | Action::Mark { .. }
            | Action::SkipEpoch
            | Action::Withdraw
            | Action::MarkSelf { .. } => Ok(()),
            Action::Register { node } => require(
                matches!(process(node), Process::Starting | Process::Registering { .. }),
                "only a starting node registers",
            ),
            Action::Resume { node } => require(
                matches!(process(node), Process::Registering { .. }),
                "a node needs a response to its registration",
            ),
            Action::Restart { node } | Action::Wipe { node } => {
                require(process(node) != Process::Gone, "a disk that is gone never returns")
            }
            Action::ReportFloor { floor: entry, .. } | Action::Apply { entry } => {
                require(self.exists(entry) && self.is_committed(entry), "it is not committed")
            }
            Action::Propose { coordinator, members, size } => {
                self.may_propose(coordinator, members, size)
            }
            Action::Activate { epoch } => self.may_activate(epoch),
            Action::Open { epoch, base } => {
                require(self.views[epoch].tail.is_none(), "an epoch has only one barrier")?;
                self.may_start_from(epoch, base)
            }
            Action::Order { last } => {
                let view = &self.views[last.epoch];
                require(view.was_activated, "only an activated view orders requests")?;
                require(Some(last) > view.tail, "a coordinator only appends")
            }
            Action::Promise { node, epoch } => {
                require(process(node) == Process::Running, "the node has not registered")?;
                require(epoch <= self.newest_epoch(), "the epoch was never issued")?;
                let is_lower = epoch < self.nodes[node].disk.promised;
                require(!(is_lower && self.has(Rule::RefuseLowerEpochs)), "promises only rise")
            }
            Action::Append { node, last } => self.may_append(node, last),
            Action::Copy { node, snapshot } => {
                require(process(node) != Process::Gone, "the node is gone")?;
                require(self.exists(snapshot), "the snapshot does not exist")?;
                require(self.is_committed(snapshot), "a snapshot has only committed entries")
            }
            Action::Unmark { node, epoch } => self.may_unmark(node, epoch),
            Action::LoseData { node, found } => self.may_lose_data(node, found),
        }
    }

    fn may_propose(&self, coordinator: usize, members: Set, size: usize) -> Result<(), Reason> {
        require(members.contains(coordinator), "a coordinator is a member of its view")?;
        let has_copies = members.majority() >= size.div_ceil(2);
        require(has_copies || !self.has(Rule::MinimumViewSize), "the view is too small")?;
        match self.registry.active {
            Some(_) => require(self.members().contains(coordinator), "only a member takes over"),
            None => require(self.registry.proposed.is_none(), "a first view is withdrawn first"),
        }
    }

    fn may_activate(&self, epoch: Epoch) -> Result<(), Reason> {
        let view = &self.views[epoch];
        let is_proposed = match self.has(Rule::ActivateOnlyProposed) {
            true => self.registry.proposed == Some(epoch),
            false => !view.was_activated,
        };
        require(is_proposed, "the view is not the proposed one")?;
        require(view.tail.is_some(), "the view has no barrier")?;
        let holders = view.members.count(|node| self.responses.contains_key(&(epoch, node)));
        let is_held = holders >= view.members.majority();
        require(is_held || !self.has(Rule::BarrierBeforeActivation), "too few hold the barrier")
    }

    /// The takeover: a coordinator starts from a log that is as new as those of a takeover quorum, and as its own.
    fn may_start_from(&self, epoch: Epoch, base: Entry) -> Result<(), Reason> {
        let view = &self.views[epoch];
        let promised_with = |node| self.responses.get(&(epoch, node)).copied();
        let coordinator = view.coordinator.ok_or("the epoch has no coordinator")?;
        let own = promised_with(coordinator).ok_or("the coordinator has not promised")?;
        if view.before == Set::EMPTY {
            return require(base == own, "a first view starts from its coordinator's log");
        }
        require(self.exists(base) && base.epoch < epoch, "the log is not of an earlier epoch")?;
        require(base >= own, "the coordinator's own log is newer")?;
        let voters = match self.has(Rule::LearnersNeverCount) {
            true => view.before,
            false => (0..self.nodes.len()).collect(),
        };
        let covered = voters.count(|node| promised_with(node).is_some_and(|log| log <= base));
        require(covered >= view.before.takeover_quorum(), "too few members have promised")
    }

    fn may_append(&self, node: usize, last: Entry) -> Result<(), Reason> {
        let disk = &self.nodes[node].disk;
        let view = &self.views[disk.promised];
        require(self.is_answering(node), "the node is marked or has not registered")?;
        require(self.exists(last), "the entry does not exist")?;
        require(!self.contains(disk.log, last), "the node already holds the entry")?;
        let keeps_snapshot = self.contains(last, self.nodes[node].ahead);
        require(keeps_snapshot || !self.has(Rule::KeepSnapshot), "it conflicts with the snapshot")?;
        if let Some(tail) = view.tail {
            return require(self.contains(tail, last), "the coordinator does not have the entry");
        }
        require(view.coordinator == Some(node), "the coordinator has no barrier")?;
        let mut logs = self.views.iter().filter_map(|earlier| earlier.tail);
        let is_source =
            |log| self.contains(log, last) && self.may_start_from(disk.promised, log).is_ok();
        require(logs.any(is_source), "the entry is not from the best log")
    }

    fn may_unmark(&self, node: usize, epoch: Epoch) -> Result<(), Reason> {
        require(self.nodes[node].process == Process::Running, "the node has not registered")?;
        require(self.views[epoch].was_activated, "the view was never active")?;
        let is_member = self.views[epoch].members.contains(node);
        require(!(is_member && self.has(Rule::UnmarkOnlyOutsideView)), "the node is a member")?;
        let is_old = epoch < self.nodes[node].disk.promised;
        require(!(is_old && self.has(Rule::UnmarkOnlyWithoutNewerEpoch)), "a newer epoch exists")
    }

    fn may_lose_data(&self, node: usize, found: Disk) -> Result<(), Reason> {
        require(self.nodes[node].process == Process::Starting, "the node is running")?;
        require(self.exists(found.log), "the log never existed")?;
        let is_detectable = found.is_marked || self.is_below_floor(node, found);
        require(is_detectable, "the loss cannot be detected")
    }

    pub(super) fn is_below_floor(&self, node: usize, disk: Disk) -> bool {
        disk.log < self.nodes[node].floor
    }
}

//! A gateway's copy of the shared subscriptions: the members of each group, and the messages assigned to them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::filter_index::FilterIndex;
use super::records::{Assignment, AssignmentId, SessionId};
use super::topic;
use super::work::{LOOKUP_NS, Work};

/// The approximate memory used by an assignment, excluding its filter.
pub(crate) const ASSIGNMENT_BYTES: usize = 400;

/// The sessions that share one subscription. A group always has a member.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) members: BTreeSet<SessionId>,
    /// The members that are online, sorted.
    pub(crate) online: Vec<SessionId>,
}

#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// The groups, by their full filter.
    groups: BTreeMap<Arc<str>, Group>,
    index: FilterIndex<Arc<str>>,
    /// The assignments by their own number. `by_message` and `by_member` list the same assignments.
    assignments: BTreeMap<u64, (AssignmentId, Assignment)>,
    by_message: BTreeSet<AssignmentId>,
    by_member: BTreeMap<SessionId, BTreeSet<u64>>,
    bytes: usize,
}

impl Groups {
    /// Adds a member to a group, or updates whether the member is online.
    pub(crate) fn join(&mut self, name: &Arc<str>, member: &SessionId, is_online: bool) {
        let Some(filter) = topic::shared_filter(name) else { return };
        let group = self.groups.entry(name.clone()).or_insert_with(|| {
            self.index.set(&filter.into(), name, true);
            Group::default()
        });
        group.members.insert(member.clone());
        match group.online.binary_search(member) {
            Err(at) if is_online => group.online.insert(at, member.clone()),
            Ok(at) if !is_online => drop(group.online.remove(at)),
            _ => {}
        }
    }

    pub(crate) fn leave(&mut self, name: &str, member: &SessionId) {
        let Some(group) = self.groups.get_mut(name) else { return };
        group.members.remove(member);
        if let Ok(at) = group.online.binary_search(member) {
            group.online.remove(at);
        }
        if let Some(filter) = topic::shared_filter(name).filter(|_| group.members.is_empty()) {
            self.groups.remove(name);
            self.index.set(&filter.into(), &name.into(), false);
        }
    }

    /// Returns the number of groups.
    pub(crate) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Group> {
        self.groups.get(name)
    }

    /// Returns the number of groups in which the user of this session has a member.
    pub(crate) fn count_of_user(&self, session: &SessionId, work: &Work) -> usize {
        work.spend(self.groups.len() as u64 * LOOKUP_NS);
        let first = session.first_of_user();
        let has_user = |group: &&Group| {
            group.members.range(&first..).next().is_some_and(|it| it.user() == session.user())
        };
        self.groups.values().filter(has_user).count()
    }

    /// Returns the names of the groups whose filter matches a topic.
    pub(crate) fn matching(&self, topic: &str, work: &Work) -> Vec<Arc<str>> {
        self.index.find(topic, work)
    }

    /// Adds an assignment, and returns its member.
    pub(crate) fn assign(&mut self, id: AssignmentId, assignment: Assignment) -> SessionId {
        let member = assignment.member.clone();
        self.bytes += bytes_of(&assignment);
        self.by_message.insert(id);
        self.by_member.entry(member.clone()).or_default().insert(id.number);
        self.assignments.insert(id.number, (id, assignment));
        member
    }

    pub(crate) fn unassign(&mut self, id: AssignmentId) {
        let Some((id, assignment)) = self.assignments.remove(&id.number) else { return };
        self.bytes -= bytes_of(&assignment);
        self.by_message.remove(&id);
        let numbers = self.by_member.get_mut(&assignment.member).expect("`assign` has added it");
        numbers.remove(&id.number);
        if numbers.is_empty() {
            self.by_member.remove(&assignment.member);
        }
    }

    /// Returns the accounted size of all assignments.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the accounted size of the assignments of one message.
    pub(crate) fn bytes_for(&self, message: u64) -> usize {
        self.of_messages(message..=message).map(bytes_of).sum()
    }

    /// Returns the first assignment whose own number is above `number`.
    pub(crate) fn after(&self, number: u64) -> Option<&(AssignmentId, Assignment)> {
        self.assignments.range(number + 1..).next().map(|(_, entry)| entry)
    }

    /// Returns a member's assignments whose own numbers are above `after`, in order.
    pub(crate) fn assigned_to<'a>(
        &'a self,
        member: &SessionId,
        after: u64,
    ) -> impl Iterator<Item = &'a (AssignmentId, Assignment)> + use<'a> {
        let numbers = self.by_member.get(member).into_iter();
        numbers.flat_map(move |it| it.range(after + 1..)).map(|number| &self.assignments[number])
    }

    /// Returns the number of a member's assignments.
    pub(crate) fn backlog(&self, member: &SessionId) -> usize {
        self.by_member.get(member).map_or(0, BTreeSet::len)
    }

    /// Returns the assignments of the logged messages with these numbers.
    pub(crate) fn of_messages(
        &self,
        messages: RangeInclusive<u64>,
    ) -> impl Iterator<Item = &Assignment> {
        let first = AssignmentId { message: *messages.start(), number: 0 };
        let last = AssignmentId { message: *messages.end(), number: u64::MAX };
        self.by_message.range(first..=last).map(|id| &self.assignments[&id.number].1)
    }

    pub(crate) fn is_assigned(&self, message: u64) -> bool {
        self.of_messages(message..=message).next().is_some()
    }
}

fn bytes_of(assignment: &Assignment) -> usize {
    ASSIGNMENT_BYTES + assignment.group.len()
}

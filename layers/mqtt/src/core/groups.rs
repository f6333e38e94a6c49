//! A gateway's copy of the shared subscriptions: the members of each group, its position, and its assignments.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_protocol::ids::Revision;

use super::filter_index::FilterIndex;
use super::log::Log;
use super::message::Message;
use super::records::{Assignment, AssignmentId, GroupPosition, SessionId};
use super::topic;
use super::work::{LOOKUP_NS, Work};

/// The number of assignments that one member can have in one group.
pub(crate) const SLOTS: usize = 32;

/// The size of a user's assignments at which each of its members has only one slot.
const USER_BYTES_MAX: usize = 4 << 20;

/// The approximate memory used by an assignment, excluding its filter.
const ASSIGNMENT_BYTES: usize = 400;

/// The sessions that share one subscription.
#[derive(Debug, Default)]
pub(crate) struct Group {
    pub(crate) record: Option<GroupRecord>,
    pub(crate) position: GroupPosition,
    pub(crate) members: BTreeSet<SessionId>,
    /// The members that are online, sorted.
    pub(crate) online: Vec<SessionId>,
    /// The assignments by their holder, who may have left the group. No set is empty.
    pub(crate) held: BTreeMap<Option<SessionId>, BTreeSet<AssignmentId>>,
}

/// The record that each joining member writes. The router deletes it after the last member has left.
#[derive(Debug)]
pub(crate) struct GroupRecord {
    /// The revision that created the record. The group gets the later messages.
    pub(crate) since: Revision,
    /// The last session that has joined, and the revision at which it did.
    pub(crate) joiner: SessionId,
    pub(crate) joined_at: Revision,
}

#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// The groups, by their full filter.
    groups: BTreeMap<Arc<str>, Group>,
    pub(crate) index: FilterIndex<Arc<str>>,
    /// The assignments by their own number. `by_message` and `by_member` list the same assignments.
    assignments: BTreeMap<u64, (AssignmentId, Assignment)>,
    by_message: BTreeSet<AssignmentId>,
    by_member: BTreeSet<(SessionId, u64)>,
    /// The size of the assignments of each [owner](SessionId::owner) that has any.
    bytes: BTreeMap<String, usize>,
}

impl Group {
    pub(crate) fn since(&self) -> Option<Revision> {
        self.record.as_ref().map(|it| it.since)
    }

    /// Returns the unassigned messages of the parent topic that the main position has passed. `name` is this group's.
    pub(crate) fn passed<'a>(
        &self,
        name: &str,
        log: &'a Log,
    ) -> impl Iterator<Item = u64> + use<'a> {
        let GroupPosition { main, parent } = self.position;
        let later = topic::parent_of_group(name).map(|topic| log.of_topic(topic, parent));
        later.into_iter().flatten().take_while(move |number| *number <= main)
    }

    pub(crate) fn is_online(&self, member: &SessionId) -> bool {
        self.online.binary_search(member).is_ok()
    }

    fn set_online(&mut self, member: &SessionId, is_online: bool) {
        match self.online.binary_search(member) {
            Err(at) if is_online => self.online.insert(at, member.clone()),
            Ok(at) if !is_online => drop(self.online.remove(at)),
            _ => {}
        }
    }

    fn is_empty(&self) -> bool {
        self.record.is_none() && self.members.is_empty() && self.held.is_empty()
    }
}

impl Groups {
    /// Changes a group, which exists as long as one of its keys does.
    pub(crate) fn change(&mut self, name: &Arc<str>, change: impl FnOnce(&mut Group)) {
        let Some(filter) = topic::shared_filter(name) else { return };
        let group = self.groups.entry(name.clone()).or_insert_with(|| {
            self.index.set(&filter.into(), name, true);
            Group::default()
        });
        change(group);
        if group.is_empty() {
            self.groups.remove(name);
            self.index.set(&filter.into(), name, false);
        }
    }

    /// Adds a member to a group, or updates whether the member is online.
    pub(crate) fn join(&mut self, name: &Arc<str>, member: &SessionId, is_online: bool) {
        self.change(name, |group| {
            group.members.insert(member.clone());
            group.set_online(member, is_online);
        });
    }

    pub(crate) fn leave(&mut self, name: &Arc<str>, member: &SessionId) {
        self.change(name, |group| {
            group.members.remove(member);
            group.set_online(member, false);
        });
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, &Group)> {
        self.groups.iter()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Group> {
        self.groups.get(name)
    }

    /// Returns the number of groups in which the user of this session has a member. A group without members counts for
    /// its last joiner, so that nobody can create groups faster than the router deletes them.
    pub(crate) fn count_of_user(&self, session: &SessionId, work: &Work) -> usize {
        work.spend(self.groups.len() as u64 * LOOKUP_NS);
        let first = session.first_of_user();
        let has_user = |group: &&Group| {
            let found = match group.members.is_empty() {
                true => group.record.as_ref().map(|it| &it.joiner),
                false => group.members.range(&first..).next(),
            };
            found.is_some_and(|it| it.user() == session.user())
        };
        self.groups.values().filter(has_user).count()
    }

    /// Returns the groups that get a message of QoS 1 or 2, with their positions.
    pub(crate) fn getting<'a>(
        &'a self,
        message: &'a Message,
        work: &'a Work,
    ) -> impl Iterator<Item = (u64, &'a Arc<str>)> {
        let sets = self.index.matching(&message.content.topic, work);
        sets.into_iter().flat_map(|(_, names)| names).filter_map(|name| {
            work.spend(LOOKUP_NS);
            let group = &self.groups[name];
            let is_parent = topic::parent_of_group(name) == Some(&message.content.topic);
            (group.since()? < message.place.revision).then(|| (group.position.of(is_parent), name))
        })
    }

    pub(crate) fn assign(&mut self, id: AssignmentId, assignment: Assignment) {
        let Assignment { member, group, .. } = &assignment;
        self.change(group, |it| it.held.entry(member.clone()).or_default().extend([id]));
        *self.bytes.entry(owner_of(&assignment).to_owned()).or_default() += bytes_of(&assignment);
        self.by_message.insert(id);
        self.by_member.extend(member.clone().map(|member| (member, id.number)));
        self.assignments.insert(id.number, (id, assignment));
    }

    /// Removes an assignment, and returns its group.
    pub(crate) fn unassign(&mut self, id: AssignmentId) -> Option<Arc<str>> {
        let (id, assignment) = self.assignments.remove(&id.number)?;
        let bytes = self.bytes.get_mut(owner_of(&assignment)).expect("`assign` has added it");
        *bytes -= bytes_of(&assignment);
        if *bytes == 0 {
            self.bytes.remove(owner_of(&assignment));
        }
        self.by_message.remove(&id);
        let Assignment { member, group, .. } = assignment;
        self.change(&group, |group| {
            let held = group.held.get_mut(&member).expect("`assign` has added it");
            held.remove(&id);
            if held.is_empty() {
                group.held.remove(&member);
            }
        });
        if let Some(member) = member {
            self.by_member.remove(&(member, id.number));
        }
        Some(group)
    }

    /// Returns the number of slots that a member has now. It is never zero, so a member that waits for a slot has
    /// something to acknowledge, which wakes its group.
    pub(crate) fn slots_of(&self, member: &SessionId) -> usize {
        let is_full = self.bytes.get(member.owner()).is_some_and(|it| *it >= USER_BYTES_MAX);
        if is_full { 1 } else { SLOTS }
    }

    /// Returns a member's assignments whose own numbers are above `after`, in order.
    pub(crate) fn assigned_to<'a>(
        &'a self,
        member: &SessionId,
        after: u64,
    ) -> impl Iterator<Item = &'a (AssignmentId, Assignment)> + use<'a> {
        let own = self.by_member.range((member.clone(), after + 1)..=(member.clone(), u64::MAX));
        own.map(|(_, number)| &self.assignments[number])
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

fn owner_of(assignment: &Assignment) -> &str {
    assignment.member.as_ref().or(assignment.returned_by.as_ref()).map_or("", SessionId::owner)
}

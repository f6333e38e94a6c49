//! Chooses which member of a shared subscription gets a message, and moves a message whose member cannot take it.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::command::{Operation, Range};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::groups::Group;
use super::message::Message;
use super::readers::Verdict;
use super::records::{self, Assignment, AssignmentId, Head, SessionId};
use super::shared::Shared;
use super::topic;
use super::work::{ITEM_NS, LOOKUP_NS};

/// The maximum number of members whose backlogs are compared for one message.
const COMPARED_MAX: usize = 64;

/// The maximum number of assignments that one transaction moves or drops.
const MOVES_MAX: usize = 256;

/// The maximum number of groups that get one message. Gateways refuse new groups long before that, so this limit only
/// guarantees that the router's transaction is valid.
pub(crate) const GROUPS_PER_MESSAGE_MAX: usize = 2_048;

/// The permissions of a member are being fetched, so no choice can be made yet.
#[derive(Debug)]
pub(crate) struct PermissionsPending;

/// Builds the assignments of one router transaction.
#[derive(Debug, Default)]
pub(crate) struct NewAssignments {
    /// The number of assignments that the transaction gives to each member.
    backlogs: BTreeMap<SessionId, usize>,
    /// The number of times that the transaction drops a message for a group.
    pub(crate) dropped: usize,
}

impl NewAssignments {
    /// Chooses a member in each of these groups. A group gets nothing if no member can take the message.
    pub(crate) fn choose_all(
        &mut self,
        message: &Message,
        groups: Vec<Arc<str>>,
        head: &Head,
        shared: &mut Shared,
    ) -> Result<Vec<Assignment>, PermissionsPending> {
        let mut chosen = Vec::new();
        let count = groups.len();
        for group in groups {
            let member = self.choose(message, &group, head, shared)?;
            chosen.extend(member.map(|member| Assignment { member, group }));
        }
        self.dropped += count - chosen.len();
        Ok(chosen)
    }

    /// Returns the member with the shortest backlog among those that may read the message. An offline member is chosen
    /// only if no online member may read the message. If no member may read it, any offline member is chosen, because
    /// that member may have the permission again when it returns.
    fn choose(
        &self,
        message: &Message,
        group: &str,
        head: &Head,
        shared: &mut Shared,
    ) -> Result<Option<SessionId>, PermissionsPending> {
        let Shared { mirror, readers, work, .. } = shared;
        let Some(group) = mirror.groups.get(group) else { return Ok(None) };
        let key = Range::Key(topic::key(mirror.prefix(), &message.content.topic));
        let online = rotated(group, xxh3_64_with_seed(&[], head.last));
        let candidates: [&mut dyn Iterator<Item = &SessionId>; 2] =
            [&mut { online }, &mut group.members.iter()];
        for members in candidates {
            let mut is_pending = false;
            let allowed = members.filter(|member| {
                work.spend(3 * LOOKUP_NS);
                let verdict = readers.verdict(member, &key);
                is_pending |= matches!(verdict, Verdict::Unknown { .. });
                verdict == Verdict::Allowed
            });
            let backlog = |member: &&SessionId| {
                mirror.groups.backlog(member) + self.backlogs.get(*member).unwrap_or(&0)
            };
            match allowed.take(COMPARED_MAX).min_by_key(backlog) {
                Some(member) => return Ok(Some(member.clone())),
                None if is_pending => return Err(PermissionsPending),
                None => {}
            }
        }
        Ok(group.members.iter().find(|it| group.online.binary_search(it).is_err()).cloned())
    }

    /// Returns the operation that writes an assignment of the logged message with number `message`.
    pub(crate) fn put(
        &mut self,
        message: u64,
        assignment: &Assignment,
        head: &mut Head,
    ) -> Operation {
        *self.backlogs.entry(assignment.member.clone()).or_default() += 1;
        head.last += 1;
        records::put(AssignmentId { message, number: head.last }.key(), assignment)
    }
}

/// Checks the existing assignments, in passes over all of them. A new pass follows each change that could invalidate
/// an assignment.
#[derive(Debug, Default)]
pub(crate) struct Reviewer {
    reviewed_through: u64,
    needs_new_pass: bool,
}

impl Reviewer {
    /// Notes that members, their connections or their permissions have changed.
    pub(crate) fn invalidate(&mut self) {
        self.needs_new_pass = true;
    }

    pub(crate) fn has_work(&self, shared: &Shared) -> bool {
        let after = if self.needs_new_pass { 0 } else { self.reviewed_through };
        shared.mirror.groups.after(after).is_some() && !shared.readers.is_fetching()
    }

    /// Adds the operations that move or drop invalid assignments. Runs for one turn.
    pub(crate) fn review(
        &mut self,
        new: &mut NewAssignments,
        head: &mut Head,
        operations: &mut Vec<Operation>,
        shared: &mut Shared,
    ) {
        if self.needs_new_pass && shared.mirror.groups.after(self.reviewed_through).is_none() {
            *self = Self::default();
        }
        let mut moves = 0;
        while let Some((id, old)) = shared.mirror.groups.after(self.reviewed_through).cloned() {
            shared.work.spend(ITEM_NS);
            let Ok(member) = review(id, &old, new, head, shared) else { return };
            if member.as_ref() != Some(&old.member) {
                // Write the new assignment first. A feed can stop within a revision, and a message without an
                // assignment looks like garbage.
                let moved = member.map(|member| Assignment { member, group: old.group });
                new.dropped += usize::from(moved.is_none());
                operations.extend(moved.map(|it| new.put(id.message, &it, head)));
                operations.push(records::delete(Range::Key(id.key())));
                // The transaction may fail.
                self.needs_new_pass = true;
                moves += 1;
            }
            self.reviewed_through = id.number;
            if moves >= MOVES_MAX || shared.work.is_turn_over() {
                return;
            }
        }
    }
}

/// Returns the member that should have an assignment now, or `None` if the group has nobody who can take it.
fn review(
    id: AssignmentId,
    old: &Assignment,
    new: &NewAssignments,
    head: &Head,
    shared: &mut Shared,
) -> Result<Option<SessionId>, PermissionsPending> {
    let mirror = &shared.mirror;
    let Some(message) = mirror.log.get(id.message).cloned() else { return Ok(None) };
    let Some(group) = mirror.groups.get(&old.group) else { return Ok(None) };
    let key = Range::Key(topic::key(mirror.prefix(), &message.content.topic));
    let can_take = match shared.readers.verdict(&old.member, &key) {
        Verdict::Allowed => group.members.contains(&old.member),
        Verdict::Denied => false,
        Verdict::Unknown { .. } => return Err(PermissionsPending),
    };
    let has_no_better = group.online.is_empty() || group.online.binary_search(&old.member).is_ok();
    if can_take && has_no_better {
        return Ok(Some(old.member.clone()));
    }
    let chosen = new.choose(&message, &old.group, head, shared)?;
    let is_online = |id| shared.mirror.session(id).is_some_and(|it| it.online.is_some());
    let should_stay = can_take && !chosen.as_ref().is_some_and(is_online);
    Ok(if should_stay { Some(old.member.clone()) } else { chosen })
}

/// Returns the online member of a group that gets a message of QoS 0. Every gateway has the same mirror when it sees
/// the message, and therefore picks the same member.
pub(crate) fn pick_online(message: &Message, name: &str, shared: &mut Shared) -> Option<SessionId> {
    let Shared { mirror, readers, work, .. } = shared;
    let key = Range::Key(topic::key(mirror.prefix(), &message.content.topic));
    let seed = message.place.revision.0.rotate_left(32) ^ message.place.index;
    let mut members = rotated(mirror.groups.get(name)?, xxh3_64_with_seed(name.as_bytes(), seed));
    let may_read = |member: &&SessionId| {
        work.spend(3 * LOOKUP_NS);
        let verdict = readers.verdict(member, &key);
        matches!(verdict, Verdict::Allowed | Verdict::Unknown { was_denied: false })
    };
    members.find(may_read).cloned()
}

/// Returns the online members, starting with the one that `hash` selects.
fn rotated(group: &Group, hash: u64) -> impl Iterator<Item = &SessionId> {
    let first = hash.checked_rem(group.online.len() as u64).unwrap_or(0);
    let (before, from) = group.online.split_at(first as usize);
    from.iter().chain(before)
}

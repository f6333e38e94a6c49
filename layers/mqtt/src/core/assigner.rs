//! Fills the free slots of the members of shared subscriptions.
//!
//! A group is *served* only after something has changed for it: a member, a permission, a slot, or a new message while it
//! has a free slot. A group that is offline or busy therefore causes no work here. Users take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::command::{Operation, Range, Txn};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::filter_index::FilterIndex;
use super::groups::Group;
use super::log::{Found, Search};
use super::message::Message;
use super::mirror::{Mirror, Update};
use super::readers::Verdict;
use super::records::{self, Assignment, AssignmentId, GroupPosition, Head, SessionId};
use super::shared::Shared;
use super::subscriptions::Subscriptions;
use super::topic;
use super::work::{FairQueue, ITEM_NS, LOOKUP_NS, Work};

/// The number of operations that ends the turn of a group, and the number after which a transaction serves no further group.
const GROUP_OPERATIONS_MAX: usize = 128;
const OPERATIONS_MAX: usize = 192;

/// The state is valid only while the router's transactions succeed, because a search runs ahead of the stored position.
#[derive(Debug, Default)]
pub(crate) struct Assigner {
    /// The groups to serve. `turns` has the same groups, by the user who is charged for the work.
    due: BTreeSet<Arc<str>>,
    turns: FairQueue<Arc<str>>,
    /// The groups that have a free slot, and no message for it.
    idle: FilterIndex<Arc<str>>,
    /// The groups that wait for the permissions of a member.
    undecided: BTreeSet<Arc<str>>,
    searches: BTreeMap<Arc<str>, Search>,
}

/// The next thing that a group waits for.
enum Awaits {
    Turn,
    Message,
    Permissions,
    /// A change of its members or their slots.
    Change,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Taker {
    held: usize,
    /// Decides a tie.
    order: usize,
    member: SessionId,
    slots: usize,
    may_read_parent: bool,
}

/// The changes that one turn makes to a group.
struct GroupTurn<'a> {
    name: &'a Arc<str>,
    head: &'a mut Head,
    /// The online members that may read the group's prefix and have a free slot, the least busy first.
    takers: BTreeSet<Taker>,
    /// The topic `a` of the filter `a/#`, if the log has such messages. It is outside the group's prefix.
    parent: Option<&'a str>,
    /// Whether any member, online or not, may read that topic.
    has_parent_reader: bool,
    operations: Vec<Operation>,
    dropped: usize,
}

impl Assigner {
    pub(crate) fn new(mirror: &Mirror) -> Self {
        let mut assigner = Self::default();
        assigner.wake_all(mirror);
        assigner
    }

    pub(crate) fn wake_all(&mut self, mirror: &Mirror) {
        mirror.groups.iter().for_each(|(name, _)| self.wake(name, mirror));
    }

    /// Handles an update of the mirror.
    pub(crate) fn note(&mut self, update: &Update, mirror: &Mirror, work: &Work) {
        match update {
            Update::Logged(number, message) => {
                for name in self.idle.find(&message.content.topic, work) {
                    self.searches.entry(name.clone()).or_default().skip_to(*number);
                    self.wake(&name, mirror);
                }
            }
            Update::Session(id) => {
                for name in
                    mirror.session(id).iter().flat_map(|it| it.subscriptions.shared_filters())
                {
                    work.spend(3 * LOOKUP_NS);
                    self.wake(name, mirror);
                }
            }
            Update::Group(name)
            | Update::Membership(_, name)
            | Update::Unassigned(_, name)
            | Update::Assigned(Assignment { group: name, .. }) => self.wake(name, mirror),
            _ => {}
        }
    }

    fn wake(&mut self, name: &Arc<str>, mirror: &Mirror) {
        if !self.due.insert(name.clone()) {
            return;
        }
        self.set_idle(name, false);
        let payer = mirror.groups.get(name).and_then(|group| {
            let joiner = group.record.as_ref().map(|it| &it.joiner);
            rotated(group, name, mirror.log.last()).next().or(joiner)
        });
        self.turns.push(payer.map_or("", SessionId::owner), name);
    }

    fn set_idle(&mut self, name: &Arc<str>, is_idle: bool) {
        if let Some(filter) = topic::shared_filter(name) {
            self.idle.set(&filter.into(), name, is_idle);
        }
    }

    pub(crate) fn has_work(&self, shared: &Shared) -> bool {
        let may_decide = !self.undecided.is_empty() && !shared.readers.is_fetching();
        may_decide || !self.due.is_empty()
    }

    /// Serves groups for one turn. Returns the number of messages that the operations drop.
    pub(crate) fn assign(
        &mut self,
        head: &mut Head,
        operations: &mut Vec<Operation>,
        shared: &mut Shared,
    ) -> usize {
        if !shared.readers.is_fetching() {
            std::mem::take(&mut self.undecided).iter().for_each(|it| self.wake(it, &shared.mirror));
        }
        let full = operations.len() + OPERATIONS_MAX;
        let mut dropped = 0;
        // A group is served once, because the mirror does not show this transaction yet.
        let mut unfinished = Vec::new();
        while let Some(name) = self.turns.pop() {
            self.due.remove(&name);
            let mut turn = GroupTurn {
                name: &name,
                head,
                takers: BTreeSet::new(),
                parent: None,
                has_parent_reader: false,
                operations: Vec::new(),
                dropped: 0,
            };
            let awaits = turn.serve(self.searches.entry(name.clone()).or_default(), shared);
            shared.work.spend(ITEM_NS * (1 + turn.operations.len() as u64));
            operations.append(&mut turn.operations);
            dropped += turn.dropped;
            match awaits {
                Awaits::Turn => unfinished.push(name),
                Awaits::Message => self.set_idle(&name, true),
                Awaits::Permissions => drop(self.undecided.insert(name)),
                Awaits::Change if shared.mirror.groups.get(&name).is_none() => {
                    drop(self.searches.remove(&name));
                }
                Awaits::Change => {}
            }
            if operations.len() >= full || shared.work.is_turn_over() {
                break;
            }
        }
        unfinished.iter().for_each(|name| self.wake(name, &shared.mirror));
        dropped
    }
}

impl GroupTurn<'_> {
    fn serve(&mut self, search: &mut Search, shared: &mut Shared) -> Awaits {
        let Shared { mirror, readers, work, .. } = shared;
        let Some(group) = mirror.groups.get(self.name) else { return Awaits::Change };
        if group.members.is_empty() {
            return self.remove(group, search, mirror, work);
        }
        work.spend((group.online.len() + group.held.len()) as u64 * 3 * LOOKUP_NS);
        let keys = topic::keys_of_group(mirror.prefix(), self.name);
        let parent = topic::parent_of_group(self.name);
        self.parent = parent.filter(|it| mirror.log.of_topic(it, 0).next().is_some());
        let parent_key = Range::Key(topic::key(mirror.prefix(), parent.unwrap_or_default()));
        for member in group.members.iter().take_while(|_| self.parent.is_some()) {
            work.spend(2 * LOOKUP_NS);
            match readers.verdict(member, &parent_key) {
                Verdict::Unknown { .. } => return Awaits::Permissions,
                Verdict::Denied => {}
                Verdict::Allowed => {
                    self.has_parent_reader = true;
                    break;
                }
            }
        }
        let mut able = BTreeSet::new();
        for (order, member) in rotated(group, self.name, self.head.last).enumerate() {
            match readers.verdict(member, &keys) {
                Verdict::Unknown { .. } => return Awaits::Permissions,
                Verdict::Denied => continue,
                Verdict::Allowed => able.insert(member),
            };
            let held = group.held.get(&Some(member.clone())).map_or(0, BTreeSet::len);
            let may_read_parent = readers.verdict(member, &parent_key) == Verdict::Allowed;
            let slots = mirror.groups.slots_of(member);
            self.offer(Taker { held, order, member: member.clone(), slots, may_read_parent });
        }
        for (holder, held) in &group.held {
            if holder.as_ref().is_none_or(|it| !able.contains(it)) {
                // An offline member keeps its messages for its return. Any other connection would wait behind them.
                let is_offline = |it| group.members.contains(it) && !group.is_online(it);
                self.hand_over(held, holder.as_ref().filter(|it| !is_offline(*it)), mirror);
            } else if let Some(holder) = holder.as_ref().filter(|_| self.parent.is_some())
                && readers.verdict(holder, &parent_key) == Verdict::Denied
            {
                work.spend(held.len() as u64 * LOOKUP_NS);
                let unreadable = held.iter().filter(|id| self.is_parent(id.message, mirror));
                self.hand_over(&unreadable.copied().collect(), Some(holder), mirror);
            }
        }
        self.pull(group, search, mirror, work)
    }

    /// Drops the assignments and the backlog of a group without members, and then the group, unless somebody joins first.
    fn remove(
        &mut self,
        group: &Group,
        search: &mut Search,
        mirror: &Mirror,
        work: &Work,
    ) -> Awaits {
        let held = group.held.values().flatten().take(GROUP_OPERATIONS_MAX);
        self.operations.extend(held.map(|id| records::delete(Range::Key(id.key()))));
        self.dropped = self.operations.len();
        let Some((record, since)) = group.record.as_ref().zip(group.since()) else {
            return Awaits::Change;
        };
        if self.is_full() {
            return Awaits::Change;
        }
        let wanted = Subscriptions::of_group(self.name, since);
        let passed = group.passed(self.name, &mirror.log).count();
        work.spend(passed as u64 * LOOKUP_NS / 16);
        self.dropped += passed;
        let mut position = group.position.main;
        let is_drained = loop {
            position = match search.next(&mirror.log, (&wanted, 0), position, work) {
                Found::Message(number) => number,
                Found::Nothing => break true,
                Found::Unfinished => break false,
            };
            self.dropped +=
                usize::from(mirror.log.get(position).is_some_and(|it| it.place.revision > since));
            if work.is_turn_over() {
                break false;
            }
        };
        let position = GroupPosition::at(position);
        let moved = (position != group.position)
            .then(|| records::put(records::position_key(self.name), &position));
        if !is_drained {
            self.operations.extend(moved);
            return Awaits::Turn;
        }
        let keys = [records::group_key(self.name), records::position_key(self.name)];
        let compares = vec![records::unchanged(keys[0].clone(), record.joined_at)];
        let then = keys.map(|key| records::delete(Range::Key(key))).into();
        self.operations.push(Operation::Txn(Box::new(Txn {
            compares,
            then,
            otherwise: Vec::from_iter(moved),
        })));
        Awaits::Change
    }

    /// Moves assignments to free slots. If a member must return them, the others are left without a holder.
    fn hand_over(
        &mut self,
        held: &BTreeSet<AssignmentId>,
        returned_by: Option<&SessionId>,
        mirror: &Mirror,
    ) {
        let may_stay = returned_by.is_none();
        for id in held {
            if self.is_full() || (may_stay && self.takers.is_empty()) {
                return;
            }
            // The new assignment comes first. A feed can stop within a revision, and the message would look unneeded.
            if !self.place(id.message, mirror) {
                if may_stay {
                    continue;
                }
                self.put(id.message, None, returned_by.cloned());
            }
            self.operations.push(records::delete(Range::Key(id.key())));
        }
    }

    /// Fills the free slots with the messages that follow the group's position.
    fn pull(&mut self, group: &Group, search: &mut Search, mirror: &Mirror, work: &Work) -> Awaits {
        let Some(since) = group.since() else { return Awaits::Change };
        let wanted = Subscriptions::of_group(self.name, since);
        let mut position = group.position.main;
        let waiting = group.passed(self.name, &mirror.log).enumerate().find(|(count, number)| {
            work.spend(LOOKUP_NS);
            *count >= GROUP_OPERATIONS_MAX || self.is_full() || !self.place(*number, mirror)
        });
        // The first message of the parent topic that stays behind. The later ones must not overtake it.
        let mut waiting = waiting.map(|(_, number)| number);
        let awaits = loop {
            if self.takers.is_empty() || self.is_full() {
                break Awaits::Change;
            }
            let next = match search.next(&mirror.log, (&wanted, 0), position, work) {
                Found::Message(number) => number,
                Found::Nothing => break Awaits::Message,
                Found::Unfinished => break Awaits::Turn,
            };
            let is_wanted = mirror.log.get(next).is_some_and(|it| it.place.revision > since);
            let must_wait = waiting.is_some() && self.is_parent(next, mirror);
            let assigned = self.operations.len();
            if is_wanted && !must_wait && !self.place(next, mirror) {
                waiting = Some(next);
            }
            position = next;
            if self.operations.len() == assigned && work.is_turn_over() {
                break Awaits::Turn;
            }
        };
        let position =
            GroupPosition { main: position, parent: waiting.map_or(position, |it| it - 1) };
        if position != group.position {
            self.operations.push(records::put(records::position_key(self.name), &position));
        }
        awaits
    }

    fn is_parent(&self, message: u64, mirror: &Mirror) -> bool {
        self.parent.is_some_and(|topic| {
            mirror.log.get(message).is_some_and(|it| *it.content.topic == *topic)
        })
    }

    /// Gives a message to a free slot, or drops it if no member may read it. Returns `false` if the message must wait.
    fn place(&mut self, message: u64, mirror: &Mirror) -> bool {
        let is_parent = self.is_parent(message, mirror);
        match self.takers.iter().find(|it| it.may_read_parent || !is_parent) {
            Some(taker) => self.put(message, Some(taker.clone()), None),
            None if self.has_parent_reader || self.takers.is_empty() => return false,
            None => self.dropped += 1,
        }
        true
    }

    fn put(&mut self, message: u64, taker: Option<Taker>, returned_by: Option<SessionId>) {
        let member = taker.as_ref().map(|it| it.member.clone());
        if let Some(taker) = taker {
            self.takers.remove(&taker);
            self.offer(Taker { held: taker.held + 1, ..taker });
        }
        self.head.last += 1;
        let key = AssignmentId { message, number: self.head.last }.key();
        let assignment = Assignment { member, returned_by, group: self.name.clone() };
        self.operations.push(records::put(key, &assignment));
    }

    fn offer(&mut self, taker: Taker) {
        if taker.held < taker.slots {
            self.takers.insert(taker);
        }
    }

    /// The group gets its next turn when the mirror shows these operations.
    fn is_full(&self) -> bool {
        self.operations.len() >= GROUP_OPERATIONS_MAX
    }
}

/// Returns the online member of a group that gets a message of QoS 0. Every gateway has the same mirror when it sees
/// the message, and therefore picks the same member.
pub(crate) fn pick_online(message: &Message, name: &str, shared: &mut Shared) -> Option<SessionId> {
    let Shared { mirror, readers, work, .. } = shared;
    work.spend(LOOKUP_NS);
    let group = mirror.groups.get(name).filter(|it| !it.online.is_empty())?;
    let key = Range::Key(topic::key(mirror.prefix(), &message.content.topic));
    let keys = [topic::keys_of_group(mirror.prefix(), name), key];
    let seed = message.place.revision.0.rotate_left(32) ^ message.place.index;
    let may_read = |member: &&SessionId| {
        work.spend(3 * LOOKUP_NS);
        let mut verdicts = keys.iter().map(|it| readers.verdict(member, it));
        verdicts.all(|it| matches!(it, Verdict::Allowed | Verdict::Unknown { was_denied: false }))
    };
    rotated(group, name, seed).find(may_read).cloned()
}

/// Returns the online members, starting with the one that `seed` selects.
fn rotated<'a>(
    group: &'a Group,
    name: &str,
    seed: u64,
) -> impl Iterator<Item = &'a SessionId> + use<'a> {
    let hash = xxh3_64_with_seed(name.as_bytes(), seed);
    let first = hash.checked_rem(group.online.len() as u64).unwrap_or(0);
    let (before, from) = group.online.split_at(first as usize);
    from.iter().chain(before)
}

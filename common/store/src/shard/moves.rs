//! Moves a range in slices: `Reserve` at the target, `Give` at the source, `Take` at the target, `Drop` at the source.
//!
//! Keys leave and enter the state as changes that are hidden from watchers. Snapshots and the history therefore need no
//! separate mechanism for moves.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::command::{
    Answer, CommandError, Item, MovedLease, Plan, Range, SLICE_KEYS_MAX, ShardError, Slice,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{LeaseId, Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::shard_recovery::NextStep;
use quorate_protocol::shard::{Tenure, TenureEnd, is_of_each_shard, lock_queue_of};

use super::{Head, Reservation, Shard};
use crate::changes::Origin;
use crate::prepared::Mode;
use crate::read::merge;
use crate::record::Record;
use crate::records::bytes_of;
use crate::{Lease, Store, cost};

/// The maximum size of a slice, measured like the size of the state. Only one large value, or the keys of one lease,
/// can make a slice that large.
const SLICE_BYTES_MAX: u64 = 20 << 20;

/// The amount by which a slice may grow between its plan and `Give`.
const SLACK_BYTES: u64 = 1 << 20;

/// The size charged for a lease in a slice, excluding its key.
const LEASE_BYTES: u64 = 300;

/// The number of keys of each lease that are searched for entries of lock queues. The lease of a lock has one key.
const LEASE_KEYS_CHECKED: usize = 64;

/// The maximum stored length of the reason why a move was abandoned.
const FAILURE_CHARS_MAX: usize = 500;

fn invalid(why: &str) -> CommandError {
    ShardError::Invalid(why.to_owned()).into()
}

impl Head {
    /// Returns the first range of the ordered move that this shard still owns, and the target shard.
    fn next_range(&self) -> Option<(Range, ShardId)> {
        let (range, to) = self.order.as_ref()?;
        let (owned, _) =
            self.tenures.runs(range, Tenure::is_open).into_iter().find(|(_, is_open)| *is_open)?;
        Some((owned, *to))
    }

    /// Merges adjacent tenures that last changed at or before revision `oldest`. No watcher can still need to tell them
    /// apart.
    pub(super) fn join_tenures(&mut self, oldest: Revision) {
        self.tenures.join(|one, other| {
            let end = match (one.end, other.end) {
                (TenureEnd::Given { to, at }, TenureEnd::Given { to: same, at: also })
                    if to == same =>
                {
                    TenureEnd::Given { to, at: at.min(also) }
                }
                (end, same) if end == same => end,
                _ => return None,
            };
            // A watcher at an older revision must get `Compacted`. Otherwise it would mistake a range that has moved
            // away for one that has yet to arrive, and wait forever.
            let changed = one.changed.max(other.changed);
            (changed <= oldest).then_some(Tenure { after: changed, from: changed, end, changed })
        });
    }
}

impl Shard {
    /// Cancels the current move. This consumes the next slice number, because the target may have a reservation for it.
    pub(super) fn cancel(&mut self, number: Option<u64>, why: Option<String>) -> Answer {
        let is_current = number.is_none_or(|number| number == self.head.number + 1);
        let Some(&(_, to)) = self.head.order.as_ref().filter(|_| is_current) else {
            return Answer::Done;
        };
        if self.outgoing.is_none() {
            let number = self.head.number + 1;
            self.edit(|head| head.number = number);
            let from = self.head.id;
            let range = Range::none();
            let revision = Revision(0);
            let slice =
                Slice { from, to, number, range, revision, items: Vec::new(), leases: Vec::new() };
            self.set_outgoing(Some(Arc::new(slice)));
        }
        let failure = why.map(|why| why.chars().take(FAILURE_CHARS_MAX).collect());
        self.edit(|head| (head.order, head.wanted, head.failure) = (None, None, failure));
        Answer::Done
    }

    pub(super) fn drop_slice(&mut self, number: u64) -> Answer {
        if self.outgoing.as_ref().is_some_and(|(slice, _)| slice.number == number) {
            self.set_outgoing(None);
        }
        Answer::Done
    }

    fn has_passed(&self, from: ShardId, number: u64) -> bool {
        self.head.taken.get(&from).is_some_and(|taken| number <= *taken)
    }
}

// The source's side of a move.
impl Store {
    pub(super) fn order(&mut self, range: &Range, to: ShardId) -> Result<Answer, CommandError> {
        let shard = self.shard()?;
        let order = Some((range.clone(), to));
        if shard.head.is_suspended {
            return Err(ShardError::Suspended(shard.head.id).into());
        }
        if to == shard.head.id || !shard.head.map.shards.contains_key(&to) {
            return Err(ShardError::NoShard(to).into());
        }
        if range.first().is_system() || range.end().is_some_and(|end| end.is_system()) {
            return Err(invalid("system keys do not move"));
        }
        if let Some((range, to)) = shard.head.order.clone().filter(|_| shard.head.order != order) {
            return Err(ShardError::OtherMove { range, to }.into());
        }
        let mut owned = shard.head.tenures.runs(range, Tenure::is_open);
        owned.retain(|(_, is_open)| *is_open);
        for (range, _) in &owned {
            self.check_cursors(range)?;
            // An order can cover millions of keys, so checking all leases is cheaper than finding those of the range.
            self.moving_leases(range, self.leases.iter().map(|(id, _)| id))?;
        }
        let ends = [Some(range.first().clone()), range.end()];
        ends.iter().flatten().try_for_each(|end| self.check_lock_queues(end))?;
        let order = order.filter(|_| !owned.is_empty());
        self.shard_mut()?.edit(|head| (head.order, head.failure) = (order, None));
        Ok(Answer::Done)
    }

    /// Fails if a cursor overlaps the range. A cursor cannot move, because its position is a revision of one shard.
    fn check_cursors(&self, range: &Range) -> Result<(), CommandError> {
        match self.all_cursors().into_iter().find(|(cursor, _)| cursor.range.overlaps(range)) {
            Some((cursor, _)) => Err(ShardError::Cursor(cursor.name).into()),
            None => Ok(()),
        }
    }

    /// Fails if a new shard boundary at `key` would divide the queue of a lock that is in use.
    fn check_lock_queues(&self, key: &Key) -> Result<(), CommandError> {
        let (run, _) =
            (self.shard()?.head.tenures.runs(&Range::all(), Tenure::is_open).into_iter())
                .find(|(run, _)| run.contains(key))
                .expect("the runs cover all keys");
        if run.first() == key {
            return Ok(());
        }
        let is_divided =
            |queue: &&[u8]| key.len() > queue.len() && key.as_bytes().starts_with(queue);
        for (id, lease) in self.leases.iter() {
            let keys = lease.keys.iter().take(LEASE_KEYS_CHECKED);
            if let Some(queue) = keys.filter_map(|key| lock_queue_of(key, id)).find(is_divided) {
                return Err(invalid(&format!(
                    "the range ends inside the queue of a lock; move all keys with the prefix '{}' \
                     together",
                    Key::from(queue)
                )));
            }
        }
        Ok(())
    }

    /// Returns the leases that move with a slice. The cost does not depend on the leases of other slices.
    fn leases_in(&self, range: &Range) -> Result<Vec<(LeaseId, &Lease)>, CommandError> {
        let attached = self.moving(range).map(|(_, record)| record.lease());
        let located = self.leases.located_in(range).map(|(_, id)| id);
        self.moving_leases(range, attached.chain(located).collect::<BTreeSet<_>>())
    }

    /// Returns those of the `candidates` that move with a range. Fails if a lease has keys both inside and outside the
    /// range, or must stay in this shard.
    fn moving_leases(
        &self,
        range: &Range,
        candidates: impl IntoIterator<Item = LeaseId>,
    ) -> Result<Vec<(LeaseId, &Lease)>, CommandError> {
        let moves = |key: &Key| range.contains(key) && !is_of_each_shard(key);
        let mut found = Vec::new();
        for id in candidates {
            let Some(lease) = self.leases.get(id) else { continue };
            self.spend(cost::NEXT_CHANGE);
            let is_touched =
                lease.key.iter().chain(lease.keys.range::<Key, _>(range.bounds())).any(moves);
            if !is_touched {
                continue;
            }
            if lease.key.is_none() {
                return Err(ShardError::LeaseStays(id).into());
            }
            if let Some(key) = lease.key.iter().chain(&lease.keys).find(|key| !moves(key)) {
                return Err(ShardError::LeaseParted(id, key.clone()).into());
            }
            found.push((id, lease));
        }
        Ok(found)
    }

    fn moving(&self, range: &Range) -> impl Iterator<Item = (Key, &Record)> {
        self.records
            .range(range)
            .map(|it| (it.to_key(), it))
            .filter(|(key, _)| !is_of_each_shard(key))
    }

    /// Returns the size of a slice, measured like the size of the state. Stops counting above the maximum slice size.
    fn slice_bytes(&self, range: &Range, leases: &[(LeaseId, &Lease)]) -> u64 {
        let of_lease =
            |(_, lease): &(_, &Lease)| LEASE_BYTES + lease.key.as_ref().map_or(0, Key::len) as u64;
        let mut bytes = leases.iter().map(of_lease).sum();
        for (_, record) in self.moving(range) {
            bytes += bytes_of(record) as u64;
            if bytes > SLICE_BYTES_MAX {
                break;
            }
        }
        bytes
    }

    /// Returns the next step of the move for the shard recovery task. A slice holds about `slice_bytes` bytes.
    #[must_use]
    pub fn next_step(&self, slice_bytes: u64) -> NextStep {
        let Some(shard) = &self.shard else { return NextStep::Nothing };
        if let Some((slice, _)) = &shard.outgoing {
            return NextStep::Deliver(Arc::clone(slice));
        }
        let next = shard.head.next_range().filter(|_| !shard.head.is_suspended);
        let Some((owned, to)) = next else { return NextStep::Nothing };
        let from = shard.head.id;
        let number = shard.head.number + 1;
        let end = self.end_of_slice(&owned, slice_bytes).or(owned.end());
        let range = Range::Span(owned.first().clone(), end);
        let leases = match self.check_cursors(&range).and_then(|()| self.leases_in(&range)) {
            Ok(leases) => leases,
            Err(CommandError::Shard(why)) => return NextStep::Impossible(number, *why),
            Err(error) => unreachable!("only errors of shards are returned, not {error}"),
        };
        let bytes = self.slice_bytes(&range, &leases);
        if bytes > SLICE_BYTES_MAX {
            return NextStep::Impossible(number, ShardError::SliceTooLarge(range));
        }
        let leases = leases.into_iter().map(|(id, _)| id).collect();
        let bytes_max = (bytes + SLACK_BYTES).min(SLICE_BYTES_MAX);
        NextStep::Give(Plan { from, to, number, range, bytes_max, leases })
    }

    /// Returns the end of the first slice of a range, or `None` if the slice covers the whole range. A slice boundary
    /// never separates a lease from its keys, or the entries of a lock's queue from each other.
    fn end_of_slice(&self, range: &Range, slice_bytes: u64) -> Option<Key> {
        let named =
            self.leases.located_in(range).map(|(key, lease)| (key.clone(), (lease, LEASE_BYTES)));
        let stored = self
            .moving(range)
            .map(|(key, record)| (key, (record.lease(), bytes_of(record) as u64)));
        let mut bytes = 0;
        let mut reach = None::<Key>;
        let mut queue = None::<Vec<u8>>;
        for (key, (lease, size)) in merge(named, stored, Ordering::Less) {
            queue = queue.filter(|prefix| key.as_bytes().starts_with(prefix));
            let may_end = queue.is_none() && bytes + size > slice_bytes;
            if let Some(last) = reach.as_ref().filter(|last| may_end && key > **last) {
                return Some(separator(last, &key));
            }
            queue = queue.or_else(|| lock_queue_of(&key, lease).map(Vec::from));
            if bytes > SLICE_BYTES_MAX {
                return None;
            }
            bytes += size;
            let of_lease =
                self.leases.get(lease).and_then(|it| it.keys.last().max(it.key.as_ref()));
            reach = reach.max(of_lease.cloned()).max(Some(key));
        }
        None
    }

    pub(super) fn give(&mut self, plan: &Plan, origin: &Origin) -> Result<Answer, CommandError> {
        let given = self.try_give(plan, origin);
        let shard = self.shard_mut()?;
        if plan.number == shard.head.number + 1 || given.is_ok() {
            let wanted = (given == Err(CommandError::Locked)).then(|| plan.range.clone());
            shard.edit(|head| head.wanted = wanted);
        }
        given
    }

    fn try_give(&mut self, plan: &Plan, origin: &Origin) -> Result<Answer, CommandError> {
        let Plan { from, to, number, range, bytes_max, leases: reserved } = plan.clone();
        let shard = self.shard()?;
        let is_ordered =
            shard.head.order.as_ref().is_some_and(|order| order.0.covers(&range) && order.1 == to);
        let is_next =
            from == shard.head.id && number == shard.head.number + 1 && shard.outgoing.is_none();
        if !is_ordered || !is_next || shard.owns(&range).is_err() {
            return Err(ShardError::Outdated.into());
        }
        self.check_cursors(&range)?;
        let leases = self.leases_in(&range)?;
        let reserved = BTreeSet::from_iter(reserved);
        let is_covered = leases.iter().all(|(id, _)| reserved.contains(id));
        if !is_covered || self.slice_bytes(&range, &leases) > bytes_max.min(SLICE_BYTES_MAX) {
            return Err(ShardError::Outdated.into());
        }
        if shard.locks.blocks(&range, Mode::Exclusive)
            || leases.iter().any(|(id, _)| shard.locks.holds_lease(*id))
        {
            return Err(CommandError::Locked);
        }
        let leases = leases.into_iter().map(|(id, lease)| {
            let key = lease.key.clone().expect("a lease without a key stays");
            MovedLease { id, ttl: lease.ttl, owner: lease.owner.clone(), key }
        });
        let leases: Vec<_> = leases.collect();
        let revision = self.revision;
        let oldest = self.oldest();
        let items = self.remove_range(&range, origin);
        leases.iter().for_each(|lease| self.leases.remove(lease.id));
        self.revision = revision.next();
        self.owners_changed = self.revision;
        let shard = self.shard_mut()?;
        shard.edit(|head| {
            let end = TenureEnd::Given { to, at: revision };
            head.tenures.update(&range, |it| (it.end, it.changed) = (end, revision.next()));
            head.join_tenures(oldest);
            head.number = number;
            head.wanted_leases.retain(|wanted| leases.iter().all(|lease| lease.id != *wanted));
            if head.next_range().is_none() {
                head.order = None;
            }
        });
        shard.set_outgoing(Some(Arc::new(Slice {
            from,
            to,
            number,
            range,
            revision,
            items,
            leases,
        })));
        Ok(Answer::Done)
    }

    /// Puts the outgoing slice back into the state of a suspended shard, as a copy that is older than the target's.
    pub(super) fn take_back_slice(&mut self, at: EntryId, origin: &Origin) {
        let Some(shard) = &mut self.shard else { return };
        let Some((slice, _)) = shard.outgoing.clone() else { return };
        shard.set_outgoing(None);
        let Slice { range, revision, items, leases, .. } = Arc::unwrap_or_clone(slice);
        if range.is_empty() {
            return;
        }
        let changed = self.revision.next();
        // Keep the start of the tenure. The slice's revision can be too high, because the slice may come from a move that
        // the lost history never committed. Merging can have raised the start, so limit it to the slice's revision.
        let reopen = |old: &mut Tenure| {
            let (after, from) = (old.after.min(revision), old.from.min(revision));
            *old = Tenure { after, from, end: TenureEnd::Open, changed };
        };
        shard.edit(|head| head.tenures.update(&range, reopen));
        self.insert_slice(items, leases, at, origin);
    }

    /// Adds keys and their leases to the state, in a new revision.
    fn insert_slice(
        &mut self,
        items: impl IntoIterator<Item = Item>,
        leases: Vec<MovedLease>,
        at: EntryId,
        origin: &Origin,
    ) {
        let items = Vec::from_iter(items);
        let ttls: BTreeSet<_> = items.iter().filter_map(|it| it.ttl.and(Some(it.lease))).collect();
        for MovedLease { id, ttl, owner, key } in leases {
            let lease = Lease::new(at.index, ttl, owner, Some(key));
            match ttls.contains(&id) {
                true => self.leases.adopt_ttl(id, lease),
                false => self.leases.adopt(id, lease),
            }
        }
        for item in items {
            let key = item.key.clone();
            let record = Record::of_item(item, self.changes.next_seq());
            self.move_record(&key, Some(record), origin);
        }
        self.revision = self.revision.next();
        self.owners_changed = self.revision;
    }

    /// Removes the keys of a range from the state, as part of the next revision.
    pub(super) fn remove_range(&mut self, range: &Range, origin: &Origin) -> Vec<Item> {
        let items: Vec<_> = self.moving(range).map(|(_, record)| record.item(false)).collect();
        for item in &items {
            self.move_record(&item.key, None, origin);
        }
        items
    }

    fn move_record(&mut self, key: &Key, after: Option<Record>, origin: &Origin) {
        self.spend(cost::STEP);
        let before = self.records.set(key, after.clone());
        self.note_change(key, before, after, origin);
        self.changes.hide_last();
    }
}

// The target's side of a move.
impl Store {
    pub(super) fn reserve(&mut self, plan: Plan) -> Result<Answer, CommandError> {
        let shard = self.shard()?;
        let head = &shard.head;
        if head.is_suspended {
            return Err(ShardError::Suspended(head.id).into());
        }
        if plan.to != head.id || head.is_retired {
            return Err(ShardError::NoShard(plan.to).into());
        }
        let known = head.reserved.get(&plan.from).cloned().unwrap_or_default();
        let is_given =
            shard.outgoing.as_ref().is_some_and(|(slice, _)| slice.range.overlaps(&plan.range));
        let is_ours = head.tenures.values(&plan.range).any(|(_, tenure)| tenure.is_open());
        if shard.has_passed(plan.from, plan.number)
            || plan.number < known.number
            || is_given
            || is_ours
        {
            return Err(ShardError::Outdated.into());
        }
        self.check_cursors(&plan.range)?;
        let beside_keys = SLACK_BYTES + plan.leases.len() as u64 * LEASE_BYTES;
        self.check_quotas_of_move(
            &plan.range,
            plan.bytes_max.min(SLICE_BYTES_MAX).saturating_sub(beside_keys),
        )?;
        let of_others = |id: &LeaseId| !known.leases.contains(id) && self.is_reserved(*id);
        if let Some(id) =
            plan.leases.iter().find(|id| self.leases.get(**id).is_some() || of_others(id))
        {
            return Err(ShardError::LeaseKnown(*id).into());
        }
        // Extend the existing reservation instead of replacing it, because a deposed shard recovery task can still hand
        // over a slice from an earlier plan with the same number.
        let mut reservation =
            if known.number == plan.number { known } else { Reservation::default() };
        reservation.number = plan.number;
        reservation.bytes = reservation.bytes.max(plan.bytes_max.min(SLICE_BYTES_MAX));
        reservation.leases.extend(plan.leases);
        if reservation.leases.len() > 2 * SLICE_KEYS_MAX {
            return Err(ShardError::SliceTooLarge(plan.range).into());
        }
        self.shard_mut()?.edit(|head| head.reserved.insert(plan.from, reservation));
        Ok(Answer::Done)
    }

    pub(super) fn take(
        &mut self,
        slice: Slice,
        at: EntryId,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        let Slice { from, to, number, range, revision: after, items, leases } = slice;
        let shard = self.shard()?;
        if to != shard.head.id {
            return Err(ShardError::NoShard(to).into());
        }
        if shard.has_passed(from, number) {
            return Ok(Answer::Done);
        }
        let items: BTreeMap<_, _> =
            items.into_iter().map(|item| (item.key.clone(), item)).collect();
        if after > crate::SKIPPED_REVISION_MAX
            || items.keys().any(|key| !range.contains(key) || is_of_each_shard(key))
        {
            return Err(invalid("the slice has keys or revisions that no shard gives"));
        }
        self.shard_mut()?.edit(|head| {
            head.taken.insert(from, number);
            head.reserved.retain(|source, it| *source != from || it.number > number);
        });
        if range.is_empty() {
            return Ok(Answer::Done);
        }
        self.revision = self.revision.max(after);
        // A suspended shard can still hold an older copy of the range.
        let may_hold_copy = self.is_suspended();
        if may_hold_copy && !self.remove_range(&range, origin).is_empty() {
            self.revision = self.revision.next();
        }
        self.insert_slice(items.into_values(), leases, at, origin);
        let revision = self.revision;
        let oldest = self.oldest();
        self.shard_mut()?.edit(|head| {
            head.tenures.set(
                &range,
                &Tenure { after, from: revision, end: TenureEnd::Open, changed: revision },
            );
            // Merging would make old copies look as new as their neighbours.
            if !may_hold_copy {
                head.join_tenures(oldest);
            }
        });
        Ok(Answer::Done)
    }
}

/// Returns the shortest key that is greater than `last` and not greater than `next`. The key becomes a shard boundary,
/// which every user can see, so it should reveal as little as possible.
fn separator(last: &Key, next: &Key) -> Key {
    let common = last.as_bytes().iter().zip(next.as_bytes()).take_while(|(a, b)| a == b).count();
    next.as_bytes()[..=common].into()
}

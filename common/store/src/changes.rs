//! The history: the most recent changes, in order, each with the record before and after the change.
//!
//! Each change links to the previous change of the same key. Reading a key at an earlier revision therefore takes one
//! step for each change of the key since then. An event is stored like a change, but is not part of any such chain.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::access::Name;
use quorate_protocol::command::{Item, KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::record::ChangeSeq;
use crate::record::Record;
use crate::tree::contains;
use crate::{Store, cost};

/// The size that is counted for a change besides its key and the old value.
pub(crate) const CHANGE_BYTES: usize = 160;

/// The maximum number of changes that are scanned for one response to a watcher, whether or not they are in its range.
const SCANNED_MAX: usize = 1 << 16;

/// The changes of the oldest readable revision are kept if they fit in this size. They are kept because a watch can
/// start at that revision.
const OLDEST_BYTES_MAX: u64 = 2 << 20;

/// The number of changes whose memory is not worth returning.
const CAPACITY_MIN: usize = 1 << 12;

/// The time and the author of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) time: Timestamp,
    pub(crate) user: Option<Name>,
}

/// A change of one key. It has at least one of the two records.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) revision: Revision,
    pub(crate) origin: Origin,
    pub(crate) before: Option<Record>,
    pub(crate) after: Option<Record>,
    /// The previous change of this key. That change might already have been dropped from the history.
    pub(crate) earlier: ChangeSeq,
    /// If set, the key did not change: `after` is an event, and no other change links to this one.
    pub(crate) is_event: bool,
    /// If set, the key did not change, but moved to or from another shard.
    pub(crate) is_move: bool,
}

impl Change {
    pub(crate) fn key(&self) -> &[u8] {
        self.after.as_ref().or(self.before.as_ref()).expect("a change has a record").key()
    }

    /// Returns the approximate memory use of this change. Except for an event, `after` is counted elsewhere: it is
    /// either the live record or the `before` of the next change.
    pub(crate) fn bytes(&self) -> usize {
        let own = if self.is_event { &self.after } else { &self.before };
        CHANGE_BYTES + self.key().len() + own.as_ref().map_or(0, Record::bytes)
    }

    /// Returns whether a watch with this range and scope receives this change.
    fn is_watched(&self, range: &Range, scope: WatchScope) -> bool {
        let key = self.key();
        if key.starts_with(Key::SYSTEM_PREFIX) {
            return scope == WatchScope::Layers && key.starts_with(Key::LAYER_PREFIX);
        }
        let is_in_scope = !self.is_event || scope >= WatchScope::Events;
        !self.is_move && contains(range, key) && is_in_scope
    }
}

/// The changes that are kept.
///
/// Invariants: `kept` has every change after revision `freed`, in order, and `freed` is at most `oldest`. `deleted` has
/// every key whose last change is a deletion in `kept`.
#[derive(Debug)]
pub(crate) struct Changes {
    kept: VecDeque<Change>,
    /// The sequence number of the first change in `kept`.
    first: ChangeSeq,
    /// The oldest revision that can be read.
    oldest: Revision,
    /// The time at which revision `oldest` was created.
    oldest_time: Timestamp,
    /// The newest revision that has had a change freed. The result of an entry must never depend on this value, because
    /// it differs from node to node.
    freed: Revision,
    /// The last revision that a purge has dropped since this state was loaded.
    purged: Revision,
    deleted: BTreeMap<Key, ChangeSeq>,
    /// For each change in `kept`, the total size of all earlier changes, including dropped changes.
    offsets: VecDeque<u64>,
    /// The offset of the next change.
    end: u64,
}

impl Changes {
    /// Restores the history of a snapshot.
    pub(crate) fn load(
        kept: VecDeque<Change>,
        first: ChangeSeq,
        (oldest, oldest_time): (Revision, Timestamp),
    ) -> Self {
        let mut deleted = BTreeMap::new();
        let mut offsets = VecDeque::with_capacity(kept.len());
        let mut end = 0;
        for (change, seq) in kept.iter().zip(first.0..) {
            offsets.push_back(end);
            end += change.bytes() as u64;
            match change.after {
                Some(_) if change.is_event || change.before.is_some() => None,
                Some(_) => deleted.remove(&Key::from(change.key())),
                None => deleted.insert(change.key().into(), ChangeSeq(seq)),
            };
        }
        let freed = match kept.front() {
            // Nothing was compacted, and the first revision has no changes.
            _ if oldest == Revision(1) => Revision(0),
            Some(change) => Revision(change.revision.0.saturating_sub(1)).min(oldest),
            None => oldest,
        };
        Self { kept, first, oldest, oldest_time, freed, purged: Revision(0), deleted, offsets, end }
    }

    /// The time of the last change.
    pub(crate) fn newest_time(&self) -> Timestamp {
        self.kept.back().map_or(self.oldest_time, |change| change.origin.time)
    }

    /// The sequence number of the next change.
    pub(crate) fn next_seq(&self) -> ChangeSeq {
        ChangeSeq(self.first.0 + self.kept.len() as u64)
    }

    pub(crate) fn get(&self, seq: ChangeSeq) -> Option<&Change> {
        self.kept.get(usize::try_from(seq.0.checked_sub(self.first.0)?).ok()?)
    }

    /// Returns whether a key was changed by `first` or a later change. `live` is the key's current record.
    pub(crate) fn is_changed_since(
        &self,
        first: ChangeSeq,
        key: &Key,
        live: Option<&Record>,
    ) -> bool {
        let last = self.last_of(key, live);
        last != ChangeSeq::NONE && last >= first
    }

    /// Returns the last change of a key. `live` is the key's current record.
    pub(crate) fn last_of(&self, key: &Key, live: Option<&Record>) -> ChangeSeq {
        let deleted = || self.deleted.get(key).copied().unwrap_or(ChangeSeq::NONE);
        live.map_or_else(deleted, |live| live.metadata().seq)
    }

    pub(crate) fn push(
        &mut self,
        revision: Revision,
        origin: Origin,
        key: &Key,
        before: Option<Record>,
        after: Option<Record>,
    ) {
        assert!(before.is_some() || after.is_some(), "a missing key is not deleted");
        let seq = self.next_seq();
        let earlier = self.last_of(key, before.as_ref());
        if after.is_none() {
            self.deleted.insert(key.clone(), seq);
        } else if before.is_none() {
            self.deleted.remove(key);
        }
        self.append(Change {
            revision,
            origin,
            before,
            after,
            earlier,
            is_event: false,
            is_move: false,
        });
    }

    pub(crate) fn push_event(&mut self, origin: Origin, event: Record) {
        self.append(Change {
            revision: event.metadata().modified,
            origin,
            before: None,
            after: Some(event),
            earlier: ChangeSeq::NONE,
            is_event: true,
            is_move: false,
        });
    }

    /// Marks the last change as a move between shards, which hides it from watchers.
    pub(crate) fn hide_last(&mut self) {
        self.kept.back_mut().expect("a change was just made").is_move = true;
    }

    /// Returns the revision of a key's last change, or zero if that change is no longer kept. `live` is the key's
    /// current record.
    pub(crate) fn last_revision(&self, key: &Key, live: Option<&Record>) -> Revision {
        self.get(self.last_of(key, live)).map_or(Revision(0), |change| change.revision)
    }

    /// The keys that were changed after a revision, which must not be below `oldest`.
    pub(crate) fn keys_after(&self, after: Revision) -> impl Iterator<Item = &[u8]> {
        let changes = self.kept.range(self.count_through(after)..);
        changes.filter(|change| !change.is_event).map(Change::key)
    }

    fn append(&mut self, change: Change) {
        self.offsets.push_back(self.end);
        self.end += change.bytes() as u64;
        self.kept.push_back(change);
        assert_eq!(self.offsets.len(), self.kept.len(), "each change has an offset");
    }

    /// Removes and returns the last change, unless it is older than `first`.
    pub(crate) fn undo_last(&mut self, first: ChangeSeq) -> Option<Change> {
        if self.next_seq() <= first {
            return None;
        }
        let change = self.kept.pop_back()?;
        self.end = self.offsets.pop_back().expect("each change has an offset");
        if change.is_event {
            return Some(change);
        }
        let was_deleted = change.before.is_none() && self.get(change.earlier).is_some();
        let key = Key::from(change.key());
        match was_deleted {
            true => self.deleted.insert(key, change.earlier),
            false => self.deleted.remove(&key),
        };
        Some(change)
    }

    /// Returns a key's record at a revision, which must not be below `oldest`. `live` is the key's current record, and
    /// `last` its last change.
    pub(crate) fn at<'a>(
        &'a self,
        revision: Revision,
        last: ChangeSeq,
        live: Option<&'a Record>,
        scan: impl Fn(u64),
    ) -> Option<&'a Record> {
        scan(cost::scan::LINK);
        let mut record = live;
        let mut seq = last;
        while let Some(change) = self.get(seq)
            && change.revision > revision
        {
            scan(cost::scan::LINK);
            record = change.before.as_ref();
            seq = change.earlier;
        }
        record
    }

    /// Returns the keys in a range whose last change is a deletion, with that change. Omits compacted deletions, because
    /// some nodes have already freed them, and a read must cost the same on all nodes.
    pub(crate) fn deleted(
        &self,
        range: &Range,
    ) -> impl DoubleEndedIterator<Item = (&Key, ChangeSeq)> {
        let readable = ChangeSeq(self.first.0 + self.count_through(self.oldest) as u64);
        let all = self.deleted.range::<Key, _>(range.bounds());
        all.filter_map(move |(key, seq)| (*seq >= readable).then_some((key, *seq)))
    }

    /// Returns the number of kept changes up to and including this revision.
    fn count_through(&self, revision: Revision) -> usize {
        self.kept.partition_point(|change| change.revision <= revision)
    }

    /// Makes this the oldest revision that can be read. [`drop_old`](Self::drop_old) frees the memory.
    pub(crate) fn compact(&mut self, revision: Revision) {
        if revision <= self.oldest {
            return;
        }
        // Take the time only from a change newer than `oldest`. Older changes might already be freed on some nodes, and
        // all nodes must compute the same time.
        let last = self.count_through(revision).checked_sub(1).map(|at| &self.kept[at]);
        if let Some(last) = last.filter(|last| last.revision > self.oldest) {
            self.oldest_time = last.origin.time;
        }
        self.oldest = revision;
    }

    /// Like [`compact`](Self::compact), but the changes of this revision itself are freed too.
    pub(crate) fn purge(&mut self, revision: Revision) {
        self.compact(revision);
        self.purged = revision;
    }

    /// Starts a new history. Nothing before this revision and time can be read afterwards.
    pub(crate) fn restart_history(&mut self, revision: Revision, time: Timestamp) {
        self.oldest = revision;
        self.oldest_time = time;
        self.freed = revision;
    }

    /// Returns the last revision created at or before `time`, or `None` if that revision is compacted. If a clock went
    /// backwards, several revisions may match, and one of them is returned.
    pub(crate) fn revision_at(&self, time: Timestamp) -> Option<Revision> {
        let is_before = |it: &Change| it.revision <= self.oldest || it.origin.time <= time;
        let last =
            self.kept.partition_point(is_before).checked_sub(1).map(|at| self.kept[at].revision);
        (time >= self.oldest_time).then(|| last.unwrap_or_default().max(self.oldest))
    }

    /// Returns the time of the last change up to a revision, if the history has one.
    pub(crate) fn time_at(&self, revision: Revision) -> Option<Timestamp> {
        let last = self.kept.partition_point(|it| it.revision <= revision).checked_sub(1)?;
        Some(self.kept[last].origin.time)
    }

    pub(crate) fn oldest_time(&self) -> Timestamp {
        self.oldest_time
    }

    /// Frees up to `count_max` changes that can no longer be read. Keeps change `needed` and all later changes, because
    /// open snapshots need them. Also keeps the changes after revision `watched`, because watchers need them.
    pub(crate) fn drop_old(
        &mut self,
        needed: Option<ChangeSeq>,
        watched: Revision,
        count_max: usize,
    ) {
        let through = match self.kept.front() {
            Some(first) if first.revision == self.oldest && !self.keeps_oldest() => self.oldest,
            _ => Revision(self.oldest.0.saturating_sub(1)),
        };
        for _ in 0..count_max {
            let is_old = |change: &mut Change| change.revision <= through.min(watched);
            if needed.is_some_and(|needed| self.first >= needed) {
                return;
            }
            let Some(change) = self.kept.pop_front_if(is_old) else { return };
            if change.after.is_none()
                && let Entry::Occupied(last) = self.deleted.entry(change.key().into())
                && *last.get() == self.first
            {
                last.remove();
            }
            self.offsets.pop_front();
            self.first = ChangeSeq(self.first.0 + 1);
            self.freed = self.freed.max(change.revision);
            assert!(self.freed <= self.oldest, "only compacted changes are freed");
        }
    }

    /// Returns the memory of a history that has become much shorter.
    pub(crate) fn shrink(&mut self) {
        let needed = self.kept.len().max(CAPACITY_MIN);
        if self.kept.capacity() > 4 * needed {
            self.kept.shrink_to(2 * needed);
            self.offsets.shrink_to(2 * needed);
        }
    }

    /// Returns whether the changes of the oldest revision, at the front of `kept`, are complete and small enough to
    /// keep.
    fn keeps_oldest(&self) -> bool {
        let limit = self.offsets[0] + OLDEST_BYTES_MAX;
        let fits = || {
            self.end <= limit
                || self
                    .offsets
                    .get(self.count_through(self.oldest))
                    .is_some_and(|end| *end <= limit)
        };
        self.freed.max(self.purged) < self.oldest && fits()
    }

    /// Returns the revision of the last change, or zero if no change is kept.
    pub(crate) fn newest(&self) -> Revision {
        self.kept.back().map_or(Revision(0), |change| change.revision)
    }

    pub(crate) fn oldest(&self) -> Revision {
        self.oldest
    }

    pub(crate) fn bytes(&self) -> usize {
        self.offsets.front().map_or(0, |first| self.end - first) as usize
    }

    /// The size of the changes after a revision.
    pub(crate) fn bytes_after(&self, revision: Revision) -> u64 {
        let first = self.count_through(revision.max(self.oldest));
        self.offsets.get(first).map_or(0, |offset| self.end - offset)
    }

    /// The oldest revision after which the changes take at most `bytes_max`.
    pub(crate) fn oldest_within(&self, bytes_max: u64) -> Revision {
        let surplus = self.offsets.partition_point(|offset| self.end - offset > bytes_max);
        let last_dropped = surplus.checked_sub(1).map(|at| self.kept[at].revision);
        last_dropped.unwrap_or_default().max(self.oldest)
    }

    /// Returns the first change that a snapshot's history includes. It is later than the revision `after`.
    ///
    /// Compacted changes are left out even if they are not freed yet. A node that keeps restarting would otherwise carry
    /// them from each checkpoint into the next.
    pub(crate) fn first_of_whole_revision(&self, after: Revision) -> ChangeSeq {
        let after = after.max(Revision(self.oldest.0.saturating_sub(1)));
        ChangeSeq(self.first.0 + self.count_through(self.freed.max(after)) as u64)
    }
}

impl Store {
    /// Returns the changes in a range after a position, and the position at which to continue. Stops after about
    /// `bytes_max` bytes, but returns at least one change if it finds any. Omits the changes of an unfinished command.
    ///
    /// # Errors
    /// Fails with the oldest readable revision if the position is before that revision.
    pub fn changes_after(
        &self,
        from: WatchPosition,
        (range, scope): (&Range, WatchScope),
        bytes_max: usize,
    ) -> Result<(Vec<KeyChange>, WatchPosition), Revision> {
        if from.revision < self.oldest() {
            return Err(self.oldest());
        }
        self.unfreed_changes_after(from, (range, scope), bytes_max)
    }

    /// Returns the keys that changed after a revision, including system keys and duplicates. Returns `None` if some of
    /// those changes have been freed.
    pub fn keys_changed_after(&self, after: Revision) -> Option<impl Iterator<Item = &[u8]>> {
        let changes = self.changes.kept.range(self.changes.count_through(after)..);
        let finished = changes.take_while(|change| change.revision <= self.revision);
        (after >= self.changes.freed).then(|| finished.map(Change::key))
    }

    /// Like [`changes_after`](Self::changes_after), but also returns compacted changes that this store has not freed
    /// yet.
    pub fn unfreed_changes_after(
        &self,
        from: WatchPosition,
        (range, scope): (&Range, WatchScope),
        bytes_max: usize,
    ) -> Result<(Vec<KeyChange>, WatchPosition), Revision> {
        let Changes { kept, oldest, freed, .. } = &self.changes;
        let newest = self.revision;
        if from.revision < *freed {
            return Err(*oldest);
        }
        if let (Range::Key(key), WatchScope::Changes) = (range, scope)
            && from.revision < newest
            && self.changes.last_revision(key, self.records.get(key)) <= from.revision
        {
            return Ok((Vec::new(), WatchPosition { revision: newest, changes: 0 }));
        }
        let start = self.changes.count_through(from.revision);
        let known = usize::try_from(from.changes).unwrap_or(usize::MAX);
        let start = start.saturating_add(known).min(kept.len());
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut at = from;
        let changes = kept.range(start..).take_while(|it| it.revision <= newest);
        for (scanned, change) in changes.enumerate() {
            let before = Revision(change.revision.0 - 1);
            if before > at.revision {
                at = WatchPosition { revision: before, changes: 0 };
            }
            if bytes >= bytes_max || scanned >= SCANNED_MAX {
                return Ok((found, at));
            }
            self.spend(cost::WATCHED_CHANGE);
            at.changes += 1;
            if change.is_watched(range, scope) {
                let item = |record: &Option<Record>| {
                    let record = record.as_ref()?;
                    self.check(record);
                    Some(record.item(false))
                };
                let previous = item(&change.before);
                let item = item(&change.after);
                bytes += change.key().len()
                    + item.iter().chain(&previous).map(Item::bytes).sum::<usize>();
                found.push(KeyChange {
                    revision: change.revision,
                    time: change.origin.time,
                    user: change.origin.user.clone(),
                    key: change.key().into(),
                    item,
                    previous,
                    is_event: change.is_event,
                });
            }
        }
        Ok((found, WatchPosition { revision: newest.max(from.revision), changes: 0 }))
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::command::{Command, Txn};
    use quorate_protocol::entry::Entry;
    use quorate_protocol::entry_id::EntryId;

    use super::*;

    #[test]
    fn a_snapshot_leaves_out_what_is_kept_only_for_watchers() {
        let [freed, kept] = [Revision(u64::MAX), Revision(0)].map(|watched| {
            let mut store = Store::new();
            store.keep_for_watchers(watched);
            for index in 1..=5 {
                store.apply(Entry::of(EntryId::new(1, index), Command::Txn(Txn::put("a", "1"))));
            }
            store.apply(Entry::of(EntryId::new(1, 6), Command::Compact { revision: Revision(5) }));
            let snapshot = store.snapshot().unwrap();
            Vec::from_iter(std::iter::from_fn(|| store.part(snapshot, 1_000)))
        });
        assert_eq!(kept, freed);
    }

    #[test]
    fn a_snapshot_notices_a_flipped_bit_in_any_change_of_the_history() {
        for damaged in 0..3 {
            let mut store = Store::new();
            for (txn, index) in
                [Txn::put("b", "1"), Txn::put("b", "2"), Txn::delete("b")].into_iter().zip(1..)
            {
                store.apply(Entry::of(EntryId::new(1, index), Command::Txn(txn)));
            }
            let Change { before, after, .. } = &mut store.changes.kept[damaged];
            let record = after.as_mut().or(before.as_mut()).unwrap();
            *record = record.with_flipped_bit();
            let snapshot = store.snapshot().unwrap();
            while store.part(snapshot, 1_000).is_some() {}
            assert!(store.is_damaged(), "change {damaged}");
        }
    }
}

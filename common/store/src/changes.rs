//! The history: the last changes, in order, each with the record before it and the one after it.
//!
//! Each change links to the previous change of the same key. So a read of a key at an earlier
//! revision takes one step for each change of the key since then. An event is kept like a change, but it is in no such chain.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_protocol::access::Name;
use quorate_protocol::command::{Item, KeyChange, Range, WatchPosition, WatchScope};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::record::ChangeSeq;
use crate::record::Record;
use crate::{Store, cost};

/// About how much memory a change takes, without its key and the old value.
const CHANGE_BYTES: usize = 160;

/// How many changes are scanned for one answer to a watcher, in its range or not.
const SCANNED_MAX: usize = 1 << 16;

/// The changes of the oldest revision are kept unless they take more than this. A watch may begin with them.
const OLDEST_BYTES_MAX: u64 = 2 << 20;

/// When a change was made, and by whom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) time: Timestamp,
    pub(crate) user: Option<Name>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub(crate) revision: Revision,
    pub(crate) origin: Origin,
    pub(crate) key: Key,
    pub(crate) before: Option<Arc<Record>>,
    pub(crate) after: Option<Arc<Record>>,
    /// The previous change of this key. It may have been dropped.
    pub(crate) earlier: ChangeSeq,
    /// The key has not changed: `after` is an event, and nothing links to it.
    pub(crate) is_event: bool,
    /// The key has not changed: it has come from another shard, or left for one.
    pub(crate) is_move: bool,
}

impl Change {
    /// A copy for a snapshot whose history begins at `first`. Leaves `before` out if the snapshot has that record
    /// already, as the `after` of the previous change of the key.
    pub(crate) fn without_duplicate(&self, first: ChangeSeq) -> Self {
        let is_known = self.earlier != ChangeSeq::NONE && self.earlier >= first;
        let before = self.before.as_ref().filter(|_| !is_known).cloned();
        Self {
            before,
            origin: self.origin.clone(),
            key: self.key.clone(),
            after: self.after.clone(),
            ..*self
        }
    }

    /// About how many bytes it takes in a snapshot.
    pub(crate) fn saved_bytes(&self) -> usize {
        self.bytes() + self.after.as_ref().map_or(0, |after| after.bytes())
    }

    /// About how much memory it takes. Except for an event, `after` is counted elsewhere: it is live, or the `before` of
    /// the next change.
    pub(crate) fn bytes(&self) -> usize {
        let own = if self.is_event { &self.after } else { &self.before };
        CHANGE_BYTES + self.key.len() + own.as_ref().map_or(0, |record| record.bytes())
    }

    /// Whether a watch returns it.
    fn is_watched(&self, range: &Range, scope: WatchScope) -> bool {
        if self.key.is_system() {
            return scope == WatchScope::Layers && self.key.is_layer();
        }
        let is_in_scope = !self.is_event || scope >= WatchScope::Events;
        !self.is_move && range.contains(&self.key) && is_in_scope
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
    /// When that revision began.
    oldest_time: Timestamp,
    /// The newest revision of which a change is gone. It differs from node to node, so no entry's answer depends on it.
    freed: Revision,
    deleted: BTreeMap<Key, ChangeSeq>,
    /// For each change in `kept`, the bytes of all changes before it, dropped ones included.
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
                Some(_) if change.is_event => None,
                Some(_) => deleted.remove(&change.key),
                None => deleted.insert(change.key.clone(), ChangeSeq(seq)),
            };
        }
        let freed = match kept.front() {
            // Nothing was compacted, and the first revision has no changes.
            _ if oldest == Revision(1) => Revision(0),
            Some(change) => Revision(change.revision.0.saturating_sub(1)).min(oldest),
            None => oldest,
        };
        Self { kept, first, oldest, oldest_time, freed, deleted, offsets, end }
    }

    /// The sequence number of the next change.
    pub(crate) fn next_seq(&self) -> ChangeSeq {
        ChangeSeq(self.first.0 + self.kept.len() as u64)
    }

    pub(crate) fn get(&self, seq: ChangeSeq) -> Option<&Change> {
        self.kept.get(usize::try_from(seq.0.checked_sub(self.first.0)?).ok()?)
    }

    /// Whether a key was changed by `first` or a later change. `live` is the key's current record.
    pub(crate) fn is_changed_since(
        &self,
        first: ChangeSeq,
        key: &Key,
        live: Option<&Arc<Record>>,
    ) -> bool {
        let last = self.last_of(key, live);
        last != ChangeSeq::NONE && last >= first
    }

    fn last_of(&self, key: &Key, live: Option<&Arc<Record>>) -> ChangeSeq {
        let deleted = || self.deleted.get(key).copied().unwrap_or(ChangeSeq::NONE);
        live.map_or_else(deleted, |live| live.seq)
    }

    pub(crate) fn push(
        &mut self,
        revision: Revision,
        origin: Origin,
        key: Key,
        before: Option<Arc<Record>>,
        after: Option<Arc<Record>>,
    ) {
        let seq = self.next_seq();
        let earlier = self.last_of(&key, before.as_ref());
        if after.is_none() {
            self.deleted.insert(key.clone(), seq);
        } else if before.is_none() {
            self.deleted.remove(&key);
        }
        self.append(Change {
            revision,
            origin,
            key,
            before,
            after,
            earlier,
            is_event: false,
            is_move: false,
        });
    }

    pub(crate) fn push_event(&mut self, origin: Origin, key: Key, event: Record) {
        self.append(Change {
            revision: event.modified,
            origin,
            key,
            before: None,
            after: Some(Arc::new(event)),
            earlier: ChangeSeq::NONE,
            is_event: true,
            is_move: false,
        });
    }

    /// The last change only moves its key between shards.
    pub(crate) fn hide_last(&mut self) {
        self.kept.back_mut().expect("a change was just made").is_move = true;
    }

    /// The revision of a key's last change; zero if that is not kept. `live` is its current record.
    pub(crate) fn last_revision(&self, key: &Key, live: Option<&Arc<Record>>) -> Revision {
        self.get(self.last_of(key, live)).map_or(Revision(0), |change| change.revision)
    }

    /// The keys that were changed after a revision, which must not be below `oldest`.
    pub(crate) fn keys_after(&self, after: Revision) -> impl Iterator<Item = &Key> {
        let changes = self.kept.range(self.count_through(after)..);
        changes.filter(|change| !change.is_event).map(|change| &change.key)
    }

    fn append(&mut self, change: Change) {
        self.offsets.push_back(self.end);
        self.end += change.bytes() as u64;
        self.kept.push_back(change);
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
        match was_deleted {
            true => self.deleted.insert(change.key.clone(), change.earlier),
            false => self.deleted.remove(&change.key),
        };
        Some(change)
    }

    /// What a key held at a revision, which must not be below `oldest`. `live` is its current record.
    pub(crate) fn at<'a>(
        &'a self,
        revision: Revision,
        key: &Key,
        live: Option<&'a Arc<Record>>,
        scan: impl Fn(u64),
    ) -> Option<&'a Arc<Record>> {
        scan(cost::scan::LINK);
        let mut record = live;
        let mut seq = self.last_of(key, live);
        while let Some(change) = self.get(seq)
            && change.revision > revision
        {
            scan(cost::scan::LINK);
            record = change.before.as_ref();
            seq = change.earlier;
        }
        record
    }

    /// The keys of a range whose last change is a deletion. Leaves out compacted ones: some nodes have freed them
    /// already, and a read must cost the same on all.
    pub(crate) fn deleted(&self, range: &Range) -> impl DoubleEndedIterator<Item = &Key> {
        let readable = ChangeSeq(self.first.0 + self.count_through(self.oldest) as u64);
        let all = self.deleted.range::<Key, _>(range.bounds());
        all.filter_map(move |(key, seq)| (*seq >= readable).then_some(key))
    }

    /// How many changes are kept of this revision and earlier ones.
    fn count_through(&self, revision: Revision) -> usize {
        self.kept.partition_point(|change| change.revision <= revision)
    }

    /// Makes this the oldest revision that can be read. [`drop_old`](Self::drop_old) frees the memory.
    pub(crate) fn compact(&mut self, revision: Revision) {
        if revision <= self.oldest {
            return;
        }
        // Nodes free older changes at different times, so only a newer one may count.
        let last = self.count_through(revision).checked_sub(1).map(|at| &self.kept[at]);
        if let Some(last) = last.filter(|last| last.revision > self.oldest) {
            self.oldest_time = last.origin.time;
        }
        self.oldest = revision;
    }

    /// Nothing before this revision and time can be read.
    pub(crate) fn restart_history(&mut self, revision: Revision, time: Timestamp) {
        self.oldest = revision;
        self.oldest_time = time;
        self.freed = revision;
    }

    /// The last revision that was made up to a time; `None` if that is compacted. If a clock stepped back, it is one of
    /// those that fit.
    pub(crate) fn revision_at(&self, time: Timestamp) -> Option<Revision> {
        let is_before = |it: &Change| it.revision <= self.oldest || it.origin.time <= time;
        let last =
            self.kept.partition_point(is_before).checked_sub(1).map(|at| self.kept[at].revision);
        (time >= self.oldest_time).then(|| last.unwrap_or_default().max(self.oldest))
    }

    pub(crate) fn oldest_time(&self) -> Timestamp {
        self.oldest_time
    }

    /// Frees up to `count_max` changes that cannot be read any more. Open snapshots still need those
    /// from `needed` on, and watchers those after the revision `watched`.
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
            if change.after.is_none() && self.deleted.get(&change.key) == Some(&self.first) {
                self.deleted.remove(&change.key);
            }
            self.offsets.pop_front();
            self.first = ChangeSeq(self.first.0 + 1);
            self.freed = self.freed.max(change.revision);
        }
    }

    /// Whether the changes of the oldest revision, with which `kept` begins, are complete and few enough to stay.
    fn keeps_oldest(&self) -> bool {
        let limit = self.offsets[0] + OLDEST_BYTES_MAX;
        let fits = || {
            self.end <= limit
                || self
                    .offsets
                    .get(self.count_through(self.oldest))
                    .is_some_and(|end| *end <= limit)
        };
        self.freed < self.oldest && fits()
    }

    /// The revision of the last change, if that is kept.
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

    /// Where the history of a snapshot begins.
    pub(crate) fn first_of_whole_revision(&self) -> ChangeSeq {
        ChangeSeq(self.first.0 + self.count_through(self.freed) as u64)
    }
}

impl Store {
    /// The changes of a range after a position, and the position that they reach. Stops after about
    /// `bytes_max` bytes, but not before the first change. Leaves out the changes of a command that is not finished.
    ///
    /// # Errors
    /// The oldest revision that is kept, if the position is before it.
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

    /// The keys that were changed after a revision, with system keys and repetitions. `None` if some of these changes are
    /// freed.
    pub fn keys_changed_after(&self, after: Revision) -> Option<impl Iterator<Item = &Key>> {
        let changes = self.changes.kept.range(self.changes.count_through(after)..);
        let finished = changes.take_while(|change| change.revision <= self.revision);
        (after >= self.changes.freed).then(|| finished.map(|change| &change.key))
    }

    /// As [`changes_after`](Self::changes_after), but compacted changes count for as long as this store has them.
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
            self.spend(cost::NEXT_CHANGE);
            at.changes += 1;
            if change.is_watched(range, scope) {
                let item = |record: &Option<Arc<Record>>| {
                    let record = record.as_ref()?;
                    self.check(&change.key, record);
                    Some(record.item(&change.key, false))
                };
                let previous = item(&change.before);
                let item = item(&change.after);
                bytes +=
                    change.key.len() + item.iter().chain(&previous).map(Item::bytes).sum::<usize>();
                found.push(KeyChange {
                    revision: change.revision,
                    time: change.origin.time,
                    user: change.origin.user.clone(),
                    key: change.key.clone(),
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
    fn a_snapshot_notices_a_flipped_bit_in_any_key_of_the_history() {
        for damaged in 0..3 {
            let mut store = Store::new();
            for (txn, index) in
                [Txn::put("b", "1"), Txn::put("b", "2"), Txn::delete("b")].into_iter().zip(1..)
            {
                store.apply(Entry::of(EntryId::new(1, index), Command::Txn(txn)));
            }
            store.changes.kept[damaged].key = "c".into();
            let snapshot = store.snapshot().unwrap();
            while store.part(snapshot, 1_000).is_some() {}
            assert!(store.is_damaged(), "change {damaged}");
        }
    }
}

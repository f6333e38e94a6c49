//! Snapshots: the state as of one entry, read in parts while further entries change it.
//!
//! A snapshot contains the head, the sessions, the leases and the history, followed by the records in key order. If a
//! record changes before its part is read, it is *pinned*: the snapshot keeps the old record. A snapshot therefore only
//! uses memory for the records that change while it is being read.
//!
//! Each part is encoded as one frame, on disk and between nodes, like an [entry](quorate_protocol::entry) in a batch.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::command::Range;
use quorate_protocol::entry::FRAME_HEADER_BYTES;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::exact;
use quorate_protocol::ids::{ClientId, Fingerprint, Index, LeaseId, RequestNumber, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Store;
use crate::changes::{CHANGE_BYTES, Change, Origin};
use crate::leases::Lease;
use crate::periods::Periods;
use crate::read::merge;
use crate::record::ChangeSeq;
use crate::record::Record;
use crate::sessions::{Session, SessionLimits};
use crate::shard::{Piece, Shard};

/// The maximum number of elements in a part. Records that are skipped because they are newer than the snapshot also
/// count, because skipping takes time.
const PART_ELEMENTS_MAX: usize = 2_048;

/// Identifies an open snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SnapshotId(pub(crate) u64);

/// A part of a snapshot. While a part is decoded, its records `R` borrow from the frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part<R = Record> {
    /// The first part.
    Head(Box<Head>),
    /// Sessions, by client. A large session is split into several pieces.
    Sessions(Vec<(ClientId, Session)>),
    /// Leases, without their keys, because each record contains its lease id.
    Leases(Vec<(LeaseId, Lease)>),
    /// Changes, in order. `before` is left out if an earlier change in the snapshot has it as `after`.
    Changes(Vec<SavedChange<R>>),
    /// Records, in key order.
    Records(Vec<(Key, SavedRecord<R>)>),
    /// The last part: the snapshot is complete.
    End,
    /// A piece of the shard state. These parts directly follow the head.
    Shard(Piece),
}

/// The small fields of a state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub(crate) applied: EntryId,
    pub(crate) founded_at: Index,
    pub(crate) periods: Periods,
    pub(crate) revision: Revision,
    pub(crate) oldest: Revision,
    pub(crate) oldest_time: Timestamp,
    pub(crate) first_change: ChangeSeq,
    pub(crate) session_limits: SessionLimits,
    pub(crate) forgotten: Index,
    pub(crate) keys: u64,
    pub(crate) fingerprint: Fingerprint,
}

/// A live record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SavedRecord<R = Record> {
    /// The record is the `after` of this change, which the snapshot already contains.
    InHistory(ChangeSeq),
    /// A record that is older than the snapshot's history.
    Whole(R),
}

/// A [`Change`] with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedChange<R = Record> {
    pub(crate) revision: Revision,
    pub(crate) origin: Origin,
    pub(crate) key: Key,
    pub(crate) before: Option<R>,
    pub(crate) after: Option<R>,
    pub(crate) earlier: ChangeSeq,
    pub(crate) is_event: bool,
    pub(crate) is_move: bool,
}

impl SavedChange {
    /// Copies a change for a snapshot whose history starts at `first`. Omits `before` if the snapshot already has that
    /// record as the `after` of the key's previous change.
    fn of(change: &Change, first: ChangeSeq) -> Self {
        let &Change { revision, earlier, is_event, is_move, .. } = change;
        let is_known = earlier != ChangeSeq::NONE && earlier >= first;
        Self {
            revision,
            origin: change.origin.clone(),
            key: change.key().into(),
            before: change.before.clone().filter(|_| !is_known),
            after: change.after.clone(),
            earlier,
            is_event,
            is_move,
        }
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.before.iter().chain(&self.after)
    }

    /// Returns the approximate size of this change in a snapshot.
    fn bytes(&self) -> usize {
        CHANGE_BYTES + self.key.len() + self.records().map(Record::bytes).sum::<usize>()
    }
}

impl Part {
    /// Appends the frame of this part.
    pub fn encode(&self, frames: &mut Vec<u8>) {
        let start = frames.len();
        frames.extend([0; FRAME_HEADER_BYTES]);
        exact::append(self, frames).expect("encoding into memory cannot fail");
        let length =
            u32::try_from(frames.len() - start - FRAME_HEADER_BYTES).expect("parts are short");
        let checksum = crc32c::crc32c(&frames[start + FRAME_HEADER_BYTES..]);
        frames[start..start + 4].copy_from_slice(&length.to_le_bytes());
        frames[start + 4..start + 8].copy_from_slice(&checksum.to_le_bytes());
    }
}

/// The position up to which a snapshot has been read.
#[derive(Debug)]
enum SnapshotStage {
    Head,
    Shard,
    /// Reading continues after this request number in the first remaining session.
    Sessions(Option<RequestNumber>),
    Leases,
    Changes(ChangeSeq),
    Records(Option<Key>),
    End,
}

/// A snapshot that is open.
#[derive(Debug)]
pub(crate) struct Snapshot {
    stage: SnapshotStage,
    head: Head,
    /// The first change after the snapshot.
    end: ChangeSeq,
    sessions: BTreeMap<ClientId, Arc<Session>>,
    leases: Vec<(LeaseId, Lease)>,
    shard: Vec<Piece>,
    /// The old records of keys that changed before they were read.
    pins: BTreeMap<Key, Record>,
    /// The sum of the hashes of the records that are yet to be read. Unless it ends at zero, the snapshot cannot be loaded.
    unread: u128,
}

impl Snapshot {
    /// Saves `before`, the old record of a key that is changing. Does nothing if the snapshot has already read the key,
    /// or if the record is newer than the snapshot.
    pub(crate) fn pin(&mut self, key: &Key, before: &Record) {
        let was_read = match &self.stage {
            SnapshotStage::Records(Some(last)) => key <= last,
            SnapshotStage::End => true,
            _ => false,
        };
        if !was_read && before.metadata().seq < self.end {
            self.pins.insert(key.clone(), before.clone());
        }
    }

    fn next_sessions(
        &mut self,
        mut after: Option<RequestNumber>,
        bytes_max: usize,
    ) -> (Part, SnapshotStage) {
        let mut part = Vec::new();
        let mut bytes = 0;
        while let Some(first) = self.sessions.first_entry() {
            if bytes >= bytes_max.max(1) {
                return (Part::Sessions(part), SnapshotStage::Sessions(after));
            }
            let (piece, piece_bytes, last) = first.get().piece(after, bytes_max);
            part.push((*first.key(), piece));
            bytes += piece_bytes;
            after = last;
            if last.is_none() {
                first.remove();
            }
        }
        (Part::Sessions(part), SnapshotStage::Leases)
    }

    /// The first change that this snapshot has yet to read.
    pub(crate) fn needs_changes_from(&self) -> Option<ChangeSeq> {
        match self.stage {
            SnapshotStage::Head
            | SnapshotStage::Shard
            | SnapshotStage::Sessions(_)
            | SnapshotStage::Leases => Some(self.head.first_change),
            SnapshotStage::Changes(next) => Some(next),
            SnapshotStage::Records(_) | SnapshotStage::End => None,
        }
    }
}

impl Store {
    /// Opens a snapshot of the current state. Returns `None` while an entry is being applied.
    pub fn snapshot(&mut self) -> Option<SnapshotId> {
        if self.execution.is_some() {
            return None;
        }
        let id = self.next_snapshot;
        self.next_snapshot = SnapshotId(id.0 + 1);
        let purged = self.last_purge().map_or(Revision(0), |purge| purge.through);
        let head = Head {
            applied: self.applied,
            founded_at: self.founded_at,
            periods: self.periods.clone(),
            revision: self.revision,
            oldest: self.changes.oldest(),
            oldest_time: self.changes.oldest_time(),
            first_change: self.changes.first_of_whole_revision(purged),
            session_limits: self.sessions.limits(),
            forgotten: self.sessions.forgotten(),
            keys: self.records.len() as u64,
            fingerprint: self.fingerprint(),
        };
        let snapshot = Snapshot {
            stage: SnapshotStage::Head,
            head,
            end: self.changes.next_seq(),
            sessions: self.sessions.clients().clone(),
            leases: self.leases.to_saved(),
            shard: self.shard.as_deref().map(Shard::pieces).unwrap_or_default(),
            pins: BTreeMap::new(),
            unread: self.records.fingerprint().0,
        };
        self.snapshots.insert(id, snapshot);
        Some(id)
    }

    /// The next part of a snapshot, of about `bytes_max` bytes. Returns `None` after the last part, or
    /// if the snapshot is not open.
    pub fn part(&mut self, id: SnapshotId, bytes_max: usize) -> Option<Part> {
        // Taken out of the map, so that `next_part` can borrow the store.
        let mut snapshot = self.snapshots.remove(&id)?;
        let (part, stage) = self.next_part(&mut snapshot, bytes_max)?;
        snapshot.stage = stage;
        self.snapshots.insert(id, snapshot);
        Some(part)
    }

    /// Returns whether a snapshot has yet to read the history, and so keeps it from being freed.
    #[must_use]
    pub fn needs_history(&self, id: SnapshotId) -> bool {
        self.snapshots.get(&id).and_then(Snapshot::needs_changes_from).is_some()
    }

    /// Closes a snapshot, and frees what it keeps.
    pub fn close_snapshot(&mut self, id: SnapshotId) {
        self.snapshots.remove(&id);
    }

    fn next_part(
        &self,
        snapshot: &mut Snapshot,
        bytes_max: usize,
    ) -> Option<(Part, SnapshotStage)> {
        Some(match &snapshot.stage {
            SnapshotStage::Head => {
                (Part::Head(Box::new(snapshot.head.clone())), SnapshotStage::Shard)
            }
            SnapshotStage::Shard => match snapshot.shard.pop() {
                Some(piece) => (Part::Shard(piece), SnapshotStage::Shard),
                None => snapshot.next_sessions(None, bytes_max),
            },
            &SnapshotStage::Sessions(after) => snapshot.next_sessions(after, bytes_max),
            SnapshotStage::Leases => {
                let start = snapshot.leases.len().saturating_sub(PART_ELEMENTS_MAX);
                let part = snapshot.leases.split_off(start);
                let next = if part.is_empty() {
                    SnapshotStage::Changes(snapshot.head.first_change)
                } else {
                    SnapshotStage::Leases
                };
                (Part::Leases(part), next)
            }
            SnapshotStage::Changes(next) => {
                let first = snapshot.head.first_change;
                let left = (next.0..snapshot.end.0).map_while(|at| self.changes.get(ChangeSeq(at)));
                let left = left.map(|change| {
                    // In a deletion, only the hash of `before` covers the key. Check it now, because `before` may be
                    // omitted.
                    if let (Some(before), None) = (&change.before, &change.after) {
                        self.check(before);
                    }
                    SavedChange::of(change, first)
                });
                let part: Vec<_> = up_to(bytes_max, left, SavedChange::bytes)
                    .inspect(|change| change.records().for_each(|record| self.check(record)))
                    .collect();
                let next = match part.len() as u64 {
                    0 => SnapshotStage::Records(None),
                    count => SnapshotStage::Changes(ChangeSeq(next.0 + count)),
                };
                (Part::Changes(part), next)
            }
            SnapshotStage::Records(after) => {
                let (part, hashes, last) = self.records_after(snapshot, after.as_ref(), bytes_max);
                snapshot.unread = snapshot.unread.wrapping_sub(hashes);
                let Some(last) = last else {
                    // No hash protects the fingerprint itself, or the sequence numbers that select the records.
                    self.damaged.update(|is_damaged| is_damaged || snapshot.unread != 0);
                    return Some((Part::End, SnapshotStage::End));
                };
                while let Some(pin) = snapshot.pins.first_entry().filter(|it| *it.key() <= last) {
                    pin.remove();
                }
                (Part::Records(part), SnapshotStage::Records(Some(last)))
            }
            SnapshotStage::End => return None,
        })
    }

    /// Returns the next records as they were when the snapshot was opened, the sum of their hashes, and the last key that
    /// was looked at.
    fn records_after(
        &self,
        snapshot: &Snapshot,
        after: Option<&Key>,
        bytes_max: usize,
    ) -> (Vec<(Key, SavedRecord)>, u128, Option<Key>) {
        let range = Range::Span(after.cloned().unwrap_or_default(), None);
        let was_read = |record: &&Record| after.is_some_and(|it| it.as_bytes() == record.key());
        let live = self.records.range(&range).skip_while(was_read).map(|it| (it.key(), it));
        let pins = snapshot.pins.iter().map(|(key, record)| (key.as_bytes(), record));
        let mut part = Vec::new();
        let mut bytes = 0;
        let mut hashes = 0_u128;
        let mut last = None;
        // If a key has both a live record and a pinned record, the pinned record comes first.
        for (key, record) in merge(live, pins, Ordering::Less).take(PART_ELEMENTS_MAX) {
            if bytes >= bytes_max.max(1) {
                break;
            }
            // Skip the live record of a pinned key. That record is either newer than the snapshot, or is the pinned
            // record itself, restored after a failed transaction.
            let is_pinned = last.replace(key) == Some(key);
            let seq = record.metadata().seq;
            if is_pinned || seq >= snapshot.end {
                continue;
            }
            self.check(record);
            bytes += key.len() + record.bytes();
            hashes = hashes.wrapping_add(record.hash());
            let is_in_history = seq >= snapshot.head.first_change;
            let saved = match is_in_history {
                true => SavedRecord::InHistory(seq),
                false => SavedRecord::Whole(record.clone()),
            };
            part.push((key.into(), saved));
        }
        (part, hashes, last.map(Key::from))
    }
}

/// The first elements of a list, as many as fit into a part of about `bytes_max` bytes; at least one.
fn up_to<T>(
    bytes_max: usize,
    list: impl Iterator<Item = T>,
    bytes: impl Fn(&T) -> usize,
) -> impl Iterator<Item = T> {
    let mut taken = 0;
    list.take(PART_ELEMENTS_MAX).take_while(move |element| {
        let has_room = taken < bytes_max.max(1);
        taken += bytes(element);
        has_room
    })
}
